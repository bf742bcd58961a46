// The keys of a plan, each with its tick and its difference.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { Plan, Step, StepAction, Warning } from "../../api";
import { fromBase64, printable } from "../../bytes";
import { call } from "../../client";
import { Card } from "../../components/Page";
import { More } from "../../components/parts";
import { Await, ErrorNotice } from "../../components/states";
import { count } from "../../format";
import { useAction, useLoad } from "../../hooks";
import { type Stored, storedOf } from "../../value";
import { ChangeRow } from "../history/Changes";
import { Sides } from "../history/ValueChange";
import type { Planning, Shown } from "./planning";
import { isTicked, isWritable, withTicks } from "./selection";

const ACTIONS: Record<StepAction, [badge: string, whyLeftOut?: string]> = {
  create: ["restore"],
  update: ["overwrite"],
  delete: ["delete"],
  leased: ["leased", "This key belongs to a lease, and is left out."],
  leaseEnded: ["lease ended", "The lease of this key has ended, so its owner has to write it again."],
  readOnly: ["read-only", "Your roles do not allow you to write this key."],
  keep: ["keep", "This key was created later, and is kept."],
  exists: ["exists", "This key exists, and only missing keys are restored."],
};

const WARNINGS: Record<Warning, string> = {
  marked: "Marked for deletion",
  deletesObject: "Kubernetes object",
  encrypted: "Encrypted or unreadable",
  emptyNamespace: "Without its objects",
  revivesLease: "With its lease",
  deletesLeased: "Has a lease",
  detachesLease: "Loses its lease",
};

const FIRST_ROWS = 50;
const MORE_ROWS = 200;

/** From the kept plan, so a compaction does not matter. */
function Values({ plan, step }: { plan: Plan; step: Step }): JSX.Element {
  const values = useLoad([plan.plan, step], async (abort): Promise<[Stored | null, Stored | null]> => {
    const { current, target } = await call("plan/values", { plan: plan.plan, key: step.key }, abort);
    return [current && storedOf(current), target && storedOf(target)];
  });
  return (
    <Await loaded={values}>
      {(sides) => <Sides name={fromBase64(step.key)} sides={sides} labels={["now", "if written"]} />}
    </Await>
  );
}

function Badges({ step }: { step: Step }): JSX.Element {
  return (
    <>
      {step.conflict && <span class="badge warning">Changed since</span>}
      {step.warnings.map((warning) => (
        <span key={warning} class={`badge ${warning === "deletesObject" ? "critical" : "warning"}`}>
          {WARNINGS[warning]}
        </span>
      ))}
      {step.unmarkedRevision !== null && (
        <span class="muted small">last unmarked at revision {count(step.unmarkedRevision)}</span>
      )}
    </>
  );
}

export function Steps({ shown: { plan, selection }, planning }: { shown: Shown; planning: Planning }): JSX.Element {
  const [rows, setRows] = useState(FIRST_ROWS);
  const loading = useAction();
  const more = (): void =>
    loading.run(async () => {
      if (plan.steps.length < Math.min(rows + MORE_ROWS, plan.stepCount)) await planning.loadSteps();
      setRows(rows + MORE_ROWS);
    });
  const tick = (steps: Step[], ticked: boolean): void => planning.select(withTicks(selection, steps, ticked));
  const writable = plan.steps.filter(isWritable);
  const all = writable.length > 1 && plan.steps.length === plan.stepCount && (
    <>
      <button type="button" class="button quiet" onClick={() => tick(writable, false)}>
        Untick all
      </button>
      <button
        type="button"
        class="button quiet"
        onClick={() => planning.select({ overwriteAll: false, ticks: new Map() })}
      >
        Reset
      </button>
    </>
  );
  return (
    <Card title="Keys" aside={all}>
      <ul class="changes">
        {plan.steps.slice(0, rows).map((step) => {
          const [type, whyLeftOut] = ACTIONS[step.action];
          return (
            <ChangeRow
              key={step.key}
              change={{ type, key: step.key, sizes: [step.currentSize, step.targetSize] }}
              opened={plan.stepCount === 1}
              badges={<Badges step={step} />}
              tick={
                <input
                  type="checkbox"
                  aria-label={printable(fromBase64(step.key))}
                  disabled={!isWritable(step)}
                  checked={isTicked(step, selection)}
                  onChange={(event) => tick([step], event.currentTarget.checked)}
                />
              }
            >
              {whyLeftOut ? <p class="value-bar muted small">{whyLeftOut}</p> : <Values plan={plan} step={step} />}
            </ChangeRow>
          );
        })}
      </ul>
      {loading.error && <ErrorNotice error={loading.error} />}
      {rows < plan.stepCount && (
        <More busy={loading.busy} onClick={more}>
          Show more of {count(plan.stepCount)}
        </More>
      )}
    </Card>
  );
}
