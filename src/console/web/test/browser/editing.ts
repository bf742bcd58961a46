import assert from "node:assert/strict";
import { fromText } from "../../src/bytes";
import type { Check } from "../kit/suite";

export function editing(check: Check): void {
  check(
    "saving alters no byte that was not edited",
    async ({ tab, cluster }) => {
      const cases = [
        ["crlf", "a\r\nb\r\n", "X\nY", "aX\r\nY\r\nb\r\n"],
        ["mixed", "a\nb\r\nc\rd \t\n\n", "X", "aX\nb\r\nc\rd \t\n\n"],
        [
          "same-line",
          fromText("\ufeffa\r\u2028\u00a0e\u0301\x1b  z"),
          "X",
          fromText("\ufeffa\r\u2028\u00a0e\u0301\x1b  zX"),
        ],
        ["json", '{"b":1.0,\n"a" :12345678901234567890}', '"c":0,', '{"b":1.0,"c":0,\n"a" :12345678901234567890}'],
        ["compact", '{"b":1.0,"b":"x  \\u0041\\" y"}', '"c": 0,', '{"c":0,"b":1.0,"b":"x  \\u0041\\" y"}'],
        ["binary", "\x00\xff\xc3", " 0d", "\x00\xff\xc3\r"],
      ] as const;
      await cluster.putAll(cases.map(([name, value]) => [`/edit/${name}`, value]));
      await tab.go("keys", { key: "/edit/crlf" });
      await tab.type("read-only");
      assert.equal(await tab.button("Save").or(tab.page.locator(".code").getByText("read-only")).count(), 0);
      await tab.button("Edit").click();
      for (const [name, , typed, expected] of cases) {
        await tab.go("keys", { key: `/edit/${name}` });
        await tab.sees(/^Editing the/);
        await tab.type(typed);
        await tab.button("Save").click();
        await tab.sees("Saved at revision");
        assert.equal(await cluster.get(`/edit/${name}`), expected);
      }
    },
    { once: true },
  );

  check("saving fails if the key has changed, and keeps the text", async ({ tab, cluster }) => {
    await cluster.put("/race", "first");
    await tab.go("keys", { key: "/race" });
    await tab.button("Edit").click();
    await tab.sees(/^Editing the/);
    await tab.type(" mine");
    await cluster.put("/race", "theirs");
    // The page has seen the new value by now, which must not renew its guard.
    await tab.sees("This key has changed since you began");
    await tab.button("Save").click();
    await tab.sees("Not saved");
    assert.equal(await cluster.get("/race"), "theirs");

    await tab.link("See what changed").click();
    await tab.sees("theirs");
    await tab.page.goBack();
    await tab.sees("first mine");
    await tab.button("Discard").click();
    await tab.sees("theirs");
    await tab.type(" too");
    await tab.page.keyboard.press("Control+s");
    await tab.sees("Saved at revision");
    assert.equal(await cluster.get("/race"), "theirs too");
  });

  check(
    "typing goes on after a new key was saved",
    async ({ tab, cluster }) => {
      await cluster.put("/typed/other", "");
      await tab.go("keys", { prefix: "/typed/" });
      await tab.button("Edit").click();
      await tab.link("New key").click();
      await tab.page.getByLabel("New key").fill("/typed/on");
      await tab.type("a");
      for (const more of ["b", "c"]) {
        await tab.page.keyboard.press("Control+s");
        await tab.sees("Saved at revision");
        await tab.page.keyboard.type(more);
      }
      await tab.button("Save").click();
      await tab.sees(/^Editing the/);
      assert.equal(await cluster.get("/typed/on"), "abc");
    },
    { once: true },
  );

  check(
    "typing goes on after a save, in the form in which it began",
    async ({ tab, cluster }) => {
      const cases = [
        ["text", "a", "b", "c", "abc"],
        ["json", '{"z":0}', '"a": 1,', '"b": 2,', '{"a":1,"b":2,"z":0}'],
        // The first save makes a text of it.
        ["binary", "\xc3", " a9", " 21", "\xc3\xa9!"],
      ] as const;
      await tab.go("keys");
      await tab.button("Edit").click();
      for (const [name, value, first, second, expected] of cases) {
        await cluster.put(`/typing/${name}`, value);
        await tab.go("keys", { key: `/typing/${name}` });
        await tab.sees(/^Editing the/);
        await tab.type(first);
        await tab.page.keyboard.press("Control+s");
        await tab.sees("Saved at revision");
        await tab.sees(/^2$/, ".facts div:has-text('Version')");
        await tab.page.keyboard.type(second);
        await tab.sees(/^Editing the/);
        await tab.page.keyboard.press("Control+s");
        await tab.sees("Saved at revision");
        assert.equal(await cluster.get(`/typing/${name}`), expected);
      }
    },
    { once: true },
  );

  check(
    "a refused delete is no failed save, and a key that is deleted during an edit says so",
    async ({ tab, cluster }) => {
      await cluster.put("/doomed", "first");
      await tab.go("keys", { key: "/doomed" });
      await tab.button("Edit").click();
      await tab.button("Delete").click();
      await cluster.put("/doomed", "second");
      await tab.button("Delete key").click();
      await tab.sees("Not deleted. The key has changed");
      await tab.sees("second");
      await tab.type(" mine");
      await tab.sees("second mine");
      assert.ok(!(await tab.has(/Not saved|has changed/)));

      await cluster.deletePrefix("/doomed");
      await tab.sees("This key has been deleted since");
      await tab.button("Save").click();
      await tab.sees("Not saved: this key has been deleted");
      await tab.sees("second mine");
      await tab.button("Discard").click();
      await tab.sees("This key does not exist");
    },
    { once: true },
  );

  check("a key is created only if it is new, and deleted only after a question", async ({ tab, cluster }) => {
    await cluster.put("/new/taken", fromText("größe"));
    await tab.go("keys", { prefix: "/new/" });
    await tab.button("Edit").click();
    await tab.link("New key").click();
    await tab.page.getByLabel("New key").fill("/new/taken");
    await tab.type("größe");
    await tab.button("Create").click();
    await tab.sees("exists already");
    await tab.page.getByLabel("New key").fill(String.raw`/new/\xfe`);
    await tab.button("Create").click();
    await tab.button("Delete").click();
    assert.deepEqual(
      [...(await cluster.read("/new/"))],
      [
        ["/new/taken", fromText("größe")],
        ["/new/\xfe", fromText("größe")],
      ],
    );
    await tab.button("Delete key").click();
    await tab.sees("This key does not exist");
    assert.deepEqual([...(await cluster.read("/new/")).keys()], ["/new/taken"]);
  });

  check(
    "a new key's text outlasts a click and a login, and a pasted space is shown",
    async ({ tab, cluster }) => {
      await cluster.put("/team/draft/other", "");
      await cluster.addUser("bob", "drafts", { "/team/draft/": "READWRITE" });
      await tab.logIn("bob");
      await tab.go("keys", { prefix: "/team/draft/" });
      await tab.button("Edit").click();
      await tab.link("New key").click();
      await tab.page.getByLabel("New key").fill("/team/draft/name ");
      await tab.type("typed");
      await tab.page.getByRole("tree").getByText("other").click();
      await tab.sees(/^Editing the/);
      // This ends the user's sessions.
      await cluster.call("auth/user/changepw", { name: "bob", password: "new" });
      await tab.sees("Log in to Quorate");
      await tab.sees("its password has changed");
      await tab.logIn("bob", "new");
      await tab.button("Continue editing").click();
      await tab.sees("typed");
      await tab.button("Create").click();
      await tab.sees("characters that cannot be seen");
      assert.equal(await cluster.get("/team/draft/name "), undefined);
      await tab.button("Create").click();
      await tab.seesInTree("name\\x20");
      assert.equal(await cluster.get("/team/draft/name "), "typed");
      assert.equal(await tab.button("Continue editing").count(), 0);
    },
    { visitor: true, once: true },
  );
}
