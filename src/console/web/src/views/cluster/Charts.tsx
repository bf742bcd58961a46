import type { JSX } from "preact";
import type { Cluster, Member } from "../../api";
import { deferred } from "../../components/deferred";
import { count, latency, percent, rate, size } from "../../format";
import { nameOf } from "./samples";
import { type Interval, perSecond, quantile } from "./series";

const Chart = deferred(async () => (await import("../../components/Chart")).Chart);

interface Definition {
  title: string;
  unit: string;
  format: (value: number) => string;
  whole?: boolean;
  /** `interval` is null for a member's first sample. */
  point: (member: Member, interval: Interval | null) => number | null | undefined;
}

const CHARTS: Definition[] = [
  {
    title: "Writes",
    unit: "puts and deletes a second",
    format: rate,
    point: (_, i) => i && perSecond(i, "puts", "deletes"),
  },
  { title: "Reads", unit: "ranges a second", format: rate, point: (_, i) => i && perSecond(i, "ranges") },
  {
    title: "WAL fsync",
    unit: "p99 latency",
    format: latency,
    point: (_, i) => i && quantile(0.99, i.before.histograms.walFsync, i.after.histograms.walFsync),
  },
  { title: "Lag", unit: "entries not yet applied", format: count, whole: true, point: ({ status }) => status?.lag },
  { title: "CPU", unit: "share of a core", format: percent, point: (_, i) => i && perSecond(i, "cpuSeconds") },
  { title: "Memory", unit: "resident", format: size, whole: true, point: ({ metrics }) => metrics?.gauges.memoryBytes },
];

function points(samples: Cluster[], id: string, point: Definition["point"]): (number | null)[] {
  const members = samples.map((sample) => sample.members.find((member) => member.id === id));
  return members.map((member, index) => {
    const [before, after] = [members[index - 1]?.metrics, member?.metrics];
    const seconds = ((samples[index]?.time ?? 0) - (samples[index - 1]?.time ?? 0)) / 1000;
    return (member && point(member, before && after ? { before, after, seconds } : null)) ?? null;
  });
}

export function Charts({ samples, members }: { samples: Cluster[]; members: Member[] }): JSX.Element {
  const times = samples.map(({ time }) => time / 1000);
  return (
    <div class="columns">
      {CHARTS.map(({ point, ...chart }) => (
        <Chart
          key={chart.title}
          {...chart}
          times={times}
          series={members.map((member) => ({ name: nameOf(member), values: points(samples, member.id, point) }))}
        />
      ))}
    </div>
  );
}
