// What a plan leaves out or risks, each with the choice that changes it.
import type { JSX } from "preact";
import type { Warning } from "../../api";
import { ErrorNotice, Notice } from "../../components/states";
import { plural } from "../../format";
import { useAction } from "../../hooks";
import type { Planning, Shown } from "./planning";
import { warned, withTicks } from "./selection";

export function Consent(props: { label: string; checked: boolean; onChange: (checked: boolean) => void }): JSX.Element {
  return (
    <label class="checkbox">
      <input
        type="checkbox"
        checked={props.checked}
        onChange={(event) => props.onChange(event.currentTarget.checked)}
      />
      {props.label}
    </label>
  );
}

export function Warnings({
  shown: { plan, options, selection },
  planning,
}: {
  shown: Shown;
  planning: Planning;
}): JSX.Element {
  const unmarking = useAction();
  const ticked = (warning: Warning): number => warned(plan, selection, warning);
  const canUnmark =
    !options.unmarked &&
    (plan.steps.length < plan.stepCount || plan.steps.some((step) => step.unmarkedRevision !== null));
  const tickConflicts = (overwriteAll: boolean): void =>
    planning.select(
      withTicks(
        { ...selection, overwriteAll },
        plan.steps.filter((step) => step.conflict),
        overwriteAll,
      ),
    );
  return (
    <>
      {ticked("marked") > 0 && (
        <Notice
          tone="critical"
          title={`Kubernetes will delete ${plural(ticked("marked"), "object")} again within seconds`}
          action={
            canUnmark && (
              <button
                type="button"
                class="button"
                aria-busy={unmarking.busy}
                onClick={() => unmarking.run(planning.unmark)}
              >
                Use the last revision without it
              </button>
            )
          }
        >
          The value to restore has a <code>deletionTimestamp</code>.
          {!canUnmark && " No revision without it can be read: revert to an earlier moment of a backup."}
        </Notice>
      )}
      {unmarking.error && <ErrorNotice error={unmarking.error} />}
      {options.unmarked && (
        <Notice tone="info" title="Kubernetes objects come from their last revision without a deletionTimestamp" />
      )}
      {ticked("encrypted") > 0 && (
        <Notice
          tone="warning"
          title={`${plural(ticked("encrypted"), "encrypted or unreadable Kubernetes object")} cannot be checked`}
        >
          Kubernetes deletes an object again if it has a <code>deletionTimestamp</code>. Check with kubectl afterwards.
        </Notice>
      )}
      {ticked("emptyNamespace") > 0 && (
        <Notice
          tone="warning"
          title={`This brings back ${plural(ticked("emptyNamespace"), "Kubernetes namespace")} empty`}
        >
          Its objects were deleted in earlier revisions. To restore them too, see "Bring back a Kubernetes namespace" in
          docs/inspect.md.
        </Notice>
      )}
      {plan.conflict > 0 && (
        <Notice
          tone="warning"
          title={`${plural(plan.conflict, "key")} changed again later`}
          action={
            plan.conflict > 1 && (
              <Consent label="Tick all conflicts" checked={selection.overwriteAll} onChange={tickConflicts} />
            )
          }
        >
          Such a conflict is left alone unless you tick it, which discards the later change.
        </Notice>
      )}
      {plan.leased > 0 && (
        <Notice tone="warning" title={`Left out: ${plural(plan.leased, "key")} with a lease`}>
          Its owner normally writes such a key again. "With leases" restores or deletes those whose lease still lives.
        </Notice>
      )}
      {ticked("revivesLease") > 0 && (
        <Notice
          tone="warning"
          title={`Restoring ${plural(ticked("revivesLease"), "key")} with a lease can revive a lock`}
        >
          A client that has given up a lock or a leadership would appear to hold it again.
        </Notice>
      )}
      {ticked("deletesLeased") > 0 && (
        <Notice
          tone="warning"
          title={`Deleting ${plural(ticked("deletesLeased"), "key")} with a lease can take a lock from its holder`}
        >
          Another client could then get the lock while the first still relies on it.
        </Notice>
      )}
      {ticked("detachesLease") > 0 && (
        <Notice tone="info" title={`${plural(ticked("detachesLease"), "key")} will no longer expire`}>
          The current value has a lease, and the value to restore had none.
        </Notice>
      )}
      {plan.leaseEnded > 0 && (
        <Notice tone="warning" title={`Left out: ${plural(plan.leaseEnded, "key")} whose lease has ended`} />
      )}
      {plan.readOnly > 0 && (
        <Notice tone="warning" title={`Left out: ${plural(plan.readOnly, "key")} that you may not write`} />
      )}
      {plan.restricted && (
        <Notice tone="warning" title="The plan covers only the keys that your roles allow">
          Others may have changed too. Enter a key or prefix that you may read in full.
        </Notice>
      )}
    </>
  );
}
