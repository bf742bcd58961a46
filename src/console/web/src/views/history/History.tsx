import { History as HistoryIcon, RefreshCw, Undo2 } from "lucide-preact";
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { History } from "../../api";
import { fromBase64, toBase64 } from "../../bytes";
import { call } from "../../client";
import { commands } from "../../commands";
import { ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Page } from "../../components/Page";
import { PagesEnd } from "../../components/PagesEnd";
import { Key } from "../../components/parts";
import { Empty, Restricted } from "../../components/states";
import { count, plural, size } from "../../format";
import { usePages } from "../../paging";
import { href, type Params, parseRevision, parseScope, type Scope, scopeParams } from "../../url";
import { Changes } from "./Changes";
import { ValueChange } from "./ValueChange";

/** What one revision did to the keys in view. */
interface Step {
  revision: number;
  puts: number;
  deletes: number;
  /** The narrowest that covers its keys. */
  scope: Scope;
  /** The first few. */
  changes: History["changes"];
}

function stepsOf(history: History): Step[] {
  return history.revisions.map(({ revision, puts, deletes, prefix }) => ({
    revision,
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

function undoLink({ scope, revision, changes }: Step): string {
  // Only deleting it takes back the creation of a key. For a prefix, the user has to ask for that.
  return href("revert", {
    ...scopeParams(scope),
    rev: revision - 1,
    "delete-newer": !scope.prefix && changes[0]?.version === 1,
  });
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
        <h2>Revision {count(revision)}</h2>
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

function Timeline({ scope, wanted }: { scope: Scope; wanted?: number }): JSX.Element {
  const request = { key: toBase64(scope.key), prefix: scope.prefix };
  const pages = usePages(
    30,
    (previous: History | null, abort) => call("history", { ...request, before: previous?.next ?? undefined }, abort),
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
                <a class="step" href={href("history", { ...scopeParams(scope), rev: step.revision })}>
                  <span>
                    <strong>{text}</strong> <span class="muted small">revision {count(step.revision)}</span>
                  </span>
                  <span class="detail">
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
                  <a class="button quiet" href={undoLink(step)} aria-label={`Undo revision ${step.revision}`}>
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
  const [round, setRound] = useState(0);
  return (
    <Page title="History" subtitle="Every change since the last compaction" command={commands.history(scope)}>
      <Toolbar view="history" params={scopeOf}>
        <ScopeFields scope={scope} />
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
      <Timeline key={JSON.stringify([scope, round])} scope={scope} wanted={parseRevision(params.rev)} />
    </Page>
  );
}
