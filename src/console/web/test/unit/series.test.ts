import assert from "node:assert/strict";
import { test } from "node:test";
import type { MemberMetrics } from "../../src/api";
import { duration, percent, size } from "../../src/format";
import { perSecond, quantile } from "../../src/views/cluster/series";

const sample = (counters: MemberMetrics["counters"]): MemberMetrics => ({
  product: "etcd",
  engine: null,
  counters,
  gauges: {},
  histograms: {},
  certificates: [],
  backup: null,
  repair: null,
});

test("a rate has a gap at a restart, and where a counter is absent", () => {
  const [before, after] = [sample({ puts: 10, deletes: 2 }), sample({ puts: 30, deletes: 6 })];
  assert.equal(perSecond({ before, after, seconds: 2 }, "puts", "deletes"), 12);
  assert.equal(perSecond({ before: after, after: before, seconds: 2 }, "puts"), null);
  assert.equal(perSecond({ before, after, seconds: 2 }, "ranges"), null);
});

test("a quantile covers only what came between two samples", () => {
  const before = { bounds: [1, 2, 4], counts: [500, 500, 500], count: 500 };
  assert.equal(quantile(0.75, before, { ...before, counts: [500, 550, 600], count: 600 }), 3);
  assert.equal(quantile(0.99, before, { ...before, count: 501 }), 4);
  assert.equal(quantile(0.99, before, before), null);
});

test("figures are short", () => {
  assert.deepEqual([0, 1023, 1536, 8 * 2 ** 30].map(size), ["0 B", "1,023 B", "1.5 KiB", "8 GiB"]);
  assert.deepEqual([0, 0.0001, 0.034, 0.806].map(percent), ["0%", "< 0.1%", "3.4%", "81%"]);
  assert.deepEqual([59, 600, 36_000, 864_000].map(duration), ["59 s", "10 min", "10 h", "10 days"]);
});
