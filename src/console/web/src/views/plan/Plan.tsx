// The question before a revert or an undo, and its answer.
import { Undo2 } from "lucide-preact";
import type { ComponentChildren, JSX } from "preact";
import { useState } from "preact/hooks";
import { Stat } from "../../components/parts";
import { ErrorNotice, Loading, Notice } from "../../components/states";
import { count, plural } from "../../format";
import { useAction } from "../../hooks";
import { editing } from "../../session";
import type { Scope } from "../../url";
import type { Planning, Shown } from "./planning";
import { Result } from "./Result";
import { Steps } from "./Steps";
import { choicesOf, tickedCounts, warned } from "./selection";
import { Consent, Warnings } from "./Warnings";

interface Props {
  planning: Planning;
  scope: Scope;
  /** What was asked for. */
  title: ComponentChildren;
  /** A sentence on which changes it takes back. */
  effect: string;
  tone: "info" | "warning";
}

function Counts({ plan, selection }: Shown): JSX.Element {
  const ticked = tickedCounts(plan, selection);
  return (
    <div class="card stats">
      <Stat label="To delete" value={count(ticked.delete)} />
      <Stat label="To overwrite" value={count(ticked.update)} />
      {plan.conflict > 0 && (
        <Stat label="Conflicts ticked" value={`${count(ticked.conflict)} of ${count(plan.conflict)}`} />
      )}
      <Stat label="To restore" value={count(ticked.create)} />
      <Stat label="Not written" value={count(plan.stepCount - ticked.all)} />
    </div>
  );
}

function Question({ planning, shown, title, effect, tone }: Props & { shown: Shown }): JSX.Element {
  const { plan, selection } = shown;
  const action = useAction();
  // The consent is for this many objects, so a further tick asks again.
  const [agreed, setAgreed] = useState(0);
  const writes = tickedCounts(plan, selection).all;
  const objects = warned(plan, selection, "deletesObject");
  const apply = (): void =>
    action.run(() => planning.apply({ plan: plan.plan, ...choicesOf(plan, selection), deleteObjects: agreed > 0 }));
  return (
    <>
      {planning.error && (
        <Notice tone="warning" title="This is still the plan from before, with its options">
          You can write it until you leave this view.
        </Notice>
      )}
      {plan.create + plan.update + plan.delete + plan.conflict > 0 ? (
        <Notice
          tone={tone}
          title={title}
          action={
            <button
              type="button"
              class="button primary"
              disabled={!editing.value || writes === 0 || objects > agreed}
              aria-busy={action.busy}
              onClick={apply}
            >
              {action.busy ? <span class="spinner" /> : <Undo2 />}
              Revert {plural(writes, "key")}
            </button>
          }
        >
          {effect} A key that changes after revision {count(plan.plannedAt)} is left alone.{" "}
          {!editing.value && <strong>Press Edit to allow writing.</strong>}
        </Notice>
      ) : (
        <Notice
          tone={plan.complete ? (plan.stepCount === 0 ? "good" : "info") : "warning"}
          title={
            <>
              {title}: {plan.complete ? "nothing to write" : "nothing can be restored"}
            </>
          }
        />
      )}
      {action.error && (
        <>
          <ErrorNotice error={action.error} />
          <Notice
            tone="warning"
            title={
              // A plan is gone once it is written, and a browser repeats a request whose connection breaks.
              action.error.uncertain || action.error.code === "not_found"
                ? "A part may have been written"
                : "This attempt has written nothing"
            }
            action={
              <button type="button" class="button" onClick={planning.again}>
                Plan again
              </button>
            }
          />
        </>
      )}
      {objects > 0 && (
        <Notice
          tone="critical"
          title={`This deletes ${plural(objects, "Kubernetes object")}, bypassing the API server`}
          action={
            <Consent
              label="Delete anyway"
              checked={agreed >= objects}
              onChange={(checked) => setAgreed(checked ? objects : 0)}
            />
          }
        >
          No finalizer runs, and what is in a Namespace or belongs to a CRD stays behind. Prefer{" "}
          <code>kubectl delete</code>.
        </Notice>
      )}
      <Warnings shown={shown} planning={planning} />
      {plan.stepCount > 0 && (
        <>
          <Counts {...shown} />
          <Steps shown={shown} planning={planning} />
        </>
      )}
    </>
  );
}

export function PlanPane(props: Props): JSX.Element {
  const { shown, loading, error, again } = props.planning;
  return (
    <>
      {loading && <Loading>Comparing. Nothing is written yet.</Loading>}
      {error && <ErrorNotice error={error} retry={again} />}
      {shown && (
        <div class="plan" hidden={loading}>
          {shown.outcome ? (
            <Result {...props} outcome={shown.outcome} restricted={shown.plan.restricted} />
          ) : (
            <Question key={shown.plan.plan} {...props} shown={shown} />
          )}
        </div>
      )}
    </>
  );
}
