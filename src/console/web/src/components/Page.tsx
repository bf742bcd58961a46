import { Lock, Pencil } from "lucide-preact";
import type { ComponentChildren, JSX } from "preact";
import { useEffect } from "preact/hooks";
import type { Binary } from "../bytes";
import { silent } from "../request";
import { editing } from "../session";
import { Command } from "./Command";
import { Outage } from "./Outage";

interface Props {
  title: string;
  subtitle?: ComponentChildren;
  /** The view can write, and so has the button "Edit". */
  editable?: boolean;
  /** Arguments of `ctl` that show the same. */
  command?: Binary[];
  /** All but the notices may be out of date. */
  stale?: boolean;
  children: ComponentChildren;
}

export const focusContent = (): void =>
  document.querySelector<HTMLElement>(".page-body")?.focus({ preventScroll: true });

function EditSwitch(): JSX.Element {
  const toggle = (): void => {
    editing.value = !editing.value;
  };
  return (
    <div class="row">
      <span class={editing.value ? "badge warning" : "muted small"} role="status">
        {editing.value ? "Changes go to the live store" : "Read-only"}
      </span>
      <button type="button" class="button" onClick={toggle}>
        {editing.value ? <Lock /> : <Pencil />}
        {editing.value ? "Stop editing" : "Edit"}
      </button>
    </div>
  );
}

export function Page({ title, subtitle, editable, command, stale, children }: Props): JSX.Element {
  useEffect(() => {
    document.title = `${title} · Quorate`;
    // The link that has led here may be gone with its view.
    if (document.activeElement === document.body) focusContent();
  }, [title]);
  return (
    <main class={`page ${editable && editing.value ? "editing" : ""}`}>
      <div class="page-head">
        <h1>{title}</h1>
        <p class="muted">{subtitle}</p>
        {editable && <EditSwitch />}
      </div>
      {silent.value && (
        <div class="outage">
          <Outage />
        </div>
      )}
      <div class={`page-body ${stale || silent.value ? "stale" : ""}`} tabIndex={-1}>
        {children}
      </div>
      {command && (
        <footer class="page-foot">
          <Command words={command} />
        </footer>
      )}
    </main>
  );
}

export function Card(props: {
  title?: ComponentChildren;
  aside?: ComponentChildren;
  class?: string;
  children: ComponentChildren;
}): JSX.Element {
  return (
    <section class={`card ${props.class ?? ""}`}>
      {props.title && (
        <div class="card-head">
          <h2>{props.title}</h2>
          {props.aside && <div class="row muted small">{props.aside}</div>}
        </div>
      )}
      {props.children}
    </section>
  );
}
