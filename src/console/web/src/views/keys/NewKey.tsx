import { signal } from "@preact/signals";
import type { ComponentChildren, JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { type Binary, fromText, parsePrintable, printable, toBase64 } from "../../bytes";
import { call, Failure } from "../../client";
import { Editor } from "../../components/Code";
import { Key } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { count } from "../../format";
import { useAction } from "../../hooks";
import { guardUnsaved } from "../../login";
import { navigate } from "../../router";
import { editing } from "../../session";
import { href } from "../../url";
import { Uncertain, write } from "./write";

interface Typed {
  name: string;
  text: string;
}

/** New keys by their folder. They outlast a look at another view, and a new login of the same user. */
const unsaved = signal(new Map<Binary, Typed>());

guardUnsaved(() => unsaved.value.size > 0);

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
  /** The last write of this form, which stays open after Ctrl+S so that typing can go on. */
  const [saved, setSaved] = useState<(Typed & { revision: number }) | null>(null);
  const typed = (): Typed => unsaved.value.get(prefix) ?? saved ?? { name: folder, text: "" };
  const change = (part: Partial<Typed>): void => setUnsaved(prefix, { ...typed(), ...part });
  const { name, text } = typed();
  const revision = saved?.name === name ? saved.revision : 0;
  const [questioned, setQuestioned] = useState<string | null>(null);
  /** The key that did not exist before an attempt of this form. */
  const absent = useRef<Binary | null>(null);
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
      // `write` would take an older key with the same value for its own.
      if (absent.current !== key && (await call("get", { key: toBase64(key) })).entry) {
        throw new Failure({ code: "changed", message: "the key exists already", hint: null });
      }
      absent.current = key;
      const written = await write(toBase64(key), toBase64(fromText(text)), revision);
      const now = unsaved.value.get(prefix);
      const isSaved = !now || (now.name === name && now.text === text);
      setSaved({ name, text, revision: written });
      if (isSaved) setUnsaved(prefix, null);
      onWrite();
      if (event && isSaved) navigate("keys", { key });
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
          {revision ? "Save" : "Create"}
        </button>
      </form>
      {questioned === name && (
        <Notice tone="warning" title="Not created yet: the name has characters that cannot be seen">
          They are now spelled out, a space as <code>\x20</code>. Remove them, or press Create again to keep them.
        </Notice>
      )}
      {action.error?.code === "changed" ? (
        <Notice
          tone="critical"
          title={revision ? "Not saved: this key has changed" : "Not created: this key exists already"}
        />
      ) : action.error?.uncertain && absent.current === parsePrintable(name) ? (
        <Uncertain done={revision ? "saved" : "created"} cause={action.error} />
      ) : (
        action.error && <ErrorNotice error={action.error} />
      )}
      <div class="value-bar muted small" role="status">
        {revision && !unsaved.value.has(prefix) ? `Saved at revision ${count(revision)}` : "Value"}
      </div>
      <Editor value={{ language: "text", text }} onChange={(to) => change({ text: to })} onSave={create} />
    </>
  );
}
