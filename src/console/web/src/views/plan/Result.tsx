// What the writing of a plan has done.
import type { JSX } from "preact";
import type { Outcome } from "../../api";
import { Card } from "../../components/Page";
import { KeyList, Stat } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { count, plural } from "../../format";
import { useAction } from "../../hooks";
import { href, type Scope, scopeParams } from "../../url";
import type { Planning } from "./planning";

interface Props {
  outcome: Outcome;
  restricted: boolean;
  scope: Scope;
  planning: Planning;
}

export function Result({ outcome, restricted, scope, planning }: Props): JSX.Element {
  const { created, updated, deleted, conflicts, conflictCount, remaining, uncertain, error, revision } = outcome;
  const { complete, leftOut, marked, encrypted, excluded, rest } = outcome;
  const action = useAction();
  const lacks = error || leftOut + marked + conflictCount + remaining + uncertain > 0;
  const done = plural(created + updated + deleted, "key");
  return (
    <>
      <Notice
        tone={complete ? "good" : error ? "critical" : "warning"}
        title={complete ? `Reverted ${done}` : `Not all is ${lacks ? "restored" : "checked"}: reverted ${done}`}
        action={
          <div class="row">
            {rest && (
              <button
                type="button"
                class="button"
                aria-busy={action.busy}
                onClick={() => action.run(planning.showRest)}
              >
                Show the rest
              </button>
            )}
            {!complete && (
              <button type="button" class="button" onClick={planning.again}>
                Plan again
              </button>
            )}
            <a class="button" href={href("keys", scopeParams(scope))}>
              Show the keys
            </a>
          </div>
        }
      >
        {marked > 0 && `Kubernetes will delete ${plural(marked, "object")} with a deletionTimestamp again. `}
        {encrypted > 0 &&
          `${plural(encrypted, "encrypted or unreadable object")} may have a deletionTimestamp and be deleted again: check with kubectl. `}
        {restricted && "Keys that you may not read were not checked. "}
        {revision !== null && `The last write has revision ${count(revision)}.`}
      </Notice>
      {action.error && <ErrorNotice error={action.error} />}
      {error && <ErrorNotice error={error} />}
      <div class="card stats">
        <Stat label="Restored" value={count(created)} />
        <Stat label="Overwritten" value={count(updated)} />
        <Stat label="Deleted" value={count(deleted)} />
        {excluded > 0 && <Stat label="Unticked" value={count(excluded)} />}
        {leftOut > 0 && (
          <Stat label="Left out" value={count(leftOut)}>
            conflicts, leases or permissions
          </Stat>
        )}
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
