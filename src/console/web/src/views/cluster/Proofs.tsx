import type { JSX } from "preact";
import type { Health, Verdict } from "../../api";
import { Card } from "../../components/Page";
import { plural } from "../../format";

const LOOKS: Record<Verdict, [tone: string, label: string]> = {
  proved: ["good", "Proved"],
  unknown: ["neutral", "Unknown"],
  refuted: ["critical", "Refuted"],
};

export function Proofs({ health }: { health: Health }): JSX.Element {
  const tolerance = `${health.mayStop === 0 ? "No member" : plural(health.mayStop, "member")} may stop`;
  return (
    <Card title="Health" aside={tolerance}>
      <ul class="proofs">
        {health.proofs.map(({ claim, statement, verdict, reasons }) => (
          <li key={claim}>
            <span class={`status ${LOOKS[verdict][0]}`}>{LOOKS[verdict][1]}</span>
            <div>
              {statement}
              {reasons.length > 0 && <div class="muted small">{reasons.join("; ")}</div>}
            </div>
          </li>
        ))}
      </ul>
    </Card>
  );
}
