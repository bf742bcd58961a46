import { Download, FileX } from "lucide-preact";
import type { JSX } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Entry } from "../../api";
import { type Binary, hexDump, printable, toArray, toBase64, toText } from "../../bytes";
import { Viewer } from "../../components/Code";
import { CopyButton } from "../../components/Command";
import { Facts, LeaseLink, Segments } from "../../components/parts";
import { Reveal } from "../../components/Reveal";
import { Await, Empty, ErrorNotice, Notice } from "../../components/states";
import { count, size } from "../../format";
import { useCall, useRefresh } from "../../hooks";
import { separator } from "../../separator";
import { editing } from "../../session";
import { href } from "../../url";
import { type Draft, type Stored, show, storedOf } from "../../value";
import { useWatch } from "../../watch";
import { EditKey, unsaved } from "./EditKey";
import { readRoute } from "./LocalCopy";
import { PaneHead } from "./PaneHead";

function download(key: Binary, value: Binary): void {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([toArray(value)], { type: "application/octet-stream" }));
  link.download = printable(key.split(separator.value || "/").findLast(Boolean) ?? "value");
  link.click();
  URL.revokeObjectURL(link.href);
}

function Value({ name, stored }: { name: Binary; stored: Stored }): JSX.Element {
  const { value } = stored;
  const [revealed, setRevealed] = useState(false);
  const [form, setForm] = useState<"decoded" | "stored" | "hex">("decoded");
  const shown = useMemo(() => show(name, stored, revealed), [name, stored, revealed]);
  const text = useMemo(() => toText(value), [value]);
  const masked = shown.secret && !revealed;
  const forms: [typeof form, string][] = [
    ["decoded", { json: "Indented", yaml: "YAML", text: "Text", hex: "Hex" }[shown.language]],
  ];
  if (!masked && shown.language !== "hex") {
    if (text !== null && text !== shown.text) forms.push(["stored", "As stored"]);
    forms.push(["hex", "Hex"]);
  }
  const chosen = forms.some(([option]) => option === form) ? form : "decoded";
  const visible = useMemo((): Draft => {
    if (chosen === "hex") return { language: "hex", text: hexDump(value) };
    return chosen === "stored" ? { language: "text", text: text ?? "" } : shown;
  }, [chosen, shown]);
  return (
    <>
      <div class="value-bar">
        <span class="badge">{shown.label}</span>
        {forms.length > 1 && <Segments label="Value format" options={forms} value={chosen} onChange={setForm} />}
        <div class="row tight end">
          {shown.secret && <Reveal revealed={revealed} onChange={setRevealed} />}
          <CopyButton text={visible.text} label="Copy value" />
          {!masked && (
            <button type="button" class="button quiet" onClick={() => download(name, value)}>
              <Download />
              Download
            </button>
          )}
        </div>
      </div>
      {value === "" ? <Empty title="The value is empty" /> : <Viewer value={visible} />}
    </>
  );
}

interface Props {
  name: Binary;
  revision?: number;
  /** Changes when the user asks for fresh data. */
  round: number;
  onWrite: () => void;
}

function Contents({ name, revision, entry, onWrite }: Props & { entry: Entry | null }): JSX.Element {
  const stored = useMemo(() => entry && storedOf(entry), [entry?.value, entry?.object]);
  const wanted = editing.value && !revision;
  const edited = !revision && unsaved.value.has(name);
  const kubernetes = useMemo(() => wanted && stored && show(name, stored).kubernetes, [wanted, stored]);
  return (
    <>
      {entry && stored && (
        <Facts
          facts={{
            Size: size(stored.value.length),
            Version: count(entry.version),
            "Create revision": count(entry.createRevision),
            "Mod revision": (
              <a href={href("history", { key: name, rev: entry.modRevision })}>{count(entry.modRevision)}</a>
            ),
            Lease: entry.lease ? <LeaseLink id={entry.lease} /> : "None",
          }}
        />
      )}
      {kubernetes && (
        <Notice tone="info" title="Kubernetes objects are read-only">
          An edit here would bypass the checks of the API server. Use kubectl.
        </Notice>
      )}
      {!wanted && edited && (
        <Notice tone="warning" title="You have unsaved changes to this key. Press Edit to continue." />
      )}
      {/* A key that is deleted during an edit keeps its editor, so that the text is not lost. */}
      {wanted && !kubernetes && (entry || edited) ? (
        <EditKey name={name} entry={entry} onWrite={onWrite} />
      ) : stored ? (
        <Value name={name} stored={stored} />
      ) : (
        <Empty title={revision ? "This key did not exist then" : "This key does not exist"} icon={FileX}>
          If it was deleted, its <a href={href("history", { key: name })}>history</a> can bring it back.
        </Empty>
      )}
    </>
  );
}

/** A busy key is read again at most this often. */
const REFRESH_MS = 500;
/** How often a key is read while no watch follows it. */
const POLL_MS = 3000;

export function KeyPane(props: Props): JSX.Element {
  const { name, revision, round } = props;
  const scope = { key: name, prefix: false };
  const loaded = useCall(readRoute("get"), { key: toBase64(name), revision });
  const [from, setFrom] = useState<number>();
  const [changedAt, setChangedAt] = useState(0);
  const readAt = loaded.data?.revision;
  useEffect(() => setFrom((old) => old ?? (readAt && readAt + 1)), [readAt]);
  const watch = useWatch(revision || !from ? null : scope, from, {
    events: (events) => setChangedAt((old) => events.at(-1)?.revision ?? old),
    gap: (_, last) => setChangedAt(last),
  });
  const stale = readAt !== undefined && changedAt > readAt;
  useEffect(() => {
    const timer = stale ? setTimeout(loaded.reload, REFRESH_MS) : undefined;
    return () => clearTimeout(timer);
  }, [stale, readAt]);
  useRefresh(loaded, POLL_MS, !revision && (watch !== "live" || loaded.error !== null));
  useEffect(() => void ((loaded.data || loaded.error) && loaded.reload()), [round]);

  // During an outage the last value stays, and with it the editor.
  const last = useRef(loaded.data);
  if (loaded.error?.code !== "unavailable") last.current = loaded.data;
  const outage = last.current && loaded.error;
  return (
    <>
      <PaneHead scope={scope} revision={revision} />
      {outage && <ErrorNotice error={outage} title="This may be out of date" />}
      <div class={outage ? "stale" : undefined}>
        <Await loaded={outage ? { ...loaded, data: last.current, error: null } : loaded}>
          {({ entry }) => <Contents {...props} entry={entry} />}
        </Await>
      </div>
    </>
  );
}
