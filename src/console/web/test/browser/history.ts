import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import type { Check } from "../kit/suite";

export function history(check: Check): void {
  check("a key's revisions stand side by side, and the store shows its past", async ({ tab, cluster }) => {
    const rev = await cluster.put("/past/k", '{"replicas":3}');
    await cluster.put("/past/k", '{"replicas":5}');
    await cluster.put("/past/later", "");
    await tab.go("history", { key: "/past/k" });
    await tab.sees('"replicas": 3', ".cm-merge-a");
    await tab.sees('"replicas": 5', ".cm-merge-b");

    await tab.go("keys", { prefix: "/past/" });
    await tab.sees("later", ".pane");
    await tab.page.getByLabel("At revision").fill(String(rev));
    await tab.page.keyboard.press("Enter");
    await tab.sees("This is the store as it was");
    await tab.link("k").click();
    await tab.sees('"replicas": 3');
    assert.equal(await tab.button("Edit").or(tab.page.getByRole("tree").getByText("later")).count(), 0);
  });

  check("a revert reports what it has left alone", async ({ tab, cluster }) => {
    await cluster.put("/part/a", "1");
    const rev = await cluster.put("/part/b", "1");
    await cluster.putAll([
      ["/part/a", "2"],
      ["/part/b", "2"],
      ["/part/newer", "2"],
    ]);
    await tab.go("revert", { prefix: "/part/", rev });
    assert.ok(await tab.button("Revert 2 keys").isDisabled());
    await cluster.put("/part/b", "3");
    await tab.button("Edit").click();
    await tab.button("Revert 2 keys").click();
    await tab.sees("Not all is restored: reverted 1 key");
    await tab.sees("/part/b", "tbody");
    assert.deepEqual(Object.fromEntries(await cluster.read("/part/")), {
      "/part/a": "1",
      "/part/b": "3",
      "/part/newer": "2",
    });
  });

  check("a prefix of 10,000 keys, deleted by mistake, is back in four clicks", async ({ tab, cluster }) => {
    await cluster.putAll(Array.from({ length: 10_000 }, (_, i) => [`/orders/${i}`, `order ${i}`]));
    const before = await cluster.read("/orders/");
    const mistake = await cluster.deletePrefix("/orders/");
    await cluster.put("/unrelated", "written afterwards");

    await tab.link("History").click();
    await tab.page.getByRole("listitem").filter({ hasText: "10,000 keys deleted" }).getByText("Undo").click();
    await tab.button("Edit").click();
    await tab.button("Revert 10,000 keys").click();

    await tab.sees("Reverted 10,000 keys");
    assert.equal(before.size, 10_000);
    assert.deepEqual(await cluster.read("/orders/"), before);
    assert.equal(await cluster.get("/unrelated"), "written afterwards");
    assert.match(await tab.copiedCommand(), new RegExp(` quorate ctl undo ${mistake}$`));
  });

  check("a compacted revision is named as such", async ({ tab, cluster }) => {
    const rev = await cluster.put("/compacted", "gone");
    await cluster.put("/compacted", "kept");
    await cluster.call("kv/compaction", { revision: await cluster.put("/other", ""), physical: true });
    await tab.go("keys", { key: "/compacted", rev });
    await tab.sees(/compact/i, ".pane .notice");
    await tab.go("history", { key: "/compacted" });
    await tab.sees("The value before this one is compacted");
    await tab.sees("kept", ".code");
  });

  check("revisions have times, and a time leads to its revision", async ({ tab, cluster, etcd }) => {
    const rev = await cluster.put("/timed", "early");
    // Times are recorded to about a second.
    await sleep(etcd ? 0 : 2500);
    const between = new Date().toISOString();
    await sleep(etcd ? 0 : 2500);
    await cluster.put("/timed", "late");
    await tab.go("history", { key: "/timed" });
    await tab.sees(etcd ? "Time unknown" : /\d\d:\d\d:\d\d/, ".timeline");
    await tab.page.getByLabel("Up to").fill("teatime");
    await tab.button("Show").click();
    await tab.sees("neither a revision nor a time");
    assert.equal(await tab.page.locator(".timeline").isVisible(), false);
    await tab.page.getByLabel("Up to").fill(between);
    await tab.button("Show").click();
    if (etcd) return tab.sees(/no revision is known/i);
    await tab.sees(`the store was at revision ${rev}.`);
    await tab.sees(`Revision ${rev}`, ".pane-head");
    assert.equal(await tab.page.locator(".timeline li").count(), 1);
  });
}
