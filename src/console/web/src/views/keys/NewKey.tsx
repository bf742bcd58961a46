import { signal } from "@preact/signals";
import type { ComponentChildren, JSX } from "preact";
import { useState } from "preact/hooks";
import { type Binary, fromText, parsePrintable, printable, toBase64 } from "../../bytes";
import { call } from "../../client";
import { Editor } from "../../components/Code";
import { Key } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { useAction } from "../../hooks";
import { navigate } from "../../router";
import { editing } from "../../session";
import { href } from "../../url";

interface Typed {
  name: string;
  text: string;
}

/** New keys by their folder. They outlast a look at another view, and a new login. */
const unsaved = signal(new Map<Binary, Typed>());

addEventListener("beforeunload", (event) => {
  if (unsaved.value.size > 0) event.preventDefault();
});

function setUnsaved(prefix: Binary, typed: Typed | null): void {
  const all = new Map(unsaved.value);
  if (typed) all.set(prefix, typed);
  else all.delete(prefix);
  unsaved.value = all;
}

/** Leads back to the new keys that were begun in other folders than `except`. */
export function UnsavedKeys({ except }: { except?: Binary }): ComponentChildren {
  const resume = (prefix: Binary): void => {
    editing.value = true;
    navigate("keys", { prefix, new: true });
  };
  return [...unsaved.value]
    .filter(([prefix]) => prefix !== except)
    .map(([prefix, { name }]) => (
      <Notice
        key={prefix}
        tone="warning"
        title={
          <>
            The new key <Key name={parsePrintable(name)} /> is not saved
          </>
        }
        action={
          <button type="button" class="button" onClick={() => resume(prefix)}>
            Continue editing
          </button>
        }
      />
    ));
}

/** Spells out what cannot be seen in a typed name, also a space that was pasted behind its folder. */
function spelled(name: string, folder: string): string {
  const start = name.startsWith(folder) ? folder.length : 0;
  const isVisible = !printable(fromText(name.slice(start).replaceAll("\\", "/"))).includes("\\");
  return isVisible ? name : name.slice(0, start) + printable(parsePrintable(name.slice(start)));
}

export function NewKey({ prefix, onWrite }: { prefix: Binary; onWrite: () => void }): JSX.Element {
  const action = useAction();
  const folder = printable(prefix);
  const typed = (): Typed => unsaved.value.get(prefix) ?? { name: folder, text: "" };
  const change = (part: Partial<Typed>): void => setUnsaved(prefix, { ...typed(), ...part });
  const { name, text } = typed();
  const [questioned, setQuestioned] = useState<string | null>(null);
  const create = (event?: Event): void => {
    event?.preventDefault();
    const visible = spelled(name, folder);
    if (visible !== name) {
      change({ name: visible });
      setQuestioned(visible);
      return;
    }
    action.run(async () => {
      const key = parsePrintable(name);
      await call("put", { key: toBase64(key), value: toBase64(fromText(text)), modRevision: 0 });
      setUnsaved(prefix, null);
      onWrite();
      navigate("keys", { key });
    });
  };
  return (
    <>
      <form class="pane-head" onSubmit={create}>
        <label class="field wide">
          <span>New key</span>
          <input
            value={name}
            onInput={(event) => change({ name: event.currentTarget.value })}
            required
            title="Write any byte as \xNN"
            autocomplete="off"
            autocapitalize="off"
            spellcheck={false}
          />
        </label>
        <a class="button" href={href("keys", { prefix })} onClick={() => setUnsaved(prefix, null)}>
          Discard
        </a>
        <button type="submit" class="button primary" aria-busy={action.busy}>
          Create
        </button>
      </form>
      {questioned === name && (
        <Notice tone="warning" title="Not created yet: the name has characters that cannot be seen">
          They are now spelled out, a space as <code>\x20</code>. Remove them, or press Create again to keep them.
        </Notice>
      )}
      {action.error?.code === "changed" ? (
        <Notice tone="critical" title="Not created: this key exists already" />
      ) : (
        action.error && <ErrorNotice error={action.error} />
      )}
      <div class="value-bar muted small">Value</div>
      <Editor initial={{ language: "text", text }} onChange={(to) => change({ text: to })} onSave={create} />
    </>
  );
}
