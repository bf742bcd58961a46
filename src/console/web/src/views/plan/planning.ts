// The plan that a view shows, which the server keeps for it.
import { useEffect, useRef, useState } from "preact/hooks";
import type { ApplyRequest, Outcome, Plan, PlanOptions } from "../../api";
import { fromBase64 } from "../../bytes";
import { call, type Failure } from "../../client";
import type { Choices } from "../../commands";
import { useLoad } from "../../hooks";
import { choicesOf, type Selection } from "./selection";

export interface Shown {
  plan: Plan;
  options: PlanOptions;
  selection: Selection;
}

export interface Planning {
  /** It stays if planning again fails: after a compaction, it has the last copy of the values. */
  shown: Shown | null;
  loading: boolean;
  error: Failure | null;
  /** For the command that does what is shown. */
  choices: Choices;
  select: (selection: Selection) => void;
  loadSteps: () => Promise<void>;
  /** It is not cancelled with the view: a write that was confirmed should end. */
  apply: (request: ApplyRequest) => Promise<Outcome>;
  again: () => void;
}

async function withMoreSteps(plan: Plan, abort?: AbortSignal): Promise<Plan> {
  const { steps } = await call("plan/steps", { plan: plan.plan, offset: plan.steps.length }, abort);
  return { ...plan, steps: [...plan.steps, ...steps] };
}

/** Plans whenever `subject` or `options` change. `make` is null while the view's form is incomplete. */
export function usePlanning(
  subject: unknown,
  options: PlanOptions,
  make: ((abort: AbortSignal) => Promise<Plan>) | null,
): Planning {
  const id = JSON.stringify(subject);
  const [round, setRound] = useState(0);
  const [kept, setKept] = useState<(Shown & { id: string }) | null>(null);
  const shown = kept?.id === id ? kept : null;
  const loaded = useLoad([id, options, round], async (abort) => {
    if (!shown) setKept(null);
    if (!make) return true;
    let plan = await make(abort);
    // Unticked keys stay so. A ticked conflict does not: it may have changed again.
    const ticks = new Map([...(shown?.selection.ticks ?? [])].filter(([, ticked]) => !ticked));
    while (plan.steps.length < plan.stepCount && plan.steps.filter(({ key }) => ticks.has(key)).length < ticks.size) {
      plan = await withMoreSteps(plan, abort);
    }
    if (!abort.aborted) setKept({ id, plan, options, selection: { overwriteAll: false, ticks } });
    return true;
  });
  const name = shown?.plan.plan;
  // A write may still wait for its turn when the view is left. A plan that is not dropped expires.
  const written = useRef<Promise<unknown>>(Promise.resolve());
  const drop = (plan: string): void => void written.current.then(() => call("plan/drop", { plan })).catch(() => null);
  useEffect(() => (name ? () => drop(name) : undefined), [name]);

  const update = (part: Partial<Shown>): void =>
    setKept((old) => (old && old.plan.plan === name ? { ...old, ...part } : old));
  const ticked = shown && choicesOf(shown.plan, shown.selection);
  return {
    shown,
    loading: !loaded.data && !loaded.error,
    error: loaded.error,
    choices: {
      ...(shown?.options ?? options),
      exclude: ticked?.exclude.map(fromBase64),
      overwrite: ticked?.overwrite.map(fromBase64),
      overwriteAll: ticked?.overwriteAll,
    },
    select: (selection) => update({ selection }),
    loadSteps: async () => {
      if (shown) update({ plan: await withMoreSteps(shown.plan) });
    },
    apply: (request) => {
      const outcome = call("plan/apply", request);
      written.current = outcome.catch(() => null);
      return outcome;
    },
    again: () => setRound(round + 1),
  };
}
