import type { JSX } from "preact";
import type { Top } from "../../api";
import { fromBase64 } from "../../bytes";
import { Card } from "../../components/Page";
import { Key, Meter } from "../../components/parts";
import { Await } from "../../components/states";
import { percent, plural, size } from "../../format";
import { useCall, useRefresh } from "../../hooks";
import { useSession } from "../../session";
import { leaderless } from "./samples";

const SHOWN = 5;
const ONLY_ROOT = "Only the root role may see this.";

function Ranking({
  title,
  members,
  by,
}: {
  title: string;
  members: Top[];
  by: "users" | "addresses" | "prefixes";
}): JSX.Element {
  const total = members.reduce((sum, member) => sum + member.total.cost, 0);
  const sums = new Map<string, { cost: number; requests: number; bytes: number }>();
  for (const { name, cost, requests, bytes } of members.flatMap((member) => member[by])) {
    const sum = sums.get(fromBase64(name)) ?? { cost: 0, requests: 0, bytes: 0 };
    sums.set(fromBase64(name), { cost: sum.cost + cost, requests: sum.requests + requests, bytes: sum.bytes + bytes });
  }
  const rows = [...sums].sort(([, a], [, b]) => b.cost - a.cost).slice(0, SHOWN);
  return (
    <div class="ranking">
      <h3>{title}</h3>
      {rows.length === 0 && <p class="muted">No requests.</p>}
      {rows.map(([name, { cost, requests, bytes }]) => (
        <div key={name}>
          {name === "" ? <span class="muted">none</span> : <Key name={name} />}
          <span class="muted small">
            {plural(requests, "request")} · {size(bytes)}
          </span>
          <strong>{percent(cost / (total || 1))}</strong>
          <Meter share={cost / (total || 1)} />
        </div>
      ))}
    </div>
  );
}

function Rankings(): JSX.Element {
  const top = useCall("top", { limit: 4 * SHOWN });
  useRefresh(top, 5000);
  const lacking = { unsupported: "Only Quorate members report this.", denied: ONLY_ROOT };
  const code = top.error?.code;
  return (
    <Card title="Costliest clients" aside={top.data && "Share of the cost, all members, last 30 to 60 s"}>
      {code === "unsupported" || code === "denied" ? (
        <p class="padded muted">{lacking[code]}</p>
      ) : (
        <Await loaded={top}>
          {({ members }) => (
            <div class="columns padded rankings">
              <Ranking title="Users" members={members} by="users" />
              <Ranking title="Addresses" members={members} by="addresses" />
              <Ranking title="Prefixes" members={members} by="prefixes" />
            </div>
          )}
        </Await>
      )}
    </Card>
  );
}

export function Clients(): JSX.Element {
  // Each member would audit the call as denied. Without a leader, the user's roles are unknown.
  if (useSession().root || leaderless.value) return <Rankings />;
  return (
    <Card title="Costliest clients">
      <p class="padded muted">{ONLY_ROOT}</p>
    </Card>
  );
}
