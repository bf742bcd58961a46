import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import type { Tab } from "../kit/page";
import { until } from "../kit/programs";
import { foreignSite } from "../kit/servers";
import { runCopied } from "../kit/shell";
import type { Check } from "../kit/suite";

export function access(check: Check): void {
  check(
    "a visitor logs in, and sees what their roles allow",
    async ({ tab, cluster }) => {
      await cluster.putAll([
        ["/team/plan", "ours"],
        ["/shared/motd", "hello"],
        ["/private/pay", "theirs"],
      ]);
      await tab.logIn("alice", "wrong");
      await tab.page.getByRole("alert").waitFor();
      const denied: string[] = [];
      tab.page.on("request", (request) => request.url().endsWith("api/top") && denied.push(request.url()));
      await tab.logIn("alice");
      await tab.sees("Only the root role may see this");
      assert.deepEqual(denied, []);
      await tab.link("Keys").click();
      await tab.seesInTree("team/");
      await tab.sees("Only the keys that your roles allow");
      assert.deepEqual(await tab.page.locator("[role=treeitem] .key").allTextContents(), ["/", "shared/", "team/"]);
      await tab.go("keys", { key: "/private/pay" });
      await tab.sees(/denied|allow/i, ".pane .notice");

      await tab.go("keys", { key: "/shared/motd" });
      await tab.button("Edit").click();
      await tab.button("Delete").click();
      await tab.button("Delete key").click();
      await tab.sees(/denied|allow/i, ".pane .notice");
      assert.equal(await cluster.get("/shared/motd"), "hello");

      await tab.go("undo", { prefix: "/shared/", rev: await cluster.deletePrefix("/shared/motd") });
      // etcd tells only at the write that a readable key is not writable.
      await tab.sees(/nothing can be restored|Revert 1 key/);
      if (await tab.button("Revert 1 key").isVisible()) await tab.button("Revert 1 key").click();
      await tab.sees(/1 key that you may not write|Not all is restored/);
      assert.equal(await tab.page.locator(".notice.good").count(), 0);

      await tab.go("diff", { from: await cluster.put("/private/pay", "more") });
      await tab.sees("No difference in the keys that you may read");

      await tab.link("Users and roles").click();
      await tab.sees("What alice may do");
      await tab.button("Log out").click();
      await tab.sees("Log in to Quorate");
    },
    { visitor: true },
  );

  check(
    "a logout ends the sessions of all tabs, and the server refuses their tokens",
    async ({ tab }) => {
      await tab.logIn("root");
      await tab.link("Keys").click();
      const [duplicate, separate, away] = [
        await tab.another("duplicate"),
        await tab.another("new"),
        await tab.another("new"),
      ];
      await duplicate.link("Keys").waitFor();
      for (const other of [separate, away]) {
        await other.logIn("alice");
        await other.link("Keys").waitFor();
      }
      const tokenOf = ({ page }: Tab): Promise<string | null> =>
        page.evaluate(() => sessionStorage.getItem("quorate-token"));
      const tokens = await Promise.all([duplicate, separate, away].map(tokenOf));
      await away.page.goto(`${tab.base}licenses.txt`);

      await tab.button("Log out").click();
      await tab.sees("Log in to Quorate");
      assert.equal(tab.page.url(), tab.base);
      await away.page.goto(tab.base);
      for (const other of [duplicate, separate, away]) await other.sees("You have logged out");
      for (const token of tokens) {
        const asked = { data: {}, headers: { Authorization: `Bearer ${token}` } };
        await until(
          "a refusal",
          async () => (await tab.page.request.post(`${tab.base}api/cluster`, asked)).status() === 401,
        );
      }
    },
    { visitor: true, once: true },
  );

  check(
    "nothing that one user has typed or opened is shown to the next",
    async ({ tab, cluster }) => {
      await cluster.put("/team/handover/open", "stored");
      await cluster.addUser("dave", "leaving", { "/team/": "READWRITE" });
      await tab.logIn("dave");
      await tab.go("keys", { key: "/team/handover/open" });
      await tab.button("Edit").click();
      await tab.sees(/^Editing the/);
      await tab.type(" confidential");
      await tab.go("keys", { prefix: "/team/confidential/", new: true });
      await tab.page.getByLabel("New key").fill("/team/confidential/name");
      await tab.type("confidential");
      await cluster.call("auth/user/delete", { name: "dave" });
      await tab.sees("A login is needed");

      await tab.logIn("alice");
      await tab.sees("alice", ".sidebar");
      assert.equal(tab.page.url(), tab.base);
      await tab.go("keys", { key: "/team/handover/open" });
      await tab.button("Edit").click();
      await tab.sees("stored");
      assert.ok(!(await tab.has(/confidential|Continue editing/)));
    },
    { visitor: true, once: true },
  );

  check(
    "a hidden tab gets no value after its user's rights have ended",
    async ({ tab, cluster }) => {
      await cluster.addUser("erin", "watchers", { "/ending/": "READ" });
      const messages = tab.messages();
      const endRights = async (path: string, request: object): Promise<void> => {
        await tab.go("watch", { prefix: "/ending/" });
        await tab.sees(/^Live$/);
        await tab.setHidden(true);
        await cluster.call(path, request);
        await cluster.put("/ending/key", "too late");
        await tab.setHidden(false);
      };
      await tab.logIn("erin");
      await endRights("auth/user/changepw", { name: "erin", password: "new" });
      await tab.sees("A login is needed");
      await tab.logIn("erin", "new");
      await endRights("auth/user/revoke", { name: "erin", role: "watchers" });
      await tab.sees(/^Permission denied$/);
      assert.ok(!messages.join().includes(btoa("too late")));

      await tab.link("Users and roles").click();
      await tab.sees("No permissions");
      await cluster.call("auth/user/grant", { user: "erin", role: "watchers" });
      await tab.sees("/ending/");
    },
    { visitor: true },
  );

  check("markup and shell syntax in keys and values stay text", async (context) => {
    const { tab, cluster } = context;
    const name = `<img src=x onerror=alert(1)>'"$(: >ran)\`: >ran\`;&`;
    const [key, value] = [`/text/${name}`, "<script>alert(2)</script><img src=x>"];
    const from = await cluster.put(key, "old");
    await cluster.put(key, value);
    await cluster.addUser("<img src=user>", "<img src=role>", { [`${key}/`]: "READ" });
    const views = [
      ["keys", { prefix: "/text/" }, name, name],
      ["keys", { key }, value, value],
      ["keys", { prefix: "/text/", search: name }, key, name],
      ["space", { prefix: "/text/" }, key, "/text/"],
      ["history", { prefix: "/text/" }, value, name],
      ["diff", { key, from }, value, name],
      ["cluster", {}, "node-1", "ENDPOINT"],
      ["access", {}, "<img src=role>", "<img src=user>"],
      ["watch", { key, from }, value, null],
      ["revert", { key, rev: from }, value, null],
    ] as const;
    for (const [view, params, shown, printed] of views) {
      await tab.go(view, params);
      await tab.sees(shown, ".page-body");
      assert.equal(await tab.page.locator("main img, main script").count(), 0, view);
      if (!printed) continue;
      const output = await runCopied(context);
      assert.ok(output.includes(printed), `${view}: ${output}`);
    }
    assert.ok(!existsSync(cluster.file("ran")));
  });

  check("another origin can neither frame nor call it", async ({ tab }) => {
    const site = await foreignSite();
    try {
      const other = await tab.page.context().newPage();
      await other.goto(site.origin);
      const socket = `${tab.base.replace(/^http/, "ws")}api/watch`;
      const connect = (url: string): Promise<string> =>
        new Promise((resolve) => {
          for (const event of ["open", "error"]) new WebSocket(url).addEventListener(event, () => resolve(event));
        });
      assert.equal(await tab.page.evaluate(connect, socket), "open");
      assert.equal(await other.evaluate(connect, socket), "error");

      const post = (url: string): Promise<number | string> =>
        fetch(url, { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}" }).then(
          ({ status }) => status,
          () => "blocked",
        );
      assert.equal(await tab.page.evaluate(post, `${tab.base}api/session`), 200);
      assert.equal(await other.evaluate(post, `${tab.base}api/session`), "blocked");

      // A form is sent without asking the server first, so the server itself has to refuse it.
      const answer = other.waitForResponse(`${tab.base}api/put`);
      await other.setContent(
        `<form method=post enctype=text/plain action="${tab.base}api/put"><button>Send</button></form>`,
      );
      await other.getByText("Send").click();
      assert.equal((await answer).status(), 403);

      await other.goto(site.origin);
      await other.setContent(`<iframe src="${tab.base}"></iframe>`);
      assert.equal(await other.frames()[1]?.evaluate("location.protocol"), "chrome-error:");
    } finally {
      site.close();
    }
  });
}
