// Turns two samples of a member's metrics into the point of a chart.
import type { Histogram, MemberMetrics } from "../../api";

export interface Interval {
  before: MemberMetrics;
  after: MemberMetrics;
  seconds: number;
}

/** The increase of counters a second. Null if the member lacks them, or has restarted. */
export function perSecond(
  { before, after, seconds }: Interval,
  ...names: (keyof MemberMetrics["counters"])[]
): number | null {
  const increases = names.map((name) => (after.counters[name] ?? Number.NaN) - (before.counters[name] ?? Number.NaN));
  return seconds > 0 && increases.every((n) => n >= 0) ? increases.reduce((a, b) => a + b) / seconds : null;
}

/** A quantile of what was observed between two samples, interpolated as by Prometheus. Null if nothing was. */
export function quantile(q: number, before: Histogram | undefined, after: Histogram | undefined): number | null {
  if (!before || !after || after.count <= before.count) return null;
  const rank = q * (after.count - before.count);
  let [lower, below] = [0, 0];
  for (const [i, bound] of after.bounds.entries()) {
    const within = (after.counts[i] ?? 0) - (before.counts[i] ?? 0);
    if (within >= rank) return lower + ((bound - lower) * (rank - below)) / (within - below);
    [lower, below] = [bound, within];
  }
  return lower;
}
