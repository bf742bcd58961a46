// The three ways to the page, and the tests' frame around them.
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import type { Browser, BrowserContextOptions } from "playwright-core";
import { Cluster, type Options as ClusterOptions, PASSWORD } from "./cluster";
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

interface Options extends BrowserContextOptions {
  /** The test begins at the login. */
  visitor?: boolean;
  /** What it checks does not depend on the server, so one door is enough. */
  once?: boolean;
}

export type Check = (name: string, body: (context: Context) => Promise<void>, options?: Options) => void;

const checked = new Set<string>();

/**
 * Gives the enclosing suite a cluster of three with users. A test begins read-only at the view of the cluster, and fails
 * if its tab has a fault. Opening a tab costs more than most tests, so they share one unless they ask for another kind.
 */
export function checksThrough(door: Door): Check {
  let browser: Browser;
  let cluster: Cluster;
  let addresses: { root: string; visitor: string };
  let shared: Tab | null = null;
  before(async () => {
    browser = await launchBrowser();
    cluster = await Cluster.start({ ...door, size: 3 });
    await cluster.addUser("alice", "team", { "/team/": "READWRITE", "/shared/": "READ" });
    await cluster.enableAuth();
    addresses = await door.addresses(cluster);
  });
  after(() => Promise.all([browser?.close(), cluster?.stop()]));

  const openAsRoot = async (options: BrowserContextOptions): Promise<Tab> => {
    const tab = await Tab.open(browser, addresses.root, options);
    if (addresses.root === addresses.visitor) await tab.logIn("root");
    await tab.link("Keys").waitFor();
    return tab;
  };
  const reset = async (tab: Tab): Promise<void> => {
    await tab.go("revert");
    await tab.sees("Enter the revision to go back to");
    if (await tab.button("Stop editing").isVisible()) await tab.button("Stop editing").click();
    await tab.go("cluster");
  };

  return (name, body, { visitor, once, ...options } = {}) => {
    if (once && checked.has(name)) return;
    checked.add(name);
    void test(name, async () => {
      const shares = !visitor && Object.keys(options).length === 0;
      const tab = visitor
        ? await Tab.open(browser, addresses.visitor)
        : (shares && shared) || (await openAsRoot(options));
      if (shares) shared = null;
      try {
        await body({ tab, cluster, etcd: door.program === ETCD });
        assert.deepEqual(tab.faults, []);
        if (shares) await reset(tab);
        if (shares) shared = tab;
      } catch (error) {
        const text = await tab.page.locator("body").innerText();
        console.log(`${tab.faults.join("\n")}\nThe page shows: ${text.replace(/\s+/g, " ").slice(0, 1500)}`);
        throw error;
      } finally {
        if (tab !== shared) await tab.page.context().close();
      }
    });
  };
}

/** Runs a test that needs a cluster of its own, by default a single member of Quorate. */
export async function withCluster(
  options: Partial<ClusterOptions>,
  body: (cluster: Cluster, browser: Browser) => Promise<void>,
): Promise<void> {
  const [browser, cluster] = await Promise.all([
    launchBrowser(),
    Cluster.start({ program: QUORATE, size: 1, ...options }),
  ]);
  try {
    await body(cluster, browser);
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) {
      console.log(`A page shows: ${(await page.locator("body").innerText()).replace(/\s+/g, " ").slice(0, 1500)}`);
    }
    throw error;
  } finally {
    await Promise.all([browser.close(), cluster.stop()]);
  }
}
