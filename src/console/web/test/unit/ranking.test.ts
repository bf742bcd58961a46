import assert from "node:assert/strict";
import { test } from "node:test";
import type { Usage } from "../../src/api";
import { toBase64 } from "../../src/bytes";
import { ranking } from "../../src/views/cluster/ranking";

function usage(name: string, figures: Partial<Usage>): Usage {
  const none = { requests: 0, keys: 0, bytes: 0, cost: 0, leaseGrants: 0, connections: 0, watchers: 0 };
  return { name: toBase64(name), ...none, ...figures };
}

const busy = (cost: number): Usage[] => [..."abcdef"].map((name, place) => usage(name, { cost: cost - place }));
const names = (usages: Usage[]): string => ranking(usages).reduce((text, { name }) => text + name, "");

test("the costliest clients of all members together are listed", () => {
  assert.equal(names([...busy(9), usage("f", { cost: 6 })]), "fabcd");
});

test("a client that only holds watchers or connections is listed, even behind far busier ones", () => {
  assert.equal(names([usage("w", { watchers: 3 }), ...busy(9)]), "abcdw");
  const holders = [usage("w", { watchers: 60 }), usage("w", { watchers: 60 }), usage("x", { connections: 500 })];
  assert.equal(names([...holders, usage("y", { connections: 2 }), ...busy(1e9)]), "abcdexw");
});
