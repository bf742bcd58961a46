import { signal } from "@preact/signals";
import { Trash2 } from "lucide-preact";
import type { JSX } from "preact";
import { useMemo, useState } from "preact/hooks";
import type { Entry } from "../../api";
import { type Binary, fromBase64, toBase64 } from "../../bytes";
import { call } from "../../client";
import { Editor } from "../../components/Code";
import { Segments } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { count } from "../../format";
import { useAction } from "../../hooks";
import { isJson } from "../../json";
import { href } from "../../url";
import { fromDraft, toDraft } from "../../value";

interface Edit {
  /** The entry that it began from, which guards its save. */
  base: Entry;
  text: string;
  indent: boolean;
}

/** Edits by key, which outlast a look at another view. */
export const unsaved = signal(new Map<Binary, Edit>());

addEventListener("beforeunload", (event) => {
  if (unsaved.value.size > 0) event.preventDefault();
});

function setUnsaved(key: Binary, edit: Edit | null): void {
  const edits = new Map(unsaved.value);
  if (edit) edits.set(key, edit);
  else edits.delete(key);
  unsaved.value = edits;
}

export function EditKey({ name, entry, onWrite }: { name: Binary; entry: Entry; onWrite: () => void }): JSX.Element {
  const action = useAction();
  const [saved, setSaved] = useState<Entry | null>(null);
  /** The entry that the user is being asked about: a later one must not be deleted unseen. */
  const [doomed, setDoomed] = useState<Entry | null>(null);
  const [discards, setDiscards] = useState(0);
  const edit = unsaved.value.get(name);
  const [indent, setIndent] = useState(edit?.indent ?? true);
  const latest = saved && saved.modRevision > entry.modRevision ? saved : entry;
  const base = edit?.base ?? latest;
  const stored = useMemo(() => toDraft(fromBase64(base.value), indent), [base.value, indent]);
  const draft = { ...stored, text: edit?.text ?? stored.text };
  const broken = useMemo(() => draft.language === "json" && !isJson(draft.text), [draft.text]);

  const save = (): void => {
    if (!edit) return;
    action.run(async () => {
      const value = toBase64(fromDraft(draft));
      const { revision } = await call("put", { key: base.key, value, modRevision: base.modRevision });
      const written = { ...base, value, modRevision: revision };
      // What was typed while the save was under way is still unsaved.
      const text = unsaved.value.get(name)?.text ?? draft.text;
      setUnsaved(name, text === draft.text ? null : { base: written, text, indent });
      setSaved(written);
      onWrite();
    });
  };
  const discard = (): void =>
    action.run(async () => {
      setUnsaved(name, null);
      setDiscards(discards + 1);
      onWrite();
    });
  const remove = ({ key, modRevision }: Entry): void =>
    action.run(async () => {
      setDoomed(null);
      await call("delete", { key, modRevision });
      setUnsaved(name, null);
      onWrite();
    });

  const form =
    draft.language === "hex"
      ? "bytes in hexadecimal"
      : draft.indented
        ? "JSON, which stays compact"
        : "text as it is stored";
  const conflict = edit && (action.error?.code === "changed" || base.modRevision < latest.modRevision);
  return (
    <>
      <div class="value-bar">
        {!edit && (stored.indented || !indent) && (
          <Segments
            label="Value format"
            options={[
              ["indented", "Indented"],
              ["stored", "As stored"],
            ]}
            value={indent ? "indented" : "stored"}
            onChange={(to) => setIndent(to === "indented")}
          />
        )}
        <span class="muted small" role="status">
          {broken && <span class="badge warning">No longer valid JSON</span>}
          {!broken && (saved && !edit ? `Saved at revision ${count(saved.modRevision)}` : `Editing the ${form}`)}
        </span>
        <div class="row end">
          <button type="button" class="button quiet danger" onClick={() => setDoomed(base)}>
            <Trash2 />
            Delete
          </button>
          <button type="button" class="button" disabled={!edit} onClick={discard}>
            Discard
          </button>
          <button type="button" class="button primary" disabled={!edit} aria-busy={action.busy} onClick={save}>
            Save
          </button>
        </div>
      </div>
      {doomed && (
        <Notice
          tone="critical"
          title="Delete this key?"
          action={
            <div class="row">
              <button type="button" class="button" onClick={() => setDoomed(null)}>
                Keep it
              </button>
              <button type="button" class="button primary danger" onClick={() => remove(doomed)}>
                Delete key
              </button>
            </div>
          }
        >
          Its history can bring it back until the next compaction.
        </Notice>
      )}
      {conflict ? (
        <Notice
          tone={action.error ? "critical" : "warning"}
          title={`${action.error ? "Not saved: this" : "This"} key has changed since you began to edit it`}
          action={
            <a class="button" href={href("diff", { key: name, from: base.modRevision })}>
              See what changed
            </a>
          }
        >
          Your text is kept. Copy what you need, discard it, and edit the new value.
        </Notice>
      ) : (
        action.error && <ErrorNotice error={action.error} />
      )}
      <Editor
        key={`${discards} ${base.modRevision} ${indent}`}
        initial={draft}
        onChange={(text) => setUnsaved(name, text === stored.text ? null : { base, text, indent })}
        onSave={save}
      />
    </>
  );
}
