import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { type Binary, fromText, parsePrintable, printable, toBase64 } from "../../bytes";
import { call } from "../../client";
import { Editor } from "../../components/Code";
import { ErrorNotice, Notice } from "../../components/states";
import { useAction } from "../../hooks";
import { navigate } from "../../router";
import { href } from "../../url";

export function NewKey({ prefix, onWrite }: { prefix: Binary; onWrite: () => void }): JSX.Element {
  const action = useAction();
  const [name, setName] = useState(printable(prefix));
  const [text, setText] = useState("");
  const create = (event?: Event): void => {
    event?.preventDefault();
    action.run(async () => {
      const key = parsePrintable(name);
      await call("put", { key: toBase64(key), value: toBase64(fromText(text)), modRevision: 0 });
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
            onInput={(event) => setName(event.currentTarget.value)}
            required
            title="Write any byte as \xNN"
            autocomplete="off"
            autocapitalize="off"
            spellcheck={false}
          />
        </label>
        <a class="button" href={href("keys", { prefix })}>
          Cancel
        </a>
        <button type="submit" class="button primary" aria-busy={action.busy}>
          Create
        </button>
      </form>
      {action.error?.code === "changed" ? (
        <Notice tone="critical" title="Not created: this key exists already" />
      ) : (
        action.error && <ErrorNotice error={action.error} />
      )}
      <div class="value-bar muted small">Value</div>
      <Editor initial={{ language: "text", text: "" }} onChange={setText} onSave={create} />
    </>
  );
}
