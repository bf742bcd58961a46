import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { Top } from "../../api";
import { type Binary, toText } from "../../bytes";
import { Command } from "../../components/Command";
import { Card } from "../../components/Page";
import { Key, Meter } from "../../components/parts";
import { Await } from "../../components/states";
import { percent, plural, size } from "../../format";
import { useCall, useRefresh } from "../../hooks";
import { useSession } from "../../session";
import { ranking, SHOWN } from "./ranking";
import { leaderless } from "./samples";

const ONLY_ROOT = "Only the root role may see this.";

/** The members cut longer names, and a rule for the rest would apply to another client or to none. */
const NAME_BYTES = 64;
const FLAGS = { users: "--client", addresses: "--address", prefixes: "--prefix" };

interface Target {
  by: keyof typeof FLAGS;
  name: Binary;
}

function Ranking(props: {
  title: string;
  members: Top[];
  by: Target["by"];
  choose: (target: Target) => void;
}): JSX.Element {
  const { title, members, by, choose } = props;
  const total = members.reduce((sum, member) => sum + member.total.cost, 0);
  const rows = ranking(members.flatMap((member) => member[by]));
  return (
    <div class="ranking">
      <h3>{title}</h3>
      {rows.length === 0 && <p class="muted">No requests.</p>}
      {rows.map(({ name, cost, requests, bytes, watchers, connections }) => (
        <div key={name}>
          {name === "" ? <span class="muted">{by === "prefixes" ? "no key" : "none"}</span> : <Key name={name} />}
          <span class="muted small">
            {plural(requests, "request")} · {size(bytes)}
            {watchers > 0 && ` · ${plural(watchers, "watcher")}`}
            {connections > 0 && ` · ${plural(connections, "connection")}`}
          </span>
          <strong>{percent(cost / (total || 1))}</strong>
          <Meter share={cost / (total || 1)} />
          {name !== "" && name.length < NAME_BYTES && toText(name) !== null && (
            <button type="button" class="button quiet" onClick={() => choose({ by, name })}>
              Limit…
            </button>
          )}
        </div>
      ))}
    </div>
  );
}

/** The console changes no limit itself. */
function LimitCommands({ by, name }: Target): JSX.Element {
  const add = ["limit", "add", `${FLAGS[by]}=${name}`];
  return (
    <div class="padded limit-commands">
      <p>
        Slow <Key name={name} /> down for an hour:
      </p>
      <Command words={[...add, "--reads-per-second=10", "--writes-per-second=10", "--for=1h"]} />
      <p>Or block it:</p>
      <Command words={[...add, "--block", "--for=1h"]} />
    </div>
  );
}

function Rankings(): JSX.Element {
  const top = useCall("top", { limit: 4 * SHOWN });
  useRefresh(top, 5000);
  const [target, choose] = useState<Target | null>(null);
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
              <Ranking title="Users" members={members} by="users" choose={choose} />
              <Ranking title="Addresses" members={members} by="addresses" choose={choose} />
              <Ranking title="Prefixes" members={members} by="prefixes" choose={choose} />
            </div>
          )}
        </Await>
      )}
      {target && <LimitCommands {...target} />}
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
