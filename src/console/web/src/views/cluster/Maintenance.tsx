// Backup, certificates and repairs.
import type { ComponentChildren, JSX } from "preact";
import type { Cluster } from "../../api";
import { Card } from "../../components/Page";
import { duration, plural } from "../../format";
import { nameOf } from "./samples";

function Lines({
  title,
  lines,
  otherwise,
}: {
  title: string;
  lines: [string, ComponentChildren][];
  otherwise: string;
}): JSX.Element {
  return (
    <Card title={title}>
      {lines.length === 0 ? (
        <p class="padded muted">{otherwise}</p>
      ) : (
        <dl class="lines">
          {lines.map(([name, value]) => (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ))}
        </dl>
      )}
    </Card>
  );
}

export function Maintenance({ cluster }: { cluster: Cluster }): JSX.Element {
  const now = cluster.time / 1000;
  const ago = (time: number | null): string => (time === null ? "never" : `${duration(Math.max(now - time, 0))} ago`);
  const measured = cluster.members.flatMap((member) =>
    member.metrics ? [{ name: nameOf(member), ...member.metrics }] : [],
  );
  const unknown = measured.length === 0 && "Unknown: no member's metrics can be read.";
  const absent =
    unknown || (measured.every(({ product }) => product === "etcd") && "Only Quorate members report this.");

  const backups = measured.flatMap(({ name, backup }) => (backup?.enabled ? [{ name, ...backup }] : []));
  const backup = backups.find(({ shipping }) => shipping) ?? backups[0];
  const backupLines: [string, string][] = backup
    ? [
        ["Shipped by", backup.shipping ? backup.name : "no member"],
        [
          "Oldest unshipped write",
          backup.unshippedAgeSeconds > 0 ? `${duration(Math.ceil(backup.unshippedAgeSeconds))} ago` : "none",
        ],
        ["Last snapshot", ago(backup.lastSnapshot)],
        ["Last passed check", ago(backup.lastCheck)],
        [
          "Trouble",
          backup.gaps + backup.flaws + backup.failures > 0
            ? `${plural(backup.gaps, "gap")}, ${plural(backup.flaws, "flaw")}, ${plural(backup.failures, "failure")}`
            : "none",
        ],
      ]
    : [];

  const certificateLines = measured.flatMap(({ name, certificates }): [string, JSX.Element][] => {
    const [first] = certificates.toSorted((a, b) => a.expires - b.expires);
    if (!first) return [];
    const left = first.expires - now;
    const tone = left < 7 * 86_400 ? "critical" : left < 30 * 86_400 ? "warning" : "good";
    const text = left > 0 ? `expires in ${duration(left)}` : `expired ${ago(first.expires)}`;
    const date = new Date(first.expires * 1000).toUTCString();
    return [
      [
        `${name} (${first.side})`,
        <span key={name} class={`status ${tone}`} title={date}>
          {text}
        </span>,
      ],
    ];
  });

  const repairLines = measured.flatMap(({ name, repair }): [string, string][] => {
    if (!repair) return [];
    const done = repair.repairs > 0 ? `${plural(repair.repairs, "repair")}, last ${ago(repair.last)}` : "no repairs";
    const found = repair.findings > 0 ? `${plural(repair.findings, "finding")}, ` : "";
    return [
      [
        name,
        repair.inProgress
          ? "repairing now"
          : `${found}${done}${repair.lastScrub ? `, scrubbed ${ago(repair.lastScrub)}` : ""}`,
      ],
    ];
  });

  return (
    <div class="columns">
      <Lines
        title="Backup"
        lines={backupLines}
        otherwise={absent || "Continuous backup is off. To turn it on, start each member with --backup-to."}
      />
      <Lines title="Certificates" lines={certificateLines} otherwise={unknown || "No member reports a certificate."} />
      <Lines title="Repairs" lines={repairLines} otherwise={absent || "No member reports repairs."} />
    </div>
  );
}
