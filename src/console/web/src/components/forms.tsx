// Forms whose state is the URL: submitting one navigates.
import type { ComponentChildren, JSX } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { type Binary, parsePrintable, printable } from "../bytes";
import { navigate, route } from "../router";
import { type LinkParams, parseRevision, type Scope, scopeParams, type View } from "../url";

export interface Fields {
  key: (name: string) => Binary;
  revision: (name: string) => number | undefined;
  checked: (name: string) => boolean;
}

export function Toolbar(props: {
  view: View;
  params: (fields: Fields) => LinkParams;
  children: ComponentChildren;
}): JSX.Element {
  const submit = (event: SubmitEvent): void => {
    event.preventDefault();
    const data = new FormData(event.currentTarget as HTMLFormElement);
    const text = (name: string): string => String(data.get(name) ?? "");
    const fields: Fields = {
      key: (name) => parsePrintable(text(name)),
      revision: (name) => parseRevision(text(name)),
      checked: (name) => data.has(name),
    };
    navigate(props.view, props.params(fields));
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
    <form class="toolbar" ref={form} onSubmit={submit}>
      {props.children}
    </form>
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
}): JSX.Element {
  return (
    <label class="field">
      <span>{props.label}</span>
      <input
        name={props.name}
        defaultValue={String(props.value ?? "")}
        placeholder={props.placeholder ?? "now"}
        inputMode="numeric"
        pattern="\s*[1-9][0-9]{0,14}([, _][0-9]{3}){0,4}\s*"
        title="A revision: a whole number from 1"
        autocomplete="off"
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
