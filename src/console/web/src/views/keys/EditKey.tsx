import { signal } from "@preact/signals";
import { Trash2 } from "lucide-preact";
import type { JSX } from "preact";
import { useLayoutEffect, useMemo, useState } from "preact/hooks";
import type { Bytes, Entry } from "../../api";
import { type Binary, fromBase64, toBase64 } from "../../bytes";
import { Failure } from "../../client";
import { Editor } from "../../components/Code";
import { Segments } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { count } from "../../format";
import { useAction } from "../../hooks";
import { parses } from "../../json";
import { guardUnsaved } from "../../login";
import { href } from "../../url";
import { type Draft, fromDraft, toDraft } from "../../value";
import { Uncertain, write } from "./write";

/** A stored entry, and its value as the editor has it. */
interface Base {
  entry: Entry;
  draft: Draft;
}

interface Sent {
  value: Bytes;
  text: string;
}

interface Edit {
  /** What it began from, which guards its save. */
  base: Base;
  text: string;
  /** A save that is under way, or whose outcome is unknown. */
  sent?: Sent;
}

/** Edits by key, which outlast a look at another view, and a new login of the same user. */
export const unsaved = signal(new Map<Binary, Edit>());

guardUnsaved(() => unsaved.value.size > 0);

function setUnsaved(key: Binary, edit: Edit | null): void {
  const edits = new Map(unsaved.value);
  if (edit && (edit.sent || edit.text !== edit.base.draft.text)) edits.set(key, edit);
  else edits.delete(key);
  unsaved.value = edits;
}

const baseOf = (entry: Entry, indent: boolean): Base => ({ entry, draft: toDraft(fromBase64(entry.value), indent) });

function Conflict(props: { name: Binary; since: number; deleted: boolean; refused: boolean }): JSX.Element {
  const { name, since, deleted, refused } = props;
  return (
    <Notice
      tone={refused ? "critical" : "warning"}
      title={`${refused ? "Not saved: this" : "This"} key has ${deleted ? "been deleted" : "changed"} since you began to edit it`}
      action={
        <a class="button" href={deleted ? href("history", { key: name }) : href("diff", { key: name, from: since })}>
          {deleted ? "See its history" : "See what changed"}
        </a>
      }
    >
      Your text is kept. Copy what you need, discard it, and {deleted ? "create the key again" : "edit the new value"}.
    </Notice>
  );
}

/** `entry` is null if the key was deleted during the edit. */
export function EditKey({
  name,
  entry,
  onWrite,
}: {
  name: Binary;
  entry: Entry | null;
  onWrite: () => void;
}): JSX.Element | null {
  const [saving, deleting] = [useAction(), useAction()];
  /** It has the text as it was typed, so that a save leaves the editor as it is. */
  const [saved, setSaved] = useState<Base | null>(null);
  /** The entry that the user is being asked about: a later one must not be deleted unseen. */
  const [doomed, setDoomed] = useState<Entry | null>(null);
  const [indent, setIndent] = useState(true);
  const edit = unsaved.value.get(name);
  const read = useMemo(() => entry && baseOf(entry, indent), [entry?.modRevision, indent]);
  const latest = saved && entry && saved.entry.modRevision >= entry.modRevision ? saved : read;
  const base = edit?.base ?? latest;
  const text = edit?.text ?? base?.draft.text ?? "";
  const broken = useMemo(() => base?.draft.language === "json" && !parses(text), [base, text]);

  const settle = (from: Base, sent: Sent, modRevision: number): void => {
    const written = {
      entry: { ...from.entry, value: sent.value, modRevision },
      draft: { ...from.draft, text: sent.text },
    };
    // What was typed while the save was under way is still unsaved.
    setUnsaved(name, { base: written, text: unsaved.value.get(name)?.text ?? sent.text });
    setSaved(written);
    saving.clear();
  };
  // The key may show a save before its answer does, or in place of it.
  useLayoutEffect(() => {
    if (edit?.sent && entry?.value === edit.sent.value && entry.modRevision > edit.base.entry.modRevision) {
      settle(edit.base, edit.sent, entry.modRevision);
    }
  }, [entry]);
  if (!base) return null;
  const draft = { ...base.draft, text };

  const save = (): void => {
    if (!edit) return;
    saving.run(async () => {
      const sent = { value: toBase64(fromDraft(draft)), text };
      setUnsaved(name, { ...edit, sent });
      const result = await write(base.entry.key, sent.value, base.entry.modRevision).catch(Failure.from);
      onWrite();
      const now = unsaved.value.get(name);
      if (now?.sent !== sent) return;
      if (typeof result === "number") return settle(base, sent, result);
      if (!result.uncertain) setUnsaved(name, { ...now, sent: edit.sent });
      throw result;
    });
  };
  const type = (to: string): void => {
    setUnsaved(name, { base, ...unsaved.value.get(name), text: to });
    if (!edit) saving.clear();
    deleting.clear();
  };
  const discard = (): void => {
    setUnsaved(name, null);
    onWrite();
  };
  const remove = ({ key, modRevision }: Entry): void =>
    deleting.run(async () => {
      setDoomed(null);
      await write(key, null, modRevision).finally(onWrite);
      setUnsaved(name, null);
    });
  const reformat = (to: boolean): void => {
    setIndent(to);
    setSaved(saved && baseOf(saved.entry, to));
  };

  const form =
    draft.language === "hex"
      ? "bytes in hexadecimal"
      : draft.indented
        ? "JSON, which stays compact"
        : "text as it is stored";
  const refused = saving.error?.code === "changed";
  const conflict = edit && (refused || !latest || latest.entry.modRevision > base.entry.modRevision);
  return (
    <>
      <div class="value-bar">
        {!edit && (draft.indented || !indent) && (
          <Segments
            label="Value format"
            options={[
              ["indented", "Indented"],
              ["stored", "As stored"],
            ]}
            value={indent ? "indented" : "stored"}
            onChange={(to) => reformat(to === "indented")}
          />
        )}
        <span class="muted small" role="status">
          {broken && <span class="badge warning">No longer valid JSON</span>}
          {!broken &&
            (base === saved && !edit ? `Saved at revision ${count(base.entry.modRevision)}` : `Editing the ${form}`)}
        </span>
        <div class="row end">
          <button
            type="button"
            class="button quiet danger"
            disabled={!entry}
            aria-busy={deleting.busy}
            onClick={() => setDoomed(base.entry)}
          >
            <Trash2 />
            Delete
          </button>
          <button type="button" class="button" disabled={!edit || saving.busy} onClick={discard}>
            Discard
          </button>
          <button type="button" class="button primary" disabled={!edit} aria-busy={saving.busy} onClick={save}>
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
      {conflict && <Conflict name={name} since={base.entry.modRevision} deleted={!entry} refused={refused} />}
      {edit?.sent && !saving.busy && <Uncertain done="saved" cause={saving.error} />}
      {edit && saving.error && !refused && !saving.error.uncertain && (
        <ErrorNotice error={saving.error} title="Not saved" />
      )}
      {deleting.error &&
        (deleting.error.uncertain ? (
          <Uncertain done="deleted" cause={deleting.error} />
        ) : (
          <ErrorNotice error={deleting.error} title="Not deleted" />
        ))}
      <Editor value={draft} onChange={type} onSave={save} />
    </>
  );
}
