import assert from "node:assert/strict";
import type { Check } from "../kit/suite";

export function cluster(check: Check): void {
  check("the cluster shows its members, live charts and the costliest clients", async ({ tab, etcd }) => {
    await tab.sees("3 of 3");
    await tab.sees("is the leader");
    assert.equal(await tab.page.locator("tbody").getByText("Leader").count(), 1);
    await tab.sees(/node-1\d/, ".chart:has-text('Writes') .legend");
    await tab.sees(/expires in 300 days/);
    if (etcd) await tab.sees("Only Quorate members report this", ".card:has-text('Costliest clients')");
    else await tab.sees("root", ".ranking");
  });

  check("an alarm and a lost member are problems with advice", async ({ tab, cluster }) => {
    const { header } = await cluster.call<{ header: { member_id: string } }>("maintenance/status", {});
    await cluster.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
    await tab.sees("Alarm: NOSPACE");
    await tab.sees(/compact|defrag/i, ".notice");
    await cluster.members[2]?.kill();
    await tab.sees("2 of 3");
    await tab.sees("node-3", ".notice");
    await tab.sees("Down", "tr:has-text('node-3')");
  });

  check("a console that has ended is an error, not stale data", async ({ tab, cluster }) => {
    await tab.sees("node-1");
    await cluster.stop();
    await tab.sees("The console is not responding");
    await tab.sees("No answer", ".sidebar");
  });
}
