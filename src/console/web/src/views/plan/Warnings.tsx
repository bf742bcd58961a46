// What a plan leaves out or risks, each with the choice that changes it.
import type { JSX } from "preact";
import type { Warning } from "../../api";
import { Notice } from "../../components/states";
import { plural } from "../../format";
import { route } from "../../router";
import { href, type LinkParams, type View } from "../../url";
import type { Shown } from "./planning";
import { type Selection, warned, withTicks } from "./selection";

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

function Replan({ label, options }: { label: string; options: LinkParams }): JSX.Element {
  const { view, params } = route.value;
  return (
    <a class="button" href={href(view as View, { ...params, ...options })}>
      {label}
    </a>
  );
}

export function Warnings({
  shown: { plan, options, selection },
  select,
}: {
  shown: Shown;
  select: (selection: Selection) => void;
}): JSX.Element {
  const ticked = (warning: Warning): number => warned(plan, selection, warning);
  const canUnmark =
    !options.unmarked &&
    (plan.steps.length < plan.stepCount || plan.steps.some((step) => step.unmarkedRevision !== null));
  const tickConflicts = (overwriteAll: boolean): void =>
    select(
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
          action={canUnmark && <Replan label="Use the last revision without it" options={{ unmarked: true }} />}
        >
          The value to restore has a <code>deletionTimestamp</code>.
          {!canUnmark && " No revision without it can be read: revert to an earlier moment of a backup."}
        </Notice>
      )}
      {options.unmarked && (
        <Notice
          tone="info"
          title="Kubernetes objects come from their last revision without a deletionTimestamp"
          action={<Replan label="Use the exact values" options={{ unmarked: false }} />}
        />
      )}
      {ticked("encrypted") > 0 && (
        <Notice
          tone="warning"
          title={`${plural(ticked("encrypted"), "encrypted Kubernetes object")} cannot be checked`}
        >
          Kubernetes deletes an object again if it has a <code>deletionTimestamp</code>. Check with kubectl afterwards.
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
          Its owner normally writes such a key again. "With leases" includes those whose lease still lives.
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
