import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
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

      await tab.link("Users and roles").click();
      await tab.sees("What alice may do");
      await tab.button("Log out").click();
      await tab.sees("Log in to Quorate");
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
    const site = createServer((_, response) => response.setHeader("Content-Type", "text/html").end("<body>")).listen(
      0,
      "127.0.0.1",
    );
    await once(site, "listening");
    try {
      const other = await tab.page.context().newPage();
      await other.goto(`http://127.0.0.1:${(site.address() as AddressInfo).port}/`);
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

      await other.goto(`http://127.0.0.1:${(site.address() as AddressInfo).port}/`);
      await other.setContent(`<iframe src="${tab.base}"></iframe>`);
      assert.equal(await other.frames()[1]?.evaluate("location.protocol"), "chrome-error:");
    } finally {
      site.close().closeAllConnections();
    }
  });
}
