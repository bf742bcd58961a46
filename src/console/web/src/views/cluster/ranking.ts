// Which users, addresses or prefixes the card of clients lists.
import type { Usage } from "../../api";
import { type Binary, fromBase64 } from "../../bytes";

export const SHOWN = 5;
/** As in `ctl top`, an open watcher or connection weighs as much as a request. */
const REQUEST_COST = 4096;
/** Who holds this many watchers and connections may be leaking them, and is listed even behind busier clients. */
const MANY_HELD = 100;
const FIGURES = ["cost", "requests", "bytes", "watchers", "connections"] as const;

type Row = Record<(typeof FIGURES)[number], number> & { name: Binary };

const held = (row: Row): number => row.watchers + row.connections;
const weight = (row: Row): number => row.cost + held(row) * REQUEST_COST;

/** Adds up the rows of all members, and returns those to show, the costliest first. */
export function ranking(usages: Usage[]): Row[] {
  const sums = new Map<Binary, Row>();
  for (const usage of usages) {
    const name = fromBase64(usage.name);
    const sum = sums.get(name) ?? { name, cost: 0, requests: 0, bytes: 0, watchers: 0, connections: 0 };
    for (const figure of FIGURES) sum[figure] += usage[figure];
    sums.set(name, sum);
  }
  return [...sums.values()]
    .sort((a, b) => weight(b) - weight(a))
    .filter((row, place) => place < SHOWN || held(row) >= MANY_HELD)
    .slice(0, 2 * SHOWN)
    .sort((a, b) => b.cost - a.cost);
}
