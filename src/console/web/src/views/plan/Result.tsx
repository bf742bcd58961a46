// What the writing of a plan has done.
import type { JSX } from "preact";
import type { Outcome } from "../../api";
import { Card } from "../../components/Page";
import { KeyList, Stat } from "../../components/parts";
import { ErrorNotice, Notice } from "../../components/states";
import { count, plural } from "../../format";
import { href, type Scope, scopeParams } from "../../url";

interface Props {
  outcome: Outcome;
  restricted: boolean;
  scope: Scope;
  planAgain: () => void;
  /** Returns to the plan, which the server keeps after an error. */
  back: () => void;
}

export function Result({ outcome, restricted, scope, planAgain, back }: Props): JSX.Element {
  const { created, updated, deleted, conflicts, conflictCount, remaining, uncertain, error, revision } = outcome;
  const { complete, leftOut, marked, excluded } = outcome;
  const done = plural(created + updated + deleted, "key");
  return (
    <>
      <Notice
        tone={complete ? "good" : error ? "critical" : "warning"}
        title={complete ? `Reverted ${done}` : `Not all is restored: reverted ${done}`}
        action={
          <div class="row">
            {!complete && (
              <button type="button" class="button" onClick={error ? back : planAgain}>
                {error ? "Back to the plan" : "Plan the rest"}
              </button>
            )}
            <a class="button" href={href("keys", scopeParams(scope))}>
              Show the keys
            </a>
          </div>
        }
      >
        {marked > 0 && `Kubernetes will delete ${plural(marked, "object")} with a deletionTimestamp again. `}
        {restricted && "Keys that you may not read were not checked. "}
        {revision !== null && `The last write has revision ${count(revision)}.`}
      </Notice>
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
