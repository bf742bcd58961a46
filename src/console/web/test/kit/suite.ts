// The three ways to the page, and the tests' frame around them.
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import type { Browser, BrowserContextOptions } from "playwright-core";
import { Cluster, PASSWORD } from "./cluster";
import { Tab } from "./page";
import { ETCD, launchBrowser, QUORATE } from "./programs";

export interface Door {
  program: string;
  /** Clients need a certificate. */
  mutual: boolean;
  /** The address of the page for root, and for a visitor who has to log in. */
  addresses: (cluster: Cluster) => Promise<{ root: string; visitor: string }>;
}

const certificate = (cluster: Cluster, name: string): string[] => [
  `--cert=${cluster.file(`${name}.crt`)}`,
  `--key=${cluster.file(`${name}.key`)}`,
];

export const DOORS: Record<string, Door> = {
  "quorate console before Quorate": {
    program: QUORATE,
    mutual: false,
    addresses: async (cluster) => ({
      root: await cluster.console(`--user=root:${PASSWORD}`),
      visitor: await cluster.console(),
    }),
  },
  "a member's /console/": {
    program: QUORATE,
    mutual: false,
    addresses: async ({ urls }) => ({ root: `${urls[0]}/console/`, visitor: `${urls[0]}/console/` }),
  },
  "quorate console before etcd": {
    program: ETCD,
    mutual: true,
    addresses: async (cluster) => ({
      root: await cluster.console(...certificate(cluster, "root")),
      visitor: await cluster.console(...certificate(cluster, "leaf")),
    }),
  },
};

export interface Context {
  /** Logged in as root, unless the test has asked to be a visitor. */
  tab: Tab;
  cluster: Cluster;
  etcd: boolean;
}

export type Check = (
  name: string,
  body: (context: Context) => Promise<void>,
  options?: BrowserContextOptions & { visitor?: boolean },
) => void;

/** Gives the enclosing suite a cluster of three with users. Each test gets a new tab, and fails if the tab has a fault. */
export function checksThrough(door: Door): Check {
  let browser: Browser;
  let cluster: Cluster;
  let addresses: { root: string; visitor: string };
  before(async () => {
    browser = await launchBrowser();
    cluster = await Cluster.start({ ...door, size: 3 });
    await cluster.addUser("alice", "team", { "/team/": "READWRITE", "/shared/": "READ" });
    await cluster.enableAuth();
    addresses = await door.addresses(cluster);
  });
  after(() => Promise.all([browser?.close(), cluster?.stop()]));

  return (name, body, { visitor, ...options } = {}) =>
    void test(name, async () => {
      const tab = await Tab.open(browser, visitor ? addresses.visitor : addresses.root, options);
      try {
        if (!visitor && addresses.root === addresses.visitor) await tab.logIn("root");
        if (!visitor) await tab.link("Keys").waitFor();
        await body({ tab, cluster, etcd: door.program === ETCD });
        assert.deepEqual(tab.faults, []);
      } catch (error) {
        console.log(
          `${tab.faults.join("\n")}\nThe page shows:\n${(await tab.page.locator("body").innerText()).slice(0, 1500)}`,
        );
        throw error;
      } finally {
        await tab.page.context().close();
      }
    });
}
