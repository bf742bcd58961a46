import { CircleCheck, GitCompare } from "lucide-preact";
import type { JSX } from "preact";
import type { Source } from "../../api";
import { toBase64 } from "../../bytes";
import { commands } from "../../commands";
import { RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Card, Page } from "../../components/Page";
import { Stat } from "../../components/parts";
import { Await, Empty, Restricted } from "../../components/states";
import { count } from "../../format";
import { useCall } from "../../hooks";
import { useSession } from "../../session";
import { href, type Params, parseRevision, parseScope, type Scope, scopeParams } from "../../url";
import { Changes } from "./Changes";
import { describe, MomentField, ScopeName, sourceOf } from "./source";

function Differences({
  scope,
  from,
  to,
  revert,
}: {
  scope: Scope;
  from: Source;
  to?: number;
  revert: string;
}): JSX.Element {
  const diff = useCall("diff", { key: toBase64(scope.key), prefix: scope.prefix, from, to, limit: 1000 });
  return (
    <Await loaded={diff} waiting="Comparing…">
      {({ added, changed, deleted, changes, restricted, to: revision }) => (
        <>
          {scope.prefix && (
            <div class="card stats">
              <Stat label="Added" value={count(added)} />
              <Stat label="Changed" value={count(changed)} />
              <Stat label="Deleted" value={count(deleted)} />
            </div>
          )}
          <Card
            title={
              <>
                Changes of <ScopeName scope={scope} /> from {describe(from)} to {describe({ revision })}
              </>
            }
            aside={
              changes.length > 0 && (
                <a class="button" href={revert}>
                  Revert to {describe(from)}
                </a>
              )
            }
          >
            <Restricted if={restricted} />
            {changes.length === 0 &&
              (restricted ? (
                <Empty title="No difference in the keys that you may read" />
              ) : (
                <Empty title="No difference" icon={CircleCheck} />
              ))}
            <Changes
              changes={changes.map(({ type, key, oldSize, newSize }) => ({ type, key, sizes: [oldSize, newSize] }))}
              total={added + changed + deleted}
              from={from}
              to={{ revision }}
            />
          </Card>
        </>
      )}
    </Await>
  );
}

export function DiffView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const backup = useSession().backup?.flags ?? [];
  const from = sourceOf(params.from, params.at);
  const to = parseRevision(params.to);
  return (
    <Page
      title="Compare"
      subtitle="What differs between two revisions"
      command={from ? commands.diff(scope, from, to, backup) : undefined}
    >
      <Toolbar
        view="diff"
        params={(fields) => ({
          ...scopeOf(fields),
          from: fields.revision("from"),
          at: fields.key("at") || undefined,
          to: fields.revision("to"),
        })}
      >
        <ScopeFields scope={scope} />
        <RevisionField
          name="from"
          label="From revision or time"
          value={parseRevision(params.from)}
          placeholder="e.g. 10 min ago"
        />
        <MomentField value={params.at} />
        <RevisionField name="to" label="To" value={to} />
        <Submit>Compare</Submit>
      </Toolbar>
      {from ? (
        <Differences
          scope={scope}
          from={from}
          to={to}
          revert={href("revert", { ...scopeParams(scope), rev: params.from, at: params.at })}
        />
      ) : (
        <Card>
          <Empty title="Enter a revision to compare with" icon={GitCompare}>
            The <a href={href("history", scopeParams(scope))}>history</a> lists them.
          </Empty>
        </Card>
      )}
    </Page>
  );
}
