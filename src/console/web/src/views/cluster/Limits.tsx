import type { JSX } from "preact";
import type { LimitRule, LimitUse } from "../../api";
import { fromText } from "../../bytes";
import { Command } from "../../components/Command";
import { Card } from "../../components/Page";
import { Key, Meter, Table } from "../../components/parts";
import { Await, Prose } from "../../components/states";
import { count, duration, percent, rate, size } from "../../format";
import { useCall, useRefresh } from "../../hooks";
import { useSession } from "../../session";
import { leaderless } from "./samples";

const NEARLY_FULL = 0.85;

function amount(limit: string, value: number): string {
  if (limit.includes("bytes")) return size(Math.round(value));
  return limit.endsWith("per-second") ? rate(value) : count(value);
}

function Use({ use, isEach }: { use: LimitUse; isEach: boolean }): JSX.Element {
  const { limit, max, names, counting, namesFull } = use;
  const [fullest] = names;
  const used = fullest?.used ?? 0;
  const share = max > 0 ? used / max : Math.sign(used);
  return (
    <div>
      {counting && "at least "}
      {amount(limit, used)} <span class="muted">of {amount(limit, max)}</span>
      <Meter share={share} tone={share >= 1 ? "critical" : share >= NEARLY_FULL ? "warning" : ""} />
      <div class="detail">
        {limit}, {percent(share)}
        {isEach && fullest && `: ${fullest.name || "none"}`}
        {namesFull && ", takes no further name"}
      </div>
    </div>
  );
}

function RuleRow({ rule, members }: { rule: LimitRule; members: number }): JSX.Element {
  const { settings, remainingMs, limits } = rule;
  const targets = ["prefix", "user", "address", "each"].filter((key) => key in settings);
  const outcomes = (["refused", "delayed", "warned"] as const).filter((outcome) => rule[outcome] > 0);
  return (
    <tr>
      <td>
        <strong>{rule.name}</strong>{" "}
        {settings.mode?.trim().toLowerCase() === "warn" && <span class="badge">Warns</span>}
        <div class="detail">
          {remainingMs === null ? "from the file" : `for ${duration(remainingMs / 1000)}`}
          {rule.members.length < members && `, only on ${rule.members.join(", ")}`}
        </div>
      </td>
      <td>
        {targets.length === 0 && <span class="muted">all requests</span>}
        {targets.map((key) => (
          <div key={key}>
            <span class="muted">{key}</span> <Key name={fromText(settings[key] ?? "")} />
          </div>
        ))}
      </td>
      <td class="space">
        {limits.length === 0 && <span class="badge critical">Block</span>}
        {limits.map((use) => (
          <Use key={use.limit} use={use} isEach={"each" in settings} />
        ))}
      </td>
      <td class="number">
        {outcomes.map((outcome) => (
          <div key={outcome}>
            {count(rule[outcome])} {outcome}
          </div>
        ))}
      </td>
    </tr>
  );
}

function Rules(): JSX.Element | null {
  const limits = useCall("limits", {});
  useRefresh(limits, 5000);
  // The card of the costliest clients says why.
  if (limits.error?.code === "unsupported" || limits.error?.code === "denied") return null;
  return (
    <Card title="Limits" aside={limits.data && "The fullest directory, user or address on any member"}>
      <Await loaded={limits}>
        {({ rules, notes }) => {
          const members = new Set(rules.flatMap((rule) => rule.members)).size;
          return (
            <>
              {rules.length === 0 ? (
                <p class="padded muted">No limit is in force.</p>
              ) : (
                <Table headings={["Rule", "Applies to", "Use", ">Requests"]}>
                  {rules.map((rule) => (
                    <RuleRow key={`${rule.name} ${rule.members}`} rule={rule} members={members} />
                  ))}
                </Table>
              )}
              <div class="padded">
                {notes.map((note) => (
                  <p key={note} class="muted">
                    <Prose text={note} />
                  </p>
                ))}
                <Command words={["limit", "list"]} />
              </div>
            </>
          );
        }}
      </Await>
    </Card>
  );
}

export function Limits(): JSX.Element | null {
  // Each member would audit the call of another user as denied.
  return useSession().root || leaderless.value ? <Rules /> : null;
}
