import type { JSX } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { seriesColor } from "../colors";
import { clock } from "../format";
import { useWidth } from "../hooks";
import { dark } from "../theme";

const HEIGHT = 132;
const AXIS_WIDTH = 58;
const MIN_SPAN_SECONDS = 60;
const POWERS_OF_TWO = Array.from({ length: 44 }, (_, power) => 2 ** power);

/** From the samples themselves: uPlot widens the range of a single one to years. */
function span({ data: [times] }: uPlot): [number, number] {
  const last = times[times.length - 1] ?? 0;
  return [Math.min(times[0] ?? 0, last - MIN_SPAN_SECONDS), last];
}

/** The points between two gaps, which no line would show. */
function isolated(chart: uPlot, series: number): number[] {
  const values = chart.data[series] ?? [];
  const has = (i: number): boolean => typeof values[i] === "number";
  return Array.from(values, (_, i) => i).filter((i) => has(i) && !has(i - 1) && !has(i + 1));
}

interface Props {
  title: string;
  unit: string;
  /** Seconds since 1970. */
  times: number[];
  series: { name: string; values: (number | null)[] }[];
  format: (value: number) => string;
  /** The axis has steps of 1, 2, 4 and so on, such as 16 MiB. */
  whole?: boolean;
}

export function Chart({ title, unit, times, series, format, whole }: Props): JSX.Element {
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | null>(null);
  const width = useWidth(host);
  const [hovered, setHovered] = useState<number | null>(null);
  const data: uPlot.AlignedData = [times, ...series.map(({ values }) => values)];

  useLayoutEffect(() => {
    if (!host.current || width === 0) return;
    const axis: uPlot.Axis = {
      stroke: dark.value ? "#8d94a8" : "#6b7285",
      font: "11px Inter, sans-serif",
      ticks: { show: false },
    };
    const options: uPlot.Options = {
      width,
      height: HEIGHT,
      padding: [8, 8, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "cluster" } },
      scales: {
        x: { range: span },
        y: { range: (_, __, max) => [0, max > 0 ? max * 1.2 : 1] },
      },
      axes: [
        {
          ...axis,
          size: 24,
          space: 80,
          grid: { show: false },
          // A label at the right edge would be cut off.
          values: (chart, ticks) =>
            ticks.map((t) => (chart.valToPos(t, "x") > width - AXIS_WIDTH - 26 ? "" : clock(t * 1000))),
        },
        {
          ...axis,
          size: AXIS_WIDTH,
          space: 28,
          grid: { stroke: dark.value ? "#ffffff12" : "#11182712", width: 1 },
          values: (_, ticks) => ticks.map(format),
          ...(whole && { incrs: POWERS_OF_TWO }),
        },
      ],
      series: [
        {},
        ...series.map((_, i) => ({
          stroke: seriesColor(i),

          width: 1.6,
          points: { show: false, size: 4, fill: seriesColor(i), filter: isolated },
        })),
      ],
      hooks: { setCursor: [(chart) => setHovered(chart.cursor.idx ?? null)] },
    };
    const chart = new uPlot(options, data, host.current);
    plot.current = chart;
    return () => chart.destroy();
  }, [width, dark.value, series.length]);
  useLayoutEffect(() => plot.current?.setData(data), [times.at(-1)]);

  const at = hovered ?? times.length - 1;
  const empty = series.every(({ values }) => values.every((value) => value === null));
  return (
    <figure class="card chart">
      <figcaption>
        <h3>{title}</h3>
        <span class="muted small">{hovered === null ? unit : clock((times[at] ?? 0) * 1000)}</span>
      </figcaption>
      <div class="plot">
        <div ref={host} class={empty ? "invisible" : undefined} aria-hidden="true" />
        {empty && <span class="muted small">{times.length < 2 ? "Collecting samples…" : "Nothing measured yet"}</span>}
      </div>
      <ul class="legend">
        {series.map(({ name, values }, i) => {
          const value = values[at] ?? null;
          return (
            <li key={name}>
              <i style={{ background: seriesColor(i) }} />
              <span class="muted">{name}</span>
              {value === null ? "–" : format(value)}
            </li>
          );
        })}
      </ul>
    </figure>
  );
}
