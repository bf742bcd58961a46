import type { JSX } from "preact";
import type { Health, Verdict } from "../../api";
import { Card } from "../../components/Page";
import { Prose } from "../../components/states";
import { plural } from "../../format";
import { outdated } from "./samples";

const LOOKS: Record<Verdict, [tone: string, label: string]> = {
  proved: ["good", "Proved"],
  unknown: ["neutral", "Unknown"],
  refuted: ["critical", "Refuted"],
};

export function Proofs({ health }: { health: Health }): JSX.Element {
  const tolerance = `${health.mayStop === 0 ? "No member" : plural(health.mayStop, "member")} may stop`;
  const proofs = health.proofs.map((proof) =>
    outdated.value ? { ...proof, verdict: "unknown" as const, reasons: [] } : proof,
  );
  return (
    <Card title="Health" aside={outdated.value ? "Stop no member before this is known" : tolerance}>
      <ul class="proofs">
        {proofs.map(({ claim, statement, verdict, reasons }) => (
          <li key={claim}>
            <span class={`status ${LOOKS[verdict][0]}`}>{LOOKS[verdict][1]}</span>
            <div>
              {statement}
              {reasons.length > 0 && (
                <div class="muted small">
                  <Prose text={reasons.join("; ")} />
                </div>
              )}
            </div>
          </li>
        ))}
      </ul>
    </Card>
  );
}
