import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setImmediate as settled } from "node:timers/promises";
import { post, silent } from "../../src/request";

/** Lets no request be answered, except for the files if `servesFiles`. Returns a function that lets seconds pass. */
function hang(context: TestContext, servesFiles: boolean): (seconds: number) => Promise<void> {
  silent.value = false;
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  context.mock.method(globalThis, "fetch", (url: string, { signal }: RequestInit) =>
    servesFiles && !url.startsWith("api/")
      ? Promise.resolve(new Response())
      : new Promise((_, reject) => signal?.addEventListener("abort", reject)),
  );
  return async (seconds) => {
    for (let passed = 0; passed < seconds; passed++) {
      context.mock.timers.tick(1000);
      await settled();
    }
  };
}

test("a slow request ends at its deadline, and is no silence", async (context) => {
  const pass = hang(context, true);
  const ended: string[] = [];
  for (const route of ["get", "put", "du", "plan/apply"] as const)
    void post(route, {}, null).then(() => ended.push(route));
  await pass(60);
  assert.deepEqual([ended, silent.value], [["get", "put"], false]);
  await pass(1800);
  assert.deepEqual(ended, ["get", "put", "du", "plan/apply"]);
});

test("a console that hangs is silent within seconds, until it answers", async (context) => {
  const pass = hang(context, false);
  void post("du", {}, null);
  await pass(8);
  assert.ok(silent.value);
  context.mock.method(globalThis, "fetch", async () => Response.json({ code: "denied" }, { status: 403 }));
  assert.deepEqual(await post("get", {}, null), { ok: false, body: { code: "denied" } });
  assert.ok(!silent.value);
});
