// Forms whose state is the URL: submitting one navigates.

import type { ComponentChildren, JSX } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Binary, parsePrintable, printable } from "../bytes";
import { call, Failure } from "../client";
import { count } from "../format";
import { navigate, route } from "../router";
import { separator, setSeparator } from "../separator";
import { localTime, parseTime } from "../time";
import { href, type LinkParams, parseRevision, type Scope, scopeParams, type View } from "../url";
import { ErrorNotice } from "./states";

const TIME_HINT = "Write a revision, or a time such as 10 min ago, 14:30 or 2026-01-31 14:30:00.";

export interface Fields {
  key: (name: string) => Binary;
  revision: (name: string) => number | undefined;
  checked: (name: string) => boolean;
}

/** Replaces each time in the form's revision fields by its revision. Returns what it has chosen. */
async function resolveTimes(form: HTMLFormElement, data: FormData): Promise<string[]> {
  const chosen = [];
  for (const { name, value } of form.querySelectorAll<HTMLInputElement>("[data-takes-time=true]")) {
    if (/^\s*(now)?\s*$/i.test(value) || parseRevision(value)) continue;
    const time = parseTime(value, Date.now());
    if (time === undefined) {
      throw new Failure({ code: "invalid", message: `"${value}" is neither a revision nor a time`, hint: TIME_HINT });
    }
    const { revision, latest } = await call("revision", { time });
    data.set(name, String(revision));
    chosen.push(`At ${localTime(time)}, the store was at revision ${count(revision)}.`);
    if (latest > revision) chosen.push(`Revisions up to ${count(latest)} came within a second of that time.`);
  }
  return chosen;
}

export function Toolbar(props: {
  view: View;
  params: (fields: Fields) => LinkParams;
  children: ComponentChildren;
}): JSX.Element {
  // It is shown only at the URL that it is about.
  const [note, setNote] = useState<{ hash: string; content: JSX.Element } | null>(null);
  const submit = async (event: SubmitEvent): Promise<void> => {
    event.preventDefault();
    const target = event.currentTarget as HTMLFormElement;
    const data = new FormData(target);
    const { hash } = location;
    const text = (name: string): string => String(data.get(name) ?? "");
    const fields: Fields = {
      key: (name) => parsePrintable(text(name)),
      revision: (name) => parseRevision(text(name)),
      checked: (name) => data.has(name),
    };
    try {
      const chosen = (await resolveTimes(target, data)).join(" ");
      if (location.hash !== hash) return;
      const params = props.params(fields);
      const content = (
        <p class="muted small" role="status">
          {chosen}
        </p>
      );
      setNote(chosen ? { hash: href(props.view, params), content } : null);
      navigate(props.view, params);
    } catch (error) {
      // What the view shows belongs to the fields as they were before, so the style sheet hides it.
      const content = (
        <div class="refused-input">
          <ErrorNotice error={Failure.from(error)} />
        </div>
      );
      setNote({ hash, content });
    }
  };
  // Fields follow the URL, also through the browser's history, and keep the focus meanwhile.
  const form = useRef<HTMLFormElement>(null);
  useLayoutEffect(() => form.current?.reset(), [route.value]);
  // "/" moves to the first field, as in many other tools.
  useLayoutEffect(() => {
    const focus = (event: KeyboardEvent): void => {
      const target = event.composedPath()[0] as HTMLElement;
      if (event.key !== "/" || target instanceof HTMLInputElement || target.isContentEditable) return;
      event.preventDefault();
      form.current?.querySelector("input")?.select();
    };
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);
  return (
    <>
      <form class="toolbar" ref={form} onSubmit={submit}>
        {props.children}
      </form>
      {note?.hash === location.hash && note.content}
    </>
  );
}

export function TextField(props: { name: string; label: string; value: Binary; placeholder?: string }): JSX.Element {
  return (
    <label class="field wide">
      <span>{props.label}</span>
      <input
        name={props.name}
        defaultValue={printable(props.value)}
        placeholder={props.placeholder}
        autocomplete="off"
        autocapitalize="off"
        spellcheck={false}
      />
    </label>
  );
}

export function RevisionField(props: {
  name: string;
  label: string;
  value: number | undefined;
  placeholder?: string;
  /** The field names a change, which a time is too inexact for. */
  exact?: boolean;
}): JSX.Element {
  return (
    <label class={props.exact ? "field" : "field moment"}>
      <span>{props.label}</span>
      <input
        name={props.name}
        defaultValue={String(props.value ?? "")}
        placeholder={props.placeholder ?? "now"}
        data-takes-time={!props.exact}
        pattern={props.exact ? "\\s*[1-9][0-9]{0,14}([, _][0-9]{3}){0,4}\\s*" : undefined}
        title={props.exact ? "A revision: a whole number from 1" : TIME_HINT}
        autocomplete="off"
      />
    </label>
  );
}

export function SeparatorField(): JSX.Element {
  return (
    <label class="field separator">
      <span>Separator</span>
      <input
        defaultValue={printable(separator.value)}
        onChange={(event) => setSeparator(parsePrintable(event.currentTarget.value))}
        placeholder="none"
        title="What ends a folder's name. Write any byte as \xNN"
        autocomplete="off"
        autocapitalize="off"
        spellcheck={false}
      />
    </label>
  );
}

export function Checkbox(props: { name: string; label: string; checked: boolean; submits?: boolean }): JSX.Element {
  return (
    <label class="checkbox">
      <input
        type="checkbox"
        name={props.name}
        defaultChecked={props.checked}
        onChange={(event) => props.submits && event.currentTarget.form?.requestSubmit()}
      />
      {props.label}
    </label>
  );
}

export function Submit({ children }: { children: ComponentChildren }): JSX.Element {
  return (
    <button type="submit" class="button">
      {children}
    </button>
  );
}

export function ScopeFields({ scope }: { scope: Scope }): JSX.Element {
  return (
    <>
      <TextField name="key" label="Key" value={scope.key} placeholder="All keys" />
      <Checkbox name="prefix" label="As prefix" checked={scope.prefix} />
    </>
  );
}

/** What ScopeFields hold. The empty key does not exist, so it stands for all keys. */
export function scopeOf(fields: Fields): LinkParams {
  return scopeParams({ key: fields.key("key"), prefix: fields.checked("prefix") || fields.key("key") === "" });
}
