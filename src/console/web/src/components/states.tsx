// What a view shows instead of data: loading, nothing, or an error.
import { CircleAlert, CircleCheck, Inbox, Info, Lock, type LucideIcon, TriangleAlert } from "lucide-preact";
import type { ComponentChildren, JSX } from "preact";
import type { ApiError } from "../api";
import { sentence } from "../format";
import type { Loaded } from "../hooks";

export function Loading({ children = "Loading…" }: { children?: ComponentChildren }): JSX.Element {
  return (
    <div class="loading" role="status">
      <span class="spinner" />
      {children}
    </div>
  );
}

export function Empty(props: { title: string; icon?: LucideIcon; children?: ComponentChildren }): JSX.Element {
  const Icon = props.icon ?? Inbox;
  return (
    <div class="empty">
      <Icon />
      <strong>{props.title}</strong>
      {props.children && <div>{props.children}</div>}
    </div>
  );
}

const ICONS = { info: Info, good: CircleCheck, warning: TriangleAlert, critical: CircleAlert };

interface NoticeProps {
  tone: keyof typeof ICONS;
  title: ComponentChildren;
  action?: ComponentChildren;
  children?: ComponentChildren;
}

export function Notice({ tone, title, action, children }: NoticeProps): JSX.Element {
  const Icon = ICONS[tone];
  return (
    <div class={`notice ${tone}`} role={tone === "critical" ? "alert" : "status"}>
      <Icon />
      <div class="notice-text">
        <strong>{title}</strong>
        {children && <div>{children}</div>}
      </div>
      {action}
    </div>
  );
}

/** A server's text for people, in which backticks mark commands. */
export function Prose({ text }: { text: string | null }): ComponentChildren {
  return text?.split(/`([^`]+)`/).map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part));
}

export function ErrorNotice(props: { error: ApiError; title?: string; retry?: () => void }): JSX.Element {
  const { error, title, retry } = props;
  const message = sentence(error.message);
  const expected = ["denied", "unsupported", "compacted", "not_found"].includes(error.code);
  const again = retry && !expected && error.code !== "invalid" && (
    <button type="button" class="button" onClick={retry}>
      Try again
    </button>
  );
  return (
    <Notice tone={expected ? "warning" : "critical"} title={title ? `${title}. ${message}` : message} action={again}>
      {error.hint && <Prose text={sentence(error.hint)} />}
    </Notice>
  );
}

export function Await<T>(props: {
  loaded: Loaded<T>;
  waiting?: string;
  children: (data: T) => ComponentChildren;
}): ComponentChildren {
  const { data, error, reload } = props.loaded;
  if (error) return <ErrorNotice error={error} retry={reload} />;
  return data === null ? <Loading>{props.waiting}</Loading> : props.children(data);
}

/** Says that an answer covers only what the user may read. */
export function Restricted({ if: restricted }: { if: boolean | undefined }): ComponentChildren {
  return (
    restricted && (
      <p class="restricted">
        <Lock />
        Only the keys that your roles allow
      </p>
    )
  );
}
