// Measures how long a browser takes from opening the page to the first keys, in a large store.
//
//   QUORATE=target/release/quorate npm --prefix src/console/web run first-keys -- [KEYS] [etcd]
import { href } from "../src/url";
import { Cluster } from "../test/kit/cluster";
import { ETCD, launchBrowser, QUORATE } from "../test/kit/programs";

const keys = Number(process.argv[2] ?? 1_000_000);
const etcd = process.argv[3] === "etcd";
const ROUNDS = 5;
const CHUNK = 50_000;
// The page's clock after the first frame with a row. The page's CSP forbids the eval of Playwright's waitForFunction.
const PAINTED = `new Promise((done) => {
  const look = () =>
    document.querySelector(".pane tbody tr") ? setTimeout(() => done(performance.now())) : requestAnimationFrame(look);
  requestAnimationFrame(look);
})`;
if (!Number.isInteger(keys) || keys < 1000) throw new Error("usage: first-keys [KEYS, at least 1000] [etcd]");

const cluster = await Cluster.start({ program: etcd ? ETCD : QUORATE, size: 1 });
const browser = await launchBrowser();
try {
  // Half of the keys lie in one folder, and half in 500 folders.
  const name = (i: number): string => (i % 2 ? `/flat/key-${i}` : `/nested/folder-${i % 1000}/key-${i}`);
  for (let done = 0; done < keys; done += CHUNK) {
    await cluster.putAll(
      Array.from({ length: Math.min(CHUNK, keys - done) }, (_, i) => [name(done + i), "v".repeat(200)]),
    );
  }
  const doors = {
    "quorate console": await cluster.console(),
    ...(!etcd && { "/console/": `${cluster.urls[0]}/console/` }),
  };
  console.log(`${keys} keys in ${etcd ? "etcd" : "Quorate"}, TLS, an empty browser cache; ms until rows are painted`);
  for (const [door, base] of Object.entries(doors)) {
    for (const prefix of ["", "/flat/", "/nested/"]) {
      const times: number[] = [];
      for (let round = 0; round < ROUNDS; round++) {
        const page = await browser.newPage({ ignoreHTTPSErrors: true });
        await page.goto(base + href("keys", { prefix }), { waitUntil: "commit" });
        times.push(await page.evaluate<number>(PAINTED));
        await page.close();
      }
      const sorted = times.map(Math.round).sort((a, b) => a - b);
      console.log(
        `${door.padEnd(16)} ${(prefix || "all keys").padEnd(9)} median ${sorted[ROUNDS >> 1]}, slowest ${sorted.at(-1)}`,
      );
    }
  }
} finally {
  await Promise.all([browser.close(), cluster.stop()]);
}
