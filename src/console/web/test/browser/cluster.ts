import assert from "node:assert/strict";
import { Tab } from "../kit/page";
import { TIMEOUT_MS, until } from "../kit/programs";
import { runCopied } from "../kit/shell";
import { type Check, withCluster } from "../kit/suite";

export function cluster(check: Check): void {
  check("the cluster shows its members, live charts and the costliest clients", async ({ tab, etcd }) => {
    await tab.sees("3 of 3");
    await tab.sees("is the leader");
    await tab.sees("1 member may stop");
    await tab.sees("Proved", ".proofs li:has-text('connected in both directions')");
    assert.equal(await tab.page.locator("tbody").getByText("Leader").count(), 1);
    await tab.sees(/node-1\d/, ".chart:has-text('Writes') .legend");
    await tab.sees(/expires in 300 days/);
    if (etcd) await tab.sees("Only Quorate members report this", ".card:has-text('Costliest clients')");
    else await tab.sees("root", ".ranking");
    for (const title of etcd ? ["Costliest clients"] : ["Costliest clients", "Limits"])
      await tab.page.locator(`.card:has-text('${title}') ~ * .chart`).first().waitFor();
  });

  check("a costly client has a command that limits it, and the rule is shown", async (context) => {
    const { tab, etcd } = context;
    if (etcd) return;
    await tab.sees("No limit is in force");
    await tab.page.locator(".ranking:has-text('Users') > div:has-text('root') button").click();
    await tab.sees("--client=root --block --for=1h", ".limit-commands");
    // The rule only warns, because the other checks are root too.
    const added = await runCopied(context, "--mode=warn --name=tried", ".limit-commands");
    assert.match(added, /limit tried is in force/);
    await tab.sees("writes-per-second", ".card:has-text('Applies to') tr:has-text('tried')");
  });

  check("an alarm and a lost member are problems with advice", async ({ tab, cluster }) => {
    await cluster.put("/outage/k", "still here");
    const { header } = await cluster.call<{ header: { member_id: string } }>("maintenance/status", {});
    await cluster.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
    await tab.sees("Alarm: NOSPACE");
    await tab.sees(/compact|defrag/i, ".notice");
    await tab.sees("Refuted", ".proofs li:has-text('No alarm')");
    await cluster.members[2]?.kill();
    await tab.sees("2 of 3");
    await tab.sees("No member may stop");
    await tab.sees("node-3", ".notice");
    await tab.sees("Down", "tr:has-text('node-3')");
  });

  check(
    "without a quorum, keys come from a member's copy, and the login says why it fails",
    async ({ tab, cluster, etcd }) => {
      await until("a leader", () => cluster.get("/outage/k").catch(() => null));
      await tab.logIn("root");
      await tab.sees("is the leader");
      await cluster.members[1]?.kill();
      await tab.sees("The cluster has no quorum");
      await tab.go("keys", { key: "/outage/k" });
      await tab.button("Read the member's own copy").click();
      await tab.sees("still here");
      await tab.seesInTree("outage/");

      const stranger = await tab.page.context().newPage();
      await stranger.goto(tab.base);
      // etcd tells its status to a certificate without a name, so its visitor gets the overview.
      const cause = etcd ? "The cluster has no quorum, or no leader" : "A login needs a quorum";
      await stranger.getByText(cause).first().waitFor({ timeout: TIMEOUT_MS });
      await stranger.close();

      // A console that has ended is an error, not stale data.
      await tab.go("cluster");
      await cluster.stop();
      await tab.sees(/(The console|node-1, which serves this page,) does not answer/);
      await tab.sees("No answer", ".sidebar");
    },
    { visitor: true },
  );
}

export const privateCa = (): Promise<void> =>
  withCluster({ size: 2, unknownCa: true }, async (cluster, browser) => {
    const tab = await Tab.open(browser, `${cluster.urls[0]}/console/`);
    await tab.sees("Partly checked");
    await tab.sees("Unknown", ".proofs li:has-text('answers as itself')");
    await tab.sees("Set SSL_CERT_FILE", "tr:has-text('node-2')");
    await tab.sees(/^quorate console --cacert FILE$/, "tr:has-text('node-2')");
    assert.ok(!(await tab.has("`")));
  });

export const split = (): Promise<void> =>
  withCluster({ size: 3 }, async (cluster, browser) => {
    await cluster.restoreAlone(2);
    const tab = await Tab.open(browser, await cluster.console());
    await tab.sees("split into separate clusters: [node-1, node-2] and [node-3]");
    await tab.sees("Critical", ".sidebar");
    await tab.sees("No member may stop");
  });
