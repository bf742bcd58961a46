// Which steps of a plan the user has ticked. Only the steps that are loaded can have a tick of their own.
import type { ApplyRequest, Bytes, Plan, Step, Warning } from "../../api";

export interface Selection {
  /** Conflicts are ticked by default. */
  overwriteAll: boolean;
  ticks: ReadonlyMap<Bytes, boolean>;
}

export const isWritable = ({ action }: Step): boolean => ["create", "update", "delete"].includes(action);

const byDefault = (step: Step, { overwriteAll }: Selection): boolean =>
  isWritable(step) && (overwriteAll || !step.conflict);

export const isTicked = (step: Step, selection: Selection): boolean =>
  isWritable(step) && (selection.ticks.get(step.key) ?? byDefault(step, selection));

export function withTicks(selection: Selection, steps: Step[], ticked: boolean): Selection {
  return { ...selection, ticks: new Map([...selection.ticks, ...steps.map(({ key }) => [key, ticked] as const)]) };
}

/** Returns how the ticks differ from the plan's defaults. */
export function choicesOf(
  { steps }: Plan,
  selection: Selection,
): Pick<ApplyRequest, "exclude" | "overwrite" | "overwriteAll"> {
  const turned = (to: boolean): Bytes[] =>
    steps.filter((step) => isTicked(step, selection) === to && byDefault(step, selection) !== to).map(({ key }) => key);
  return { exclude: turned(false), overwrite: turned(true), overwriteAll: selection.overwriteAll };
}

/** Counts the ticked steps, also those that are not loaded. */
export function tickedCounts(
  plan: Plan,
  selection: Selection,
): Record<"create" | "update" | "delete" | "conflict" | "all", number> {
  const turned = (kind: string): number =>
    plan.steps
      .filter((step) => (step.conflict ? "conflict" : step.action) === kind)
      .reduce((sum, step) => sum + Number(isTicked(step, selection)) - Number(byDefault(step, selection)), 0);
  const counts = {
    create: plan.create + turned("create"),
    update: plan.update + turned("update"),
    delete: plan.delete + turned("delete"),
    conflict: (selection.overwriteAll ? plan.conflict : 0) + turned("conflict"),
  };
  return { ...counts, all: counts.create + counts.update + counts.delete + counts.conflict };
}

/** Counts the ticked steps with a warning. A conflict that is not loaded counts as ticked. */
export function warned(plan: Plan, selection: Selection, warning: Warning): number {
  const spared = plan.steps.filter(
    (step) => isWritable(step) && step.warnings.includes(warning) && !isTicked(step, selection),
  );
  return plan.warnings[warning] - spared.length;
}
