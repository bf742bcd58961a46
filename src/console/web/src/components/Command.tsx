import { Check, Copy, Terminal } from "lucide-preact";
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { type Binary, fromText } from "../bytes";
import { useSession } from "../session";
import { commandLine, ctlLine } from "../shell";
import { InOrder } from "./parts";

async function copy(text: string): Promise<boolean> {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // A member's page over plain HTTP has no clipboard API.
    const fill = (event: ClipboardEvent): void => {
      event.clipboardData?.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", fill);
    const done = document.execCommand("copy");
    document.removeEventListener("copy", fill);
    return done;
  }
}

export function CopyButton({ text, label }: { text: string; label: string }): JSX.Element {
  const [outcome, setOutcome] = useState<string | null>(null);
  useEffect(() => {
    const timer = setTimeout(() => setOutcome(null), 2000);
    return () => clearTimeout(timer);
  }, [outcome]);
  const click = async (): Promise<void> => setOutcome((await copy(text)) ? "Copied" : "The browser refused");
  return (
    <button type="button" class="button quiet" aria-label={label} onClick={click}>
      {outcome ? <Check /> : <Copy />}
      <span aria-live="polite">{outcome ?? label}</span>
    </button>
  );
}

/** A `ctl` command. The connection flags are long and always the same, so only the copy spells them out. */
export function Command({ words }: { words: Binary[] }): JSX.Element {
  const connection = useSession().command.map(fromText);
  const line = ctlLine(connection, words);
  return (
    <div class="command">
      <Terminal />
      {line === null ? (
        <span class="muted">No command: an argument cannot hold this key's NUL byte.</span>
      ) : (
        <>
          <code title={line}>
            <span class="muted">
              {commandLine(connection.slice(0, 2))} {connection.length > 2 && "… "}
            </span>
            <InOrder text={commandLine(words) ?? ""} />
          </code>
          <CopyButton key={line} text={line} label="Copy command" />
        </>
      )}
    </div>
  );
}
