import { History as HistoryIcon, RefreshCw, Undo2 } from "lucide-preact";
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { History } from "../../api";
import { fromBase64, toBase64 } from "../../bytes";
import { call } from "../../client";
import { commands } from "../../commands";
import { RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Page } from "../../components/Page";
import { PagesEnd } from "../../components/PagesEnd";
import { Key } from "../../components/parts";
import { Empty, Restricted } from "../../components/states";
import { count, duration, plural, size } from "../../format";
import { usePages } from "../../paging";
import { localTime, shortTime } from "../../time";
import { href, type Params, parseRevision, parseScope, type Scope, scopeParams } from "../../url";
import { Changes } from "./Changes";
import { ValueChange } from "./ValueChange";

/** What one revision did to the keys in view. */
interface Step {
  revision: number;
  time: number | null;
  puts: number;
  deletes: number;
  /** The narrowest that covers its keys. */
  scope: Scope;
  /** The first few. */
  changes: History["changes"];
}

function stepsOf(history: History): Step[] {
  return history.revisions.map(({ revision, time, puts, deletes, prefix }) => ({
    revision,
    time,
    puts,
    deletes,
    scope: { key: fromBase64(prefix), prefix: puts + deletes > 1 },
    changes: history.changes.filter((change) => change.revision === revision),
  }));
}

function summary({ puts, deletes, changes }: Step): [tone: string, text: string] {
  if (puts === 0) return ["critical", deletes === 1 ? "Deleted" : `${plural(deletes, "key")} deleted`];
  if (deletes > 0) return ["warning", `${count(puts)} written, ${count(deletes)} deleted`];
  if (puts > 1) return ["info", `${plural(puts, "key")} written`];
  return changes[0]?.version === 1 ? ["good", "Created"] : ["info", "Updated"];
}

function when(time: number | null): string {
  if (time === null) return "The server has no record of its time";
  return `${localTime(time)} · ${duration(Math.max(Date.now() - time, 0) / 1000)} ago`;
}

function Detail({
  scope,
  revision,
  step,
  compacted,
}: {
  scope: Scope;
  revision: number;
  step?: Step;
  compacted: number;
}): JSX.Element {
  // A compaction keeps a key's last value, but it can be read only from the compaction's revision on.
  const rev = Math.max(revision, compacted);
  const [from, to] = [{ revision: Math.max(revision - 1, 1) }, { revision: rev }];
  const params = { ...scopeParams(scope), rev };
  return (
    <>
      <div class="pane-head">
        <div>
          <h2>Revision {count(revision)}</h2>
          {step && <p class="detail">{when(step.time)}</p>}
        </div>
        <div class="row tight end">
          <a class="button quiet" href={href("keys", params)}>
            Browse
          </a>
          <a class="button quiet" href={href("diff", { ...scopeParams(scope), from: rev })}>
            Compare with now
          </a>
          <a class="button" href={href("revert", params)}>
            Revert to this
          </a>
        </div>
      </div>
      {!scope.prefix && <ValueChange name={scope.key} from={from} to={to} />}
      {scope.prefix && step && (
        <Changes
          key={revision}
          changes={step.changes.map(({ type, key, size }) => ({ type, key, sizes: type === "put" ? [size] : [] }))}
          total={step.puts + step.deletes}
          from={from}
          to={to}
        />
      )}
      {scope.prefix && !step && (
        <Empty title="This revision is not in the list">
          <a href={href("diff", { ...scopeParams(scope), from: from.revision, to: rev })}>Show what it changed</a>
        </Empty>
      )}
    </>
  );
}

function Timeline({ scope, before, wanted }: { scope: Scope; before?: number; wanted?: number }): JSX.Element {
  const request = { key: toBase64(scope.key), prefix: scope.prefix };
  const pages = usePages(
    30,
    (previous: History | null, abort) => call("history", { ...request, before: previous?.next ?? before }, abort),
    stepsOf,
  );
  const selected = wanted ?? pages.items[0]?.revision;
  const compacted = pages.last?.compacted ?? 0;
  const end = (
    <PagesEnd
      pages={pages}
      more="Show older"
      empty={
        <Empty title="No changes" icon={HistoryIcon}>
          {compacted ? `None since the compaction at revision ${count(compacted)}.` : "Nothing has been written here."}
        </Empty>
      }
    />
  );
  if (pages.items.length === 0 || !selected) return <div class="card">{end}</div>;
  return (
    <div class="card split history">
      <div class="timeline">
        <Restricted if={pages.last?.restricted} />
        <ol aria-label="Revisions">
          {pages.items.map((step) => {
            const [tone, text] = summary(step);
            const [first] = step.changes;
            return (
              <li key={step.revision} class={tone} aria-current={step.revision === selected}>
                <a class="step" href={href("history", { ...scopeParams(scope), before, rev: step.revision })}>
                  <span>
                    <strong>{text}</strong> <span class="muted small">revision {count(step.revision)}</span>
                  </span>
                  <span class="detail">
                    {step.time === null ? (
                      "Time unknown"
                    ) : (
                      <time dateTime={new Date(step.time).toISOString()}>{shortTime(step.time, Date.now())}</time>
                    )}
                    {(scope.prefix || first?.type === "put") && " · "}
                    {scope.prefix ? (
                      <>
                        <Key name={step.scope.key} />
                        {step.scope.prefix && "…"}
                      </>
                    ) : (
                      first?.type === "put" && `Version ${count(first.version)} · ${size(first.size)}`
                    )}
                  </span>
                </a>
                {step.revision > compacted && (
                  <a
                    class="button quiet"
                    href={href("undo", { ...scopeParams(scope), rev: step.revision })}
                    aria-label={`Undo revision ${step.revision}`}
                  >
                    <Undo2 />
                    Undo
                  </a>
                )}
              </li>
            );
          })}
        </ol>
        {end}
        {!pages.incomplete && compacted > 0 && (
          <p class="padded muted small">Changes before revision {count(compacted)} are compacted.</p>
        )}
      </div>
      <section class="pane">
        <Detail
          scope={scope}
          revision={selected}
          step={pages.items.find(({ revision }) => revision === selected)}
          compacted={compacted}
        />
      </section>
    </div>
  );
}

export function HistoryView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const before = parseRevision(params.before);
  const [round, setRound] = useState(0);
  return (
    <Page title="History" subtitle="Every change since the last compaction" command={commands.history(scope, before)}>
      <Toolbar view="history" params={(fields) => ({ ...scopeOf(fields), before: fields.revision("before") })}>
        <ScopeFields scope={scope} />
        <RevisionField name="before" label="Up to revision or time" value={before} />
        <Submit>Show</Submit>
        <button type="button" class="button" aria-label="Refresh" title="Refresh" onClick={() => setRound(round + 1)}>
          <RefreshCw />
        </button>
        <a class="button" href={href("diff", scopeParams(scope))}>
          Compare…
        </a>
        <a class="button" href={href("revert", scopeParams(scope))}>
          Revert…
        </a>
      </Toolbar>
      <Timeline
        key={JSON.stringify([scope, before, round])}
        scope={scope}
        before={before}
        wanted={parseRevision(params.rev)}
      />
    </Page>
  );
}
