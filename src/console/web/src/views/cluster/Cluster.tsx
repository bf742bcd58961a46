import type { JSX } from "preact";
import type { Cluster, Member } from "../../api";
import { fromText } from "../../bytes";
import { seriesColor } from "../../colors";
import { Command } from "../../components/Command";
import { Card, Page } from "../../components/Page";
import { Meter, Stat, Table } from "../../components/parts";
import { ErrorNotice, Loading, Notice, Prose } from "../../components/states";
import { clock, count, duration, latency, percent, plural, size } from "../../format";
import { silent } from "../../request";
import { Charts } from "./Charts";
import { Clients } from "./Clients";
import { Limits } from "./Limits";
import { Maintenance } from "./Maintenance";
import { Proofs } from "./Proofs";
import { health, nameOf, outdated, pollError, samples } from "./samples";

function space(member: Member): { used: number; quota: number | null; share: number; tone: string } {
  const used = member.metrics?.gauges.quotaUsedBytes ?? member.status?.dbSize ?? 0;
  const quota = member.status?.quota ?? null;
  const share = quota ? used / quota : 0;
  return { used, quota, share, tone: share >= 0.95 ? "critical" : share >= 0.8 ? "warning" : "" };
}

function Summary({ cluster }: { cluster: Cluster }): JSX.Element {
  const { members } = cluster;
  const { tone, label } = health();
  const leader = members.find(({ id }) => id === cluster.leader);
  const gauges = (leader?.metrics ?? members.find(({ metrics }) => metrics)?.metrics)?.gauges;
  const [fullest] = members
    .filter(({ status }) => status)
    .map(space)
    .sort((a, b) => b.share - a.share);
  const up = members.filter(({ state }) => state === "up").length;
  const unknown = members.filter(({ state }) => state === "unknown").length;
  return (
    <div class="card stats">
      <Stat label="Status" value={<span class={`status ${tone}`}>{label}</span>}>
        {cluster.alarms.length > 0
          ? `Alarm: ${[...new Set(cluster.alarms.map(({ alarm }) => alarm))].join(", ")}`
          : !outdated.value && "No alarms"}
      </Stat>
      {outdated.value ? (
        <Stat label="Members up" value="Unknown">
          {leader && `${nameOf(leader)} was the leader`}
        </Stat>
      ) : (
        <Stat label="Members up" value={`${unknown > 0 ? `${up} to ${up + unknown}` : up} of ${members.length}`}>
          {leader ? `${nameOf(leader)} is the leader` : "No leader"}
          {unknown > 0 && `, ${unknown} unknown`}
        </Stat>
      )}
      <Stat label="Keys" value={gauges?.keys === undefined ? "–" : count(gauges.keys)}>
        {members.some(({ metrics }) => metrics) &&
          plural(
            members.reduce((sum, m) => sum + (m.metrics?.gauges.watchers ?? 0), 0),
            "watcher",
          )}
      </Stat>
      <Stat label="Revision" value={count(cluster.revision)}>
        {gauges &&
          ((gauges.compactRevision ?? 0) > 0
            ? `Compacted at ${count(gauges.compactRevision ?? 0)}`
            : "Never compacted")}
      </Stat>
      <Stat label="Space" value={fullest ? size(fullest.used) : "–"}>
        {fullest?.quota && `${percent(fullest.share)} of the ${size(fullest.quota)} quota`}
      </Stat>
    </div>
  );
}

function MemberRow({ member, index, cluster }: { member: Member; index: number; cluster: Cluster }): JSX.Element {
  const { status, metrics } = member;
  const { used, quota, share, tone } = space(member);
  const [stateTone, state] = { up: ["good", "Up"], down: ["critical", "Down"], unknown: ["neutral", "Unknown"] }[
    outdated.value ? "unknown" : member.state
  ];
  const started = metrics?.gauges.startTime;
  const stored = metrics?.gauges.storedBytes ?? used;
  return (
    <tr>
      <td>
        <div class="member">
          <i style={{ background: seriesColor(index) }} />
          <strong>{nameOf(member)}</strong>
          {member.id === cluster.leader && <span class="badge info">Leader</span>}
          {member.learner && <span class="badge">Learner</span>}
          {cluster.alarms
            .filter((alarm) => alarm.member === member.id)
            .map(({ alarm }) => (
              <span key={alarm} class="badge critical">
                {alarm}
              </span>
            ))}
        </div>
        <div class="detail mono">{member.id}</div>
      </td>
      <td>
        <span class={`status ${stateTone}`}>{state}</span>
        <div class="detail">
          {started !== undefined && !outdated.value && `for ${duration(Math.max(cluster.time / 1000 - started, 0))}`}
        </div>
      </td>
      <td>
        <div class="mono">
          {member.clientUrls.map((url) => (
            <div key={url}>{url}</div>
          ))}
        </div>
        <div class="detail">
          {status && !outdated.value && (
            <Prose text={member.note ?? `answers in ${latency(status.latencyMs / 1000)}`} />
          )}
        </div>
      </td>
      {status ? (
        <>
          <td>
            {metrics?.product === "quorate" ? "Quorate" : metrics?.product}
            <div class="detail">{[`API ${status.version}`, metrics?.engine].filter(Boolean).join(" · ")}</div>
          </td>
          <td class="number">
            {count(status.appliedIndex)}
            <div class="detail">term {count(status.term)}</div>
          </td>
          <td class="number">{count(status.lag)}</td>
          <td class="space">
            {size(used)} {quota && <span class="muted">of {size(quota)}</span>}
            <Meter share={share} tone={tone} />
            {stored < used && <div class="detail">compressed to {size(stored)}</div>}
          </td>
        </>
      ) : (
        <td colSpan={4} class="muted grow">
          <Prose text={member.note} />
        </td>
      )}
    </tr>
  );
}

export function ClusterView(): JSX.Element {
  const cluster = samples.value.at(-1);
  const subtitle = cluster && `${outdated.value ? "Last seen at" : "Updated"} ${clock(cluster.time)}`;
  return (
    <Page
      title="Cluster"
      subtitle={subtitle}
      stale={outdated.value}
      command={["endpoint", "status", "--cluster", "--write-out=table"]}
    >
      {pollError.value && !silent.value && <ErrorNotice error={pollError.value} />}
      {!cluster && !pollError.value && <Loading />}
      {cluster && (
        <>
          <Summary cluster={cluster} />
          {!outdated.value &&
            cluster.problems.map(({ severity, member, title, advice, commands }) => (
              <Notice key={`${member} ${title}`} tone={severity} title={title}>
                <Prose text={advice} />
                {commands.map((command) => (
                  <Command key={command.join(" ")} words={command.map(fromText)} />
                ))}
              </Notice>
            ))}
          <Proofs health={cluster.health} />
          <Card title="Members">
            <Table headings={["Name", "State", "Client URL", "Server", ">Applied index", ">Lag", "Space"]}>
              {cluster.members.map((member, index) => (
                <MemberRow key={member.id} member={member} index={index} cluster={cluster} />
              ))}
            </Table>
          </Card>
          <Clients />
          <Limits />
          <Charts samples={samples.value} members={cluster.members} />
          <Maintenance cluster={cluster} />
        </>
      )}
    </Page>
  );
}
