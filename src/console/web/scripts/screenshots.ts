// Renews docs/images/console*.png from a real cluster. It takes over a minute, in which the charts fill.
//
//   npm --prefix src/console/web run screenshots
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "../test/kit/cluster";
import { Tab } from "../test/kit/page";
import { launchBrowser, QUORATE, REPOSITORY } from "../test/kit/programs";
import { CONFIG, DEPLOYMENT, startDemo } from "./demo";

const demo = await startDemo((folder) => [`--backup-to=file://${folder}/backup`]);
const split = await Cluster.start({ program: QUORATE, size: 3 });
const browser = await launchBrowser();
try {
  const tab = await Tab.open(browser, demo.address, { viewport: { width: 1360, height: 1400 } });
  const shoot = async (name: string, shows: string): Promise<void> => {
    await tab.sees(shows);
    await tab.page.locator(".loading, [data-kind=more]").first().waitFor({ state: "detached" });
    await tab.page.screenshot({ path: join(REPOSITORY, `docs/images/${name}.png`), animations: "disabled" });
  };
  await sleep(70_000);
  await shoot("console", "Healthy");
  await tab.page.setViewportSize({ width: 1360, height: 780 });
  await tab.go("keys", { key: DEPLOYMENT });
  await shoot("console-keys", "apiVersion");
  await tab.go("space");
  await shoot("console-space", "Largest first");
  const { cluster } = demo;
  const route = (name: string): string => `/shop/routes/${name}`;
  const upstream = (name: string, weight: number): string => JSON.stringify({ upstream: `${name}:8080`, weight });
  await cluster.putAll(["cart", "catalog", "checkout", "legacy"].map((name) => [route(name), upstream(name, 100)]));
  const rev = await cluster.deletePrefix(route(""));
  await cluster.put(route("checkout"), upstream("checkout", 50));
  await tab.go("undo", { rev });
  await tab.button("Edit").click();
  await tab.page.getByRole("checkbox", { name: route("legacy") }).uncheck();
  await tab.page.getByRole("button", { name: route("checkout") }).click();
  await shoot("console-undo", "weight");
  await tab.button("Dark theme").click();
  await tab.go("history", { key: CONFIG });
  await shoot("console-history", "wallet");

  await split.restoreAlone(2);
  const overview = await Tab.open(browser, await split.console(), { viewport: { width: 1360, height: 860 } });
  await overview.sees("split into separate clusters");
  await overview.page.screenshot({ path: join(REPOSITORY, "docs/images/console-split.png"), animations: "disabled" });
} finally {
  await Promise.all([browser.close(), demo.stop(), split.stop()]);
}
