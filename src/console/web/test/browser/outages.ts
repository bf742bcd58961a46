// What the page shows while its member hangs, is gone, or loses a connection.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Tab } from "../kit/page";
import { until } from "../kit/programs";
import { type Cut, reverseProxy } from "../kit/servers";
import { withCluster } from "../kit/suite";

export function outages(): void {
  test("nothing looks healthy or live while the page's own member hangs or is gone", () =>
    withCluster({ size: 3 }, async (cluster, browser) => {
      const tab = await Tab.open(browser, `${cluster.urls[0]}/console/`);
      const watch = await tab.another("new");
      await watch.go("watch");
      await watch.sees(/^Live$/);
      const looksStale = async (): Promise<void> => {
        await tab.sees("node-1, which serves this page, does not answer");
        await tab.sees("No answer", ".stats");
        assert.deepEqual(
          await tab.page
            .locator(".outage a")
            .allTextContents()
            .then((urls) => urls.sort()),
          cluster.urls.slice(1).sort(),
        );
        assert.equal(await tab.page.locator(".proofs .good, tbody .status.good").count(), 0);
        assert.ok(!(await tab.has(/Healthy|3 of 3|may stop|new address/)));
        assert.equal(await tab.page.locator(".stale > .stats").count(), 1);
        await watch.sees("No answer", ".card-head");
      };
      await tab.sees("1 member may stop");
      cluster.members[0]?.signal("SIGSTOP");
      await looksStale();

      cluster.members[0]?.signal("SIGCONT");
      await tab.sees("3 of 3");
      await watch.sees(/^Live$/);
      await tab.setHidden(true);
      await tab.sees("Checking", ".stats");
      await tab.setHidden(false);
      await tab.sees("3 of 3");

      await cluster.members[0]?.kill();
      await looksStale();
    }));

  test("without a quorum, a watch is not live, an open key is out of date, and a save says why it fails", () =>
    withCluster({ size: 2 }, async (cluster, browser) => {
      await cluster.put("/k", "old");
      const tab = await Tab.open(browser, `${cluster.urls[0]}/console/`);
      const watch = await tab.another("new");
      await watch.go("watch");
      await watch.sees(/^Live$/);
      await tab.go("keys", { key: "/k" });
      await tab.button("Edit").click();
      await tab.sees(/^Editing the/);
      await tab.type(" new");
      await cluster.members[1]?.kill();
      await tab.button("Read the member's own copy").waitFor();
      await tab.button("Save").click();
      await tab.sees("Not saved. The cluster has no leader");
      await watch.sees("No answer", ".card-head");
      await tab.sees("This may be out of date");
      await tab.sees("old new");
    }));

  test("an open key and a watch come through a compaction and a restart", () =>
    withCluster({}, async (cluster, browser) => {
      await cluster.put("/quiet/key", "first");
      const tab = await Tab.open(browser, `${cluster.urls[0]}/console/`);
      const watch = await tab.another("new");
      const messages = watch.messages();
      await tab.go("keys", { key: "/quiet/key" });
      await tab.sees("first");
      await watch.go("watch", { prefix: "/quiet/" });
      await watch.sees(/^Live$/);
      const writeOthers = async (): Promise<number> => {
        await cluster.put("/other", "");
        return cluster.put("/other", "");
      };
      const comeThrough = async (revision: number, value: string): Promise<void> => {
        await cluster.call("kv/compaction", { revision, physical: true });
        await cluster.restart(0);
        await cluster.put("/quiet/key", value);
        await tab.sees(value);
        await watch.sees(value);
      };
      // A hidden tab does not learn that it has missed nothing.
      await tab.setHidden(true);
      const revision = await writeOthers();
      await until("the watch's progress", () => messages.some((it) => it.includes(`"revision":${revision}}`)));
      await comeThrough(revision, "second");
      assert.ok(!(await watch.has("may be missing")));

      await watch.setHidden(true);
      await watch.go("watch", { key: "/quiet/key" });
      await watch.sees(/^Live$/);
      await comeThrough(await writeOthers(), "third");
      await watch.sees("may be missing");
    }));

  test("a write whose answer is lost is found, or is called uncertain", () =>
    withCluster({}, async (cluster, browser) => {
      let cut: Cut = () => null;
      const proxy = await reverseProxy(cluster, (path) => cut(path));
      try {
        await cluster.put("/k", "v");
        const tab = await Tab.open(browser, `${proxy.origin}/console/`);
        await tab.go("keys", { key: "/k" });
        await tab.button("Edit").click();
        await tab.sees(/^Editing the/);
        const save = async (text: string, how: Cut): Promise<void> => {
          await tab.type(text);
          await tab.sees(/^Editing the/);
          cut = how;
          await tab.button("Save").click();
        };

        // The browser repeats the request by itself, and that fails the guard.
        let cuts = 1;
        await save("1", (path) => (path.endsWith("/put") && cuts-- > 0 ? "after" : null));
        await tab.sees("Saved at revision");
        assert.equal(await cluster.get("/k"), "v1");

        await save("2", (path) => (/\/(put|get)$/.test(path) ? "after" : null));
        await tab.sees("The key may or may not have been saved");
        assert.equal(await cluster.get("/k"), "v12");
        cut = () => null;
        await tab.sees("Saved at revision");

        await save("3", (path) => (path.endsWith("/put") ? "before" : null));
        await tab.sees("The key may or may not have been saved");
        cut = () => null;
        await tab.button("Save").click();
        await tab.sees("Saved at revision");
        assert.equal(await cluster.get("/k"), "v123");

        cut = (path) => (/\/(put|delete)$/.test(path) ? "after" : null);
        await tab.button("Delete").click();
        await tab.button("Delete key").click();
        await tab.sees("This key does not exist");
        await tab.go("keys", { prefix: "/", new: true });
        await tab.page.getByLabel("New key").fill("/new");
        await tab.button("Create").click();
        await tab.sees(/^Editing the/);
        assert.deepEqual([...(await cluster.read("/"))], [["/new", ""]]);
        assert.deepEqual(tab.faults, []);
      } finally {
        proxy.close();
      }
    }));
}
