import assert from "node:assert/strict";
import { fromText } from "../../src/bytes";
import { secret } from "../kit/kubernetes";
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
      await tab.sees("a/", "[role=tree]");
      await page.getByRole("tree").focus();
      await page.keyboard.press("ArrowDown");
      await page.keyboard.press("ArrowRight");
      await tab.sees(String.raw`\x00\xff`, "[role=tree]");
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
}
