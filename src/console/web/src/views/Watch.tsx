import { Eraser, Pause, Play, Radio } from "lucide-preact";
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { WatchEvent } from "../api";
import { fromBase64 } from "../bytes";
import { Failure } from "../client";
import { commands } from "../commands";
import { RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../components/forms";
import { Card, Page } from "../components/Page";
import { ChangeBadge, Key, Table } from "../components/parts";
import { Empty, ErrorNotice, Notice } from "../components/states";
import { clock, count, plural, size } from "../format";
import { silent } from "../request";
import { useSession } from "../session";
import { href, type Params, parseRevision, parseScope, type Scope } from "../url";
import { preview } from "../value";
import { useWatch } from "../watch";

const KEPT = 200;
/** A busy store sends events faster than they can be read or drawn. */
const DRAW_MS = 250;

interface Log {
  /** Newest first. */
  events: (WatchEvent & { received: number })[];
  total: number;
  skipped: number;
}

const EMPTY: Log = { events: [], total: 0, skipped: 0 };

const LOOKS = {
  connecting: ["warning", "Connecting"],
  blocked: ["warning", "Not connected"],
  live: ["good", "Live"],
  unanswered: ["critical", "No answer"],
};

function Events({ scope, from }: { scope: Scope; from?: number }): JSX.Element {
  const received = useRef(EMPTY);
  const [log, setLog] = useState(EMPTY);
  const [paused, setPaused] = useState(false);
  const [gap, setGap] = useState<[first: number, last: number] | null>(null);
  const add = (events: WatchEvent[], skipped: number): void => {
    const old = received.current;
    const added = events
      .slice(-KEPT)
      .reverse()
      .map((event) => ({ ...event, received: Date.now() }));
    received.current = {
      events: [...added, ...old.events].slice(0, KEPT),
      total: old.total + events.length + skipped,
      skipped: old.skipped + skipped,
    };
  };
  const state = useWatch(scope, from, {
    events: add,
    gap: (first, last) => setGap((old) => [old?.[0] ?? first, last]),
  });
  useEffect(() => {
    const timer = paused ? undefined : setInterval(() => setLog(received.current), DRAW_MS);
    return () => clearInterval(timer);
  }, [paused]);
  const clear = (): void => {
    received.current = EMPTY;
    setLog(EMPTY);
    setGap(null);
  };

  const failed = state instanceof Failure;
  const shown = silent.value ? "unanswered" : state;
  const [tone, label] =
    shown instanceof Failure ? ["critical", "Ended"] : paused ? ["neutral", "Paused"] : LOOKS[shown];
  return (
    <Card
      title={
        <span class={`status ${tone}`} role="status">
          {label}
        </span>
      }
      aside={
        <>
          {plural(log.total, "event")}
          {log.total > log.events.length && `, the newest ${log.events.length} shown`}
          {log.skipped > 0 && `, ${count(log.skipped)} skipped as too fast`}
          <button type="button" class="button quiet" onClick={() => setPaused(!paused)}>
            {paused ? <Play /> : <Pause />}
            {paused ? "Resume" : "Pause"}
          </button>
          <button type="button" class="button quiet" onClick={clear}>
            <Eraser />
            Clear
          </button>
        </>
      }
    >
      {failed && <ErrorNotice error={state} />}
      {gap && (
        <Notice tone="warning" title={`Changes of revisions ${count(gap[0])} to ${count(gap[1])} may be missing`}>
          They were compacted before the watch had seen them.
        </Notice>
      )}
      {shown === "blocked" && (
        <Notice tone="warning" title="The WebSocket for live changes does not open">
          If other views work, check that a proxy in front of the console passes on the headers Upgrade and Connection.
          The page keeps trying.
        </Notice>
      )}
      {log.events.length === 0 && shown === "live" && (
        <Empty title="Waiting for changes" icon={Radio}>
          Puts and deletes appear here as they happen.
        </Empty>
      )}
      {log.events.length > 0 && (
        <Table headings={["Received", ">Revision", "Type", "Key", "Value", ">Size"]}>
          {log.events.map((event) => {
            const key = fromBase64(event.key);
            return (
              <tr key={`${event.revision} ${event.key}`}>
                <td class="muted">{clock(event.received)}</td>
                <td class="number">{count(event.revision)}</td>
                <td>
                  <ChangeBadge type={event.type} />
                </td>
                <td class="grow">
                  <a href={href("history", { key, rev: event.revision })}>
                    <Key name={key} />
                  </a>
                </td>
                <td class="preview mono muted">{event.type === "put" && preview(key, fromBase64(event.value))}</td>
                <td class="number">{event.type === "put" && size(event.size)}</td>
              </tr>
            );
          })}
        </Table>
      )}
    </Card>
  );
}

export function WatchView({ params }: { params: Params }): JSX.Element {
  // Unlike a listing, a watch is refused unless all its keys are readable.
  const readable = useSession().permissions.find(({ access, kind }) => access !== "write" && kind === "prefix");
  const scope = parseScope({ prefix: readable && fromBase64(readable.key), ...params });
  const from = parseRevision(params.from);
  return (
    <Page title="Watch" subtitle="Changes as they happen" command={commands.watch(scope, from)}>
      <Toolbar view="watch" params={(fields) => ({ ...scopeOf(fields), from: fields.revision("from") })}>
        <ScopeFields scope={scope} />
        <RevisionField name="from" label="From revision or time" value={from} />
        <Submit>Watch</Submit>
      </Toolbar>
      <Events key={JSON.stringify([scope, from])} scope={scope} from={from} />
    </Page>
  );
}
