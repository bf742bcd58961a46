// The plan that a view shows, which the server keeps for it.
import { effect, signal } from "@preact/signals";
import { useRef, useState } from "preact/hooks";
import type { ApplyRequest, Outcome, Plan, PlanOptions } from "../../api";
import { fromBase64 } from "../../bytes";
import { call, type Failure } from "../../client";
import type { Choices } from "../../commands";
import { useLoad } from "../../hooks";
import { route } from "../../router";
import { useSession } from "../../session";
import { choicesOf, type Selection } from "./selection";

export interface Shown {
  plan: Plan;
  options: PlanOptions;
  selection: Selection;
  /** It has been written. */
  outcome?: Outcome;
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
  apply: (request: ApplyRequest) => Promise<void>;
  unmark: () => Promise<void>;
  /** Goes from the outcome to the keys that are not written yet. */
  showRest: () => Promise<void>;
  again: () => void;
}

async function withMoreSteps(plan: Plan, abort?: AbortSignal): Promise<Plan> {
  const { steps } = await call("plan/steps", { plan: plan.plan, offset: plan.steps.length }, abort);
  return { ...plan, steps: [...plan.steps, ...steps] };
}

/** Unticked keys stay so in a following plan. A ticked conflict does not: it may have changed again. */
async function following(
  old: Shown | null,
  first: Plan,
  abort?: AbortSignal,
): Promise<Pick<Shown, "plan" | "selection">> {
  const ticks = new Map([...(old?.selection.ticks ?? [])].filter(([, ticked]) => !ticked));
  let plan = { ...first, backupState: first.backupState ?? old?.plan.backupState ?? null };
  while (plan.steps.length < plan.stepCount && plan.steps.filter(({ key }) => ticks.has(key)).length < ticks.size) {
    plan = await withMoreSteps(plan, abort);
  }
  return { plan, selection: { overwriteAll: false, ticks } };
}

/** It lies outside the view, which the login replaces when a token expires. */
const kept = signal<(Shown & { id: string; view: string }) | null>(null);
/** A confirmed write may still wait for its turn when the view is left. */
let written: Promise<unknown> = Promise.resolve();

function keep(next: typeof kept.value): void {
  const plan = kept.peek()?.plan.plan;
  kept.value = next;
  // A plan that cannot be dropped expires.
  if (plan) written.then(() => call("plan/drop", { plan })).catch(() => null);
}

effect(() => {
  if (route.value.view !== kept.peek()?.view) keep(null);
});
addEventListener("pagehide", (event) => event.persisted || keep(null));

/** Plans whenever `subject` or `options` change. `make` is null while the view's form is incomplete. */
export function usePlanning(
  subject: unknown,
  options: PlanOptions,
  make: ((options: PlanOptions, abort: AbortSignal) => Promise<Plan>) | null,
): Planning {
  const id = JSON.stringify([useSession().user, subject]);
  const [round, setRound] = useState(0);
  const shown = kept.value?.id === id ? kept.value : null;
  const resumes = useRef(shown !== null);
  const loaded = useLoad([id, options, round], async (abort) => {
    const resumed = resumes.current;
    resumes.current = false;
    if (!shown) keep(null);
    if (!make || resumed) return true;
    const asked = { ...options, unmarked: shown?.options.unmarked };
    const next = await following(shown, await make(asked, abort), abort);
    if (!abort.aborted) keep({ ...next, id, view: route.peek().view, options: asked });
    return true;
  });

  const update = (part: Partial<Shown>): void => {
    const old = kept.peek();
    if (old && old.plan.plan === shown?.plan.plan) kept.value = { ...old, ...part };
  };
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
    apply: async (request) => {
      const outcome = call("plan/apply", request);
      written = outcome.catch(() => null);
      update({ outcome: await outcome });
    },
    unmark: async () => {
      if (!shown) return;
      const next = await following(shown, await call("plan/unmark", { plan: shown.plan.plan }));
      update({ ...next, options: { ...shown.options, unmarked: true } });
    },
    showRest: async () => {
      if (shown?.outcome?.rest) update({ ...(await following(shown, shown.outcome.rest)), outcome: undefined });
    },
    again: () => setRound(round + 1),
  };
}
