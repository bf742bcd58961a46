import assert from "node:assert/strict";
import { fromText } from "../../src/bytes";
import { cbor, secret, widget } from "../kit/kubernetes";
import { runCopied } from "../kit/shell";
import type { Check } from "../kit/suite";

export function browsing(check: Check): void {
  check(
    "the keyboard leads through the tree to a binary key, and its URL leads back",
    async ({ tab, cluster }) => {
      const { page } = tab;
      await cluster.putAll([
        ["/tree/a/\x00\xff", '{"id":18446744073709551615}'],
        ["/tree/b", "b"],
      ]);
      await tab.go("keys", { prefix: "/tree/" });
      await tab.seesInTree("a/");
      await page.getByRole("tree").focus();
      await page.keyboard.press("ArrowDown");
      await page.keyboard.press("ArrowRight");
      await tab.seesInTree(String.raw`\x00\xff`);
      await page.keyboard.press("ArrowDown");
      await page.keyboard.press("Enter");
      await tab.sees('"id": 18446744073709551615');
      assert.ok(page.url().endsWith("#/keys?key=/tree/a/%00%FF"), page.url());
      await page.reload();
      await tab.sees('"id": 18446744073709551615');
      await page.goBack();
      await tab.sees("1 key", ".pane");
    },
    { once: true },
  );

  check("a long folder comes in pages, and a search finds keys and values", async ({ tab, cluster }) => {
    await cluster.putAll(Array.from({ length: 260 }, (_, i) => [`/long/k${1000 + i}`, i === 7 ? "a Needle" : "hay"]));
    await tab.go("keys", { prefix: "/long/" });
    await tab.button("Show more").click();
    await tab.sees("k1259", ".pane");
    assert.equal(await tab.page.locator(".pane tbody tr").count(), 260);

    await tab.page.keyboard.press("/");
    await tab.page.keyboard.type("needle\n");
    await tab.sees("Nothing found");
    await tab.page.getByLabel("Values too").check();
    await tab.button("Show").click();
    await tab.sees("/long/k1007", ".pane");
    assert.equal(await tab.page.locator(".pane tbody tr").count(), 1);
  });

  check("a Secret is masked, read-only YAML, and its kind has a share of the space", async ({ tab, cluster }) => {
    const key = "/registry/secrets/default/db";
    await cluster.put(key, secret("db", "hunter2"));
    await tab.go("keys", { key });
    await tab.sees("password: ••••");
    await tab.button("Edit").click();
    await tab.sees("Kubernetes objects are read-only");
    assert.equal(
      await tab
        .button("Save")
        .or(tab.button("Hex"))
        .or(tab.page.getByText(/hunter2|aHVudGVy/))
        .count(),
      0,
    );
    await tab.button("Reveal secret").click();
    await tab.sees("password: aHVudGVyMg==");

    await tab.go("space", { prefix: "/registry/" });
    await tab.sees("default/", ".treemap");
    await tab.button("By Kubernetes kind").click();
    await tab.sees(/Secret/, "tbody");
  });

  check(
    "the space ranks folders as its command does, and each tile leads somewhere",
    async (context) => {
      const { tab, cluster } = context;
      const keys = (count: number, name: (n: number) => string): [string, string][] =>
        Array.from({ length: count }, (_, n) => [`/rank/${name(n)}`, "v".repeat(100)]);
      await cluster.putAll([
        ...keys(1200, (n) => `sessions/${n}/data`),
        ...keys(500, (n) => (n ? `cache/item-${n}` : "cache/meta/version")),
        ...keys(200, (n) => `images/thumb/${n}`),
      ]);
      await tab.go("space", { prefix: "/rank/" });
      await tab.sees("Largest first");
      const ranked = (text: string): string[] => text.match(/\/rank\/[a-z]+\/(?=\s)/g) ?? [];
      const wanted = ["/rank/sessions/", "/rank/cache/", "/rank/images/"];
      assert.deepEqual(ranked(await runCopied(context)), wanted);
      assert.deepEqual(ranked(await tab.page.locator("tbody").innerText()), wanted);
      await tab.sees("sessions/", ".treemap");
      assert.equal(await tab.page.locator(".treemap a:not([href])").count(), 0);
    },
    { once: true },
  );

  check(
    "a long key leaves room for its value, and follows its changes",
    async ({ tab, cluster }) => {
      for (const key of [`/long/${"k".repeat(5000)}`, `/long/${"k".repeat(60_000)}`]) {
        await cluster.put(key, "first value");
        await tab.go("keys", { key });
        await tab.sees("first value");
        const { y = Number.NaN } = (await tab.page.getByText("first value").boundingBox()) ?? {};
        assert.ok(y < 500, `the value is at ${y}`);
        await cluster.put(key, "second value");
        await tab.sees("second value");
        await tab.link("Watch").last().click();
        await tab.sees(key.length > 32_768 ? "cannot watch a key of more than" : /^Live$/);
        await cluster.deletePrefix("/long/");
      }
    },
    { once: true },
  );

  check("a watch shows changes, and a lease its keys", async ({ tab, cluster }) => {
    await tab.go("watch", { prefix: "/live/" });
    await tab.sees(/^Live$/);
    // Beyond 2^53.
    await cluster.call("lease/grant", { ID: String(0x7123456789abcdefn), TTL: 3600 });
    await cluster.put("/live/lock", "held by me", String(0x7123456789abcdefn));
    await tab.sees("held by me");
    await tab.link("Leases").click();
    await tab.link("7123456789abcdef").click();
    await tab.link("/live/lock").click();
    await tab.sees("held by me");
    await cluster.call("lease/revoke", { ID: String(0x7123456789abcdefn) });
    await tab.sees("This key does not exist");
  });

  check(
    "no view is wider than a phone",
    async ({ tab, cluster }) => {
      const key = `/narrow/${fromText("ü").repeat(80)}`;
      const rev = await cluster.put(key, "x".repeat(500));
      await cluster.put(key, "y".repeat(500));
      const views = [
        ["cluster", {}, "node-1"],
        ["keys", { key }, "yyyy"],
        ["history", { key }, "xxxx"],
        ["revert", { key, rev }, "xxxx"],
        ["undo", { rev }, "Changed since"],
        ["space", { prefix: "/narrow/" }, "Largest first"],
        ["access", {}, "alice"],
      ] as const;
      for (const [view, params, text] of views) {
        await tab.go(view, params);
        await tab.sees(text);
        const overflow = await tab.page.evaluate(() =>
          [...document.querySelectorAll("html, .page-body")].map((box) => box.scrollWidth - box.clientWidth),
        );
        assert.deepEqual(overflow, [0, 0], view);
      }
      const background = (): Promise<string> =>
        tab.page.evaluate(() => getComputedStyle(document.body).backgroundColor);
      const dark = await background();
      await tab.button("Light theme").click();
      assert.notEqual(await background(), dark);
    },
    { viewport: { width: 360, height: 740 }, colorScheme: "dark", once: true },
  );

  check(
    "a folder is read again on a click",
    async ({ tab, cluster }) => {
      await cluster.putAll([
        ["/fresh/one/gone", ""],
        ["/fresh/two/other", ""],
      ]);
      await tab.go("keys", { prefix: "/fresh/one/" });
      await tab.sees("gone", ".pane");
      await cluster.put("/fresh/one/added", "");
      await cluster.deletePrefix("/fresh/one/gone");
      await tab.page.getByRole("tree").getByText("two/").click();
      await tab.sees("other", ".pane");
      await tab.page.getByRole("tree").getByText("one/").click();
      await tab.sees("added", ".pane");
      assert.equal(await tab.page.getByText("gone").count(), 0);
    },
    { once: true },
  );

  check("another separator makes the folders of the tree, the space and the command", async (context) => {
    const { tab, cluster } = context;
    await cluster.putAll([
      ["session:user:1", ""],
      ["session:user:2", ""],
    ]);
    const separate = async (by: string): Promise<void> => {
      await tab.page.getByLabel("Separator").fill(by);
      await tab.page.keyboard.press("Enter");
    };
    await tab.go("keys", { prefix: "session:" });
    await separate(":");
    await tab.seesInTree(/^user:$/);
    await tab.sees("2 keys", ".pane");
    assert.doesNotMatch(await runCopied(context), /user:1/);
    await tab.go("space", { prefix: "session:" });
    await tab.sees(/^session:user:$/, "tbody");
    await separate("/");
    await tab.sees("session:user:1", "tbody");
  });

  check(
    "a right-to-left word stays before the segments that follow it",
    async ({ tab, cluster }) => {
      const key = fromText("/odd/שלום/1/2");
      await tab.go("watch", { key, from: await cluster.put(key, "") });
      for (const place of ["tbody .key", "footer code"]) {
        const [word = 0, digit = 0] = await tab.page.locator(place).evaluate((element) =>
          ["ש", "/2"].map((text) => {
            const nodes = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
            while (nodes.nextNode() && !nodes.currentNode.textContent?.includes(text));
            const [range, at] = [new Range(), nodes.currentNode.textContent?.indexOf(text) ?? 0];
            range.setStart(nodes.currentNode, at);
            range.setEnd(nodes.currentNode, at + 1);
            return range.getBoundingClientRect().x;
          }),
        );
        assert.ok(word < digit, place);
      }
    },
    { once: true },
  );

  check(
    "an object in CBOR is read-only YAML, with managedFields folded",
    async ({ tab, cluster }) => {
      const key = "/registry/example.com/widgets/w";
      for (const color of ["red", "blue"]) await cluster.put(key, cbor(widget(color)));
      for (const [view, unfold] of [
        ["history", tab.button("Unfold metadata")],
        ["keys", tab.page.locator(".cm-foldPlaceholder")],
      ] as const) {
        await tab.go(view, { key });
        await unfold.waitFor();
        await tab.sees("color: blue");
        assert.equal(await tab.page.getByText("painter").count(), 0);
        await unfold.click();
        await tab.sees("painter-blue");
      }
      await tab.button("Edit").click();
      await tab.sees("Kubernetes objects are read-only");
    },
    { once: true },
  );

  check(
    "a WebSocket that does not open is explained",
    async ({ tab }) => {
      // As behind a proxy without WebSocket, the handshake gets an ordinary response.
      await tab.page.evaluate(
        "void (WebSocket = class extends WebSocket { constructor(url) { super(url + '-not') } })",
      );
      await tab.go("watch");
      await tab.sees("passes on the headers Upgrade and Connection");
      await tab.page.evaluate("void (WebSocket = Object.getPrototypeOf(WebSocket))");
      await tab.sees(/^Live$/);
    },
    { once: true },
  );
}
