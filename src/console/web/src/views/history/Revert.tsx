import { CircleCheck, Undo2 } from "lucide-preact";
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { Reverted, RevertPlan, Source } from "../../api";
import { toBase64 } from "../../bytes";
import { call } from "../../client";
import { commands } from "../../commands";
import { Checkbox, RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Card, Page } from "../../components/Page";
import { KeyList, Stat } from "../../components/parts";
import { Await, Empty, ErrorNotice, Notice, Restricted } from "../../components/states";
import { count, plural } from "../../format";
import { useAction, useCall } from "../../hooks";
import { editing, useSession } from "../../session";
import { href, type Params, parseRevision, parseScope, type Scope, scopeParams } from "../../url";
import { Changes } from "./Changes";
import { describe, MomentField, ScopeName, sourceOf } from "./source";

const ACTIONS = {
  create: "restore",
  update: "overwrite",
  delete: "delete",
  keep: "keep",
  leased: "leased",
  readOnly: "read-only",
};

function Outcome({ outcome, scope, again }: { outcome: Reverted; scope: Scope; again: () => void }): JSX.Element {
  const { created, updated, deleted, conflicts, conflictCount, remaining, uncertain, error, revision } = outcome;
  const complete = conflictCount + remaining + uncertain === 0 && !error;
  const done = plural(created + updated + deleted, "key");
  return (
    <>
      <Notice
        tone={complete ? "good" : "critical"}
        title={complete ? `Reverted ${done}` : `Partially reverted: ${done}`}
        action={
          complete ? (
            <a class="button" href={href("keys", scopeParams(scope))}>
              Show the keys
            </a>
          ) : (
            <button type="button" class="button" onClick={again}>
              Plan the rest
            </button>
          )
        }
      >
        {revision !== null && `The last write has revision ${count(revision)}.`}
      </Notice>
      {error && <ErrorNotice error={error} />}
      <div class="card stats">
        <Stat label="Restored" value={count(created)} />
        <Stat label="Overwritten" value={count(updated)} />
        <Stat label="Deleted" value={count(deleted)} />
        {conflictCount > 0 && (
          <Stat label="Left alone" value={count(conflictCount)}>
            changed since the plan
          </Stat>
        )}
        {uncertain > 0 && (
          <Stat label="Uncertain" value={count(uncertain)}>
            may have been written
          </Stat>
        )}
        {remaining > 0 && <Stat label="Not tried" value={count(remaining)} />}
      </div>
      {conflicts.length > 0 && (
        <Card>
          <KeyList heading="Keys that have changed since the plan" keys={conflicts} />
        </Card>
      )}
    </>
  );
}

function Counts({ plan }: { plan: RevertPlan }): JSX.Element {
  return (
    <div class="card stats">
      <Stat label="To restore" value={count(plan.create)}>
        deleted since
      </Stat>
      <Stat label="To overwrite" value={count(plan.update)}>
        changed since
      </Stat>
      <Stat label="To delete" value={count(plan.delete)}>
        created since
      </Stat>
      <Stat label="Kept" value={count(plan.keep)}>
        created since
      </Stat>
      <Stat label="Left out" value={count(plan.leased)}>
        had or have a lease
      </Stat>
      {plan.readOnly > 0 && (
        <Stat label="Left out" value={count(plan.readOnly)}>
          you may not write them
        </Stat>
      )}
    </div>
  );
}

function Plan({
  scope,
  to,
  deleteNewer,
  again,
}: {
  scope: Scope;
  to: Source;
  deleteNewer: boolean;
  again: () => void;
}): JSX.Element {
  const request = { key: toBase64(scope.key), prefix: scope.prefix, to, deleteNewer };
  const planned = useCall("revert/plan", request);
  const action = useAction();
  const [outcome, setOutcome] = useState<Reverted | null>(null);
  if (outcome) return <Outcome outcome={outcome} scope={scope} again={again} />;
  return (
    <Await loaded={planned} waiting="Comparing. Nothing is written yet.">
      {(plan) => {
        const writes = plan.create + plan.update + plan.delete;
        // It is not cancelled with the view: a revert that has begun should end.
        const apply = (): void =>
          action.run(async () => setOutcome(await call("revert/apply", { ...request, plannedAt: plan.plannedAt })));
        return (
          <>
            <Notice
              tone={writes === 0 ? "good" : scope.key === "" ? "warning" : "info"}
              title={
                <>
                  {writes === 0 ? "Nothing to write for" : "Revert"} <ScopeName scope={scope} />{" "}
                  {writes === 0 ? "to match" : "to"} {plan.backupState ?? describe(to)}
                </>
              }
              action={
                writes > 0 && (
                  <button
                    type="button"
                    class="button primary"
                    disabled={!editing.value}
                    aria-busy={action.busy}
                    onClick={apply}
                  >
                    {action.busy ? <span class="spinner" /> : <Undo2 />}
                    Revert {plural(writes, "key")}
                  </button>
                )
              }
            >
              {writes > 0 &&
                `This undoes all later changes that are listed below. A key that changes after revision ${count(plan.plannedAt)} is left alone. `}
              {writes > 0 && !editing.value && <strong>Press Edit to allow it.</strong>}
            </Notice>
            {action.error && (
              <>
                <ErrorNotice error={action.error} />
                <Notice
                  tone="warning"
                  title="A part may have been written"
                  action={
                    <button type="button" class="button" onClick={again}>
                      Plan again
                    </button>
                  }
                />
              </>
            )}
            <Counts plan={plan} />
            <Card title="Keys">
              <Restricted if={plan.restricted} />
              {plan.steps.length === 0 && <Empty title="No difference" icon={CircleCheck} />}
              <Changes
                changes={plan.steps.map(({ action, key, currentSize, targetSize }) => ({
                  type: ACTIONS[action],
                  key,
                  sizes: [currentSize, targetSize],
                }))}
                total={writes + plan.keep + plan.leased + plan.readOnly}
                from={{ revision: plan.plannedAt }}
                to={to}
              />
            </Card>
          </>
        );
      }}
    </Await>
  );
}

export function RevertView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const backup = useSession().backup?.flags ?? [];
  const to = sourceOf(params.rev, params.at);
  const deleteNewer = params["delete-newer"] === "true";
  const [round, setRound] = useState(0);
  return (
    <Page
      title="Revert"
      subtitle="Write earlier values again, as new revisions"
      editable
      command={to ? commands.revert(scope, to, deleteNewer, backup) : undefined}
    >
      <Toolbar
        view="revert"
        params={(fields) => ({
          ...scopeOf(fields),
          rev: fields.revision("rev"),
          at: fields.key("at") || undefined,
          "delete-newer": fields.checked("delete-newer"),
        })}
      >
        <ScopeFields scope={scope} />
        <RevisionField name="rev" label="To revision" value={parseRevision(params.rev)} placeholder="" />
        <MomentField value={params.at} />
        <Checkbox name="delete-newer" label="Delete newer keys" checked={deleteNewer} submits />
        <Submit>Plan</Submit>
      </Toolbar>
      {to ? (
        <Plan
          key={JSON.stringify([params, round])}
          scope={scope}
          to={to}
          deleteNewer={deleteNewer}
          again={() => setRound(round + 1)}
        />
      ) : (
        <Card>
          <Empty title="Enter the revision to go back to" icon={Undo2}>
            The <a href={href("history", scopeParams(scope))}>history</a> lists them. You will see the difference before
            anything is written.
          </Empty>
        </Card>
      )}
    </Page>
  );
}
