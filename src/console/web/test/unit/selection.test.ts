import assert from "node:assert/strict";
import { test } from "node:test";
import type { Plan, Step } from "../../src/api";
import { toBase64 } from "../../src/bytes";
import { choicesOf, tickedCounts, warned, withTicks } from "../../src/views/plan/selection";

const step = (key: string, rest: Partial<Step>): Step => ({
  key: toBase64(key),
  action: "create",
  conflict: false,
  currentSize: null,
  targetSize: null,
  warnings: [],
  unmarkedRevision: null,
  ...rest,
});
const object = step("object", { action: "delete", warnings: ["deletesObject"] });
const conflict = step("conflict", { action: "update", conflict: true });
const leased = step("leased", { action: "leased" });
// Most of its steps are not loaded.
const plan = {
  create: 5000,
  update: 0,
  delete: 1,
  conflict: 2000,
  warnings: { deletesObject: 1 },
  steps: [object, conflict, leased],
} as Plan;
const untouched = { overwriteAll: false, ticks: new Map() };

test("conflicts are written only if they are ticked", () => {
  assert.equal(tickedCounts(plan, untouched).all, 5001);
  const one = withTicks(untouched, [conflict, leased], true);
  assert.equal(tickedCounts(plan, one).all, 5002);
  assert.deepEqual(choicesOf(plan, one), { exclude: [], overwrite: [conflict.key], overwriteAll: false });
  const others = withTicks({ ...untouched, overwriteAll: true }, [conflict], false);
  assert.equal(tickedCounts(plan, others).conflict, 1999);
  assert.deepEqual(choicesOf(plan, others), { exclude: [conflict.key], overwrite: [], overwriteAll: true });
});

test("an unticked key takes its warning along", () => {
  const spared = withTicks(untouched, [object], false);
  assert.deepEqual(
    [untouched, spared].map((selection) => warned(plan, selection, "deletesObject")),
    [1, 0],
  );
  assert.deepEqual(choicesOf(plan, spared).exclude, [object.key]);
});
