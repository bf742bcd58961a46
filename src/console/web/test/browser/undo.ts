import assert from "node:assert/strict";
import type { Locator } from "playwright-core";
import type { Cluster } from "../kit/cluster";
import { cbor, stored, widget } from "../kit/kubernetes";
import type { Tab } from "../kit/page";
import { runCopied } from "../kit/shell";
import type { Check } from "../kit/suite";

const box = (tab: Tab, name: string): Locator => tab.page.getByRole("checkbox", { name, exact: true });
const greenTicks = (tab: Tab): Promise<number> => tab.page.locator("main .lucide-circle-check").count();
const grant = async (cluster: Cluster): Promise<string> =>
  (await cluster.call<{ ID: string }>("lease/grant", { TTL: 3600 })).ID;

async function compact(cluster: Cluster): Promise<void> {
  await cluster.call("kv/compaction", { revision: await cluster.put("/other", ""), physical: true });
}

async function holds(cluster: Cluster, prefix: string, wanted: Record<string, string>): Promise<void> {
  const found = [...(await cluster.read(prefix))].map(([key, value]) => [key.slice(prefix.length), value]);
  assert.deepEqual(Object.fromEntries(found), wanted);
}

export function undo(check: Check): void {
  check("Undo writes only the ticked keys of its revision", async ({ tab, cluster }) => {
    await cluster.putAll(["a", "b", "c", "d"].map((name) => [`/undo/${name}`, "old"]));
    const mistake = await cluster.deletePrefix("/undo/");
    await cluster.putAll(["c", "d", "e"].map((name) => [`/undo/${name}`, "later"]));
    await tab.go("history", { prefix: "/undo/" });
    await tab.link(`Undo revision ${mistake}`).click();
    await tab.sees("2 keys changed again later");
    assert.deepEqual(await tab.page.locator(".changes .key").allTextContents(), [
      "/undo/c",
      "/undo/d",
      "/undo/a",
      "/undo/b",
    ]);
    await box(tab, "/undo/b").uncheck();
    await box(tab, "/undo/c").check();
    await tab.button("Edit").click();
    await tab.button("Revert 2 keys").click();
    await tab.sees("Not all is restored: reverted 2 keys");
    assert.equal(await greenTicks(tab), 0);
    await holds(cluster, "/undo/", { a: "old", c: "old", d: "later", e: "later" });

    await compact(cluster);
    await tab.button("Show the rest").click();
    await box(tab, "/undo/d").check();
    await tab.button("Revert 1 key").click();
    await tab.sees(/^Reverted 1 key/);
    assert.equal(await greenTicks(tab), 1);
    await holds(cluster, "/undo/", { a: "old", c: "old", d: "old", e: "later" });
  });

  check(
    "the copied command undoes the range and the keys that the page shows",
    async (context) => {
      const { tab, cluster } = context;
      await cluster.put("/range/a", "old");
      const rev = await cluster.put("/range/a", "wrong");
      await cluster.put("/range/b ", "wanted");
      const last = await cluster.put("/range/c", "wrong");
      await cluster.put("/range/a", "later");
      await tab.go("undo", { prefix: "/range/", rev });
      await tab.page.getByLabel("Through").fill(String(last));
      await tab.button("Plan").click();
      await box(tab, "/range/b\\x20").uncheck();
      await box(tab, "/range/a").check();
      await runCopied(context, "--yes");
      await holds(cluster, "/range/", { a: "old", "b ": "wanted" });
    },
    { once: true },
  );

  check("a plan outlasts a compaction, and a new plan that fails", async ({ tab, cluster }) => {
    await cluster.put("/kept/a", "precious");
    const rev = await cluster.put("/kept/b", "old");
    await cluster.deletePrefix("/kept/");
    await cluster.put("/kept/b", "later");
    await tab.go("revert", { prefix: "/kept/", rev, "delete-newer": true });
    await tab.button("Revert 2 keys").waitFor();
    await box(tab, "Only missing keys").check();
    await tab.button("Revert 1 key").waitFor();
    await compact(cluster);
    await box(tab, "With leases").check();
    await tab.sees("This is still the plan from before");
    await tab.page.getByRole("button", { name: "/kept/a" }).click();
    await tab.sees("precious");
    await tab.button("Edit").click();
    await tab.button("Revert 1 key").click();
    await tab.sees(/^Reverted 1 key/);
    await holds(cluster, "/kept/", { a: "precious", b: "later" });
  });

  check("keys with a lease get no green tick, and come back only on request", async ({ tab, cluster }) => {
    const ended = await grant(cluster);
    await cluster.put("/leased/ended", "x", ended);
    await cluster.put("/leased/lock", "me", await grant(cluster));
    const rev = await cluster.deletePrefix("/leased/");
    await cluster.call("lease/revoke", { ID: ended });
    await tab.go("undo", { rev });
    await tab.sees("nothing can be restored");
    assert.equal(await greenTicks(tab), 0);
    await box(tab, "With leases").check();
    await tab.sees("can revive a lock");
    await tab.sees("1 key whose lease has ended");
    await tab.button("Edit").click();
    await tab.button("Revert 1 key").click();
    await tab.sees("Not all is restored");
    await holds(cluster, "/leased/", { lock: "me" });
    await tab.go("undo", { rev: rev + 1, "with-leases": true });
    await tab.sees("can take a lock from its holder");
  });

  check("a Kubernetes object comes back without its mark, and goes only after a warning", async ({ tab, cluster }) => {
    const [key, value] = ["/registry/example.com/widgets/undone", cbor(widget("blue"))];
    const created = await cluster.put(key, value);
    await cluster.put(key, cbor(widget("blue", { deletionTimestamp: "2026-01-01T00:00:00Z" })));
    const rev = await cluster.deletePrefix(key);
    await tab.go("undo", { rev });
    await tab.sees("Kubernetes will delete 1 object again");
    await tab.sees(`last unmarked at revision ${created}`);
    await compact(cluster);
    await tab.button("Use the last revision without it").click();
    await tab.sees("come from their last revision");
    await tab.button("Edit").click();
    await tab.button("Revert 1 key").click();
    await tab.sees(/^Reverted 1 key/);
    assert.equal(await cluster.get(key), value);

    await tab.go("undo", { rev: rev + 2 });
    await tab.sees("This deletes 1 Kubernetes object");
    assert.ok(await tab.button("Revert 1 key").isDisabled());
    await box(tab, "Delete anyway").check();
    await tab.button("Revert 1 key").click();
    await tab.sees(/^Reverted 1 key/);
    assert.equal(await cluster.get(key), undefined);
  });

  check(
    "a plan says that a namespace comes back empty, and a revert asks before it deletes one",
    async ({ tab, cluster }) => {
      const key = "/registry/namespaces/team";
      const created = await cluster.put(key, stored("v1", "Namespace", { 1: { 1: "team" }, 3: { 1: "Active" } }));
      await tab.go("revert", { key, rev: created - 1, "delete-newer": true });
      await tab.sees("This deletes 1 Kubernetes object");
      await tab.go("undo", { rev: await cluster.deletePrefix(key) });
      await tab.sees("This brings back 1 Kubernetes namespace empty");
      await tab.sees("phase: Active");
    },
    { once: true },
  );

  check(
    "a key beyond the first thousand can be unticked, and stays so in a new plan",
    async ({ tab, cluster }) => {
      await cluster.putAll(Array.from({ length: 1001 }, (_, i) => [`/many/${1000 + i}`, ""]));
      await tab.go("undo", { rev: await cluster.deletePrefix("/many/") });
      for (let page = 0; page < 5; page++) await tab.page.locator(".card-foot [aria-busy=false]").click();
      await tab.page.locator("input[aria-label='/many/2000']").uncheck();
      await tab.page.locator("[name=with-leases]").check();
      await tab.sees("--with-leases", "footer");
      await tab.button("Edit").click();
      await tab.button("Revert 1,000 keys").click();
      await tab.sees(/^Reverted 1,000 keys/);
      assert.equal(await cluster.get("/many/2000"), undefined);
    },
    { once: true },
  );

  check(
    "a plan and its ticks outlast a new login, and an encrypted object gets no green tick",
    async ({ tab, cluster }) => {
      const value = "k8s:enc:aescbc:v1:key:x";
      await cluster.addUser("carol", "relogin", { "/relogin/": "READWRITE" });
      await cluster.putAll(["a", "b"].map((name) => [`/relogin/${name}`, value]));
      await tab.logIn("carol");
      await tab.go("undo", { prefix: "/relogin/", rev: await cluster.deletePrefix("/relogin/") });
      await box(tab, "/relogin/b").uncheck();
      await compact(cluster);
      // This ends the user's sessions.
      await cluster.call("auth/user/changepw", { name: "carol", password: "new" });
      await tab.sees("Log in to Quorate");
      await tab.logIn("carol", "new");
      await tab.button("Edit").click();
      await tab.button("Revert 1 key").click();
      await tab.sees("Not all is checked");
      assert.equal(await greenTicks(tab), 0);
      await holds(cluster, "/relogin/", { a: value });

      const dropped = tab.page.waitForResponse(`${tab.base}api/plan/drop`);
      await tab.link("Keys").click();
      assert.ok((await dropped).ok());
    },
    { visitor: true, once: true },
  );
}
