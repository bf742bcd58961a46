// A cluster that looks used: the objects of a small Kubernetes, the configuration of a shop, and some traffic.
import { setTimeout as sleep } from "node:timers/promises";
import type { Binary } from "../src/bytes";
import { Cluster, PASSWORD } from "../test/kit/cluster";
import { entries, type Message, secret, stored } from "../test/kit/kubernetes";
import { QUORATE } from "../test/kit/programs";
import { random } from "../test/kit/random";

export const CONFIG = "/shop/config/checkout";
export const DEPLOYMENT = "/registry/deployments/shop/checkout";

const below = random(7);
const suffix = (length: number): string =>
  Array.from({ length }, () => "bcdfghjklmnpqrstvwxz2456789"[below(27)]).join("");
const APPS = {
  shop: ["checkout", "catalog", "cart", "search", "payments"],
  monitoring: ["prometheus", "grafana", "loki"],
  "kube-system": ["coredns", "cilium"],
  ingress: ["envoy"],
};

function objects(): [Binary, Binary][] {
  const all: [Binary, Binary][] = [];
  for (const [namespace, apps] of Object.entries(APPS)) {
    for (const app of apps) {
      const add = (plural: string, apiVersion: string, kind: string, name: string, rest: Message): void => {
        const metadata = {
          1: name,
          3: namespace,
          7: 1 + below(9),
          8: { 1: 1_790_000_000 + below(1e6) },
          11: entries({ app }),
          17: kind === "Deployment" ? { 1: "kubectl", 2: "Apply", 3: apiVersion } : [],
        };
        all.push([`/registry/${plural}/${namespace}/${name}`, stored(apiVersion, kind, { 1: metadata, ...rest })]);
      };
      const env = Array.from({ length: 2 }, (_, i) => ({
        1: ["LOG_LEVEL", "REGION"][i] ?? "",
        2: ["info", "eu-west-1"][i] ?? "",
      }));
      const limits = entries({ cpu: { 1: "500m" }, memory: { 1: "512Mi" } });
      const pod = {
        2: {
          1: app,
          2: `registry.example.com/${namespace}/${app}:2.14.${below(9)}`,
          6: { 1: "http", 3: 8080, 4: "TCP" },
          7: env,
          8: { 1: limits },
        },
      };
      const replicas = 20 + below(70);
      const labels = entries({ app });
      add("deployments", "apps/v1", "Deployment", app, {
        2: { 1: replicas, 2: { 1: labels }, 3: { 1: { 11: labels }, 2: pod } },
        3: { 2: replicas, 7: replicas },
      });
      add("configmaps", "v1", "ConfigMap", app, {
        2: entries({ "settings.ini": "key = value\n".repeat(200 + below(900)) }),
      });
      all.push([`/registry/secrets/${namespace}/${app}-tls`, secret(`${app}-tls`, suffix(1500))]);
      for (let i = 0; i < replicas; i++) {
        const name = `${app}-${suffix(9)}-${suffix(5)}`;
        add("pods", "v1", "Pod", name, {
          2: { ...pod, 10: `worker-${below(24)}` },
          3: { 1: "Running", 6: `10.2.${below(24)}.${below(250)}` },
        });
        if (i % 2)
          add("events", "v1", "Event", `${name}.${suffix(12)}`, {
            3: "Pulled",
            4: "The container image is already present on the machine",
          });
      }
    }
  }
  for (let i = 0; i < 24; i++) {
    const images = Array.from({ length: 40 }, () => ({
      1: `registry.example.com/base@sha256:${suffix(64)}`,
      2: below(1e9),
    }));
    all.push([`/registry/minions/worker-${i}`, stored("v1", "Node", { 1: { 1: `worker-${i}` }, 3: { 8: images } })]);
  }
  return all;
}

const config = (timeout: number, providers: string[], express: boolean): string =>
  JSON.stringify({
    currency: "EUR",
    payment: { providers, timeout_ms: timeout, retries: 3 },
    features: { express_checkout: express, gift_cards: true },
    database: { host: "orders.db.internal", port: 5432, pool: timeout / 100 },
  });

export interface Demo {
  cluster: Cluster;
  /** The page, as root. */
  address: string;
  stop: () => Promise<void>;
}

export async function startDemo(flags: (folder: string) => string[]): Promise<Demo> {
  const cluster = await Cluster.start({ program: QUORATE, size: 3, flags });
  await cluster.addUser("kube-apiserver", "kubernetes", { "/registry/": "READWRITE" });
  await cluster.addUser("checkout", "shop", {
    "/shop/config/": "READ",
    "/shop/sessions/": "READWRITE",
    "/shop/locks/": "READWRITE",
  });
  await cluster.enableAuth();
  await cluster.putAll(objects());
  await cluster.putAll(
    Array.from({ length: 900 }, (_, i) => [
      `/shop/prices/sku-${10_000 + i}`,
      JSON.stringify({ cents: 199 + below(9000), currency: "EUR", stock: below(400) }),
    ]),
  );
  await cluster.putAll(
    Array.from({ length: 600 }, () => [`/shop/sessions/${suffix(16)}`, JSON.stringify({ cart: suffix(120) })]),
  );
  await cluster.put(CONFIG, config(2000, ["card"], false));
  for (const name of ["cart", "catalog", "search"]) {
    const { ID } = await cluster.call<{ ID: string }>("lease/grant", { TTL: 600 + 300 * below(9) });
    await cluster.put(`/shop/config/${name}`, JSON.stringify({ replicas: 3 }));
    await cluster.put(`/shop/locks/${name}`, `worker-${below(24)}`, ID);
  }
  await cluster.put(CONFIG, config(2500, ["card"], false));
  await cluster.put(CONFIG, config(2500, ["card", "sepa"], false));
  await cluster.put(CONFIG, config(4000, ["card", "sepa", "wallet"], true));

  const [node, shop] = [await cluster.logIn("kube-apiserver"), await cluster.logIn("checkout")];
  let busy = true;
  const traffic = async (member: number): Promise<void> => {
    while (busy) {
      const name = `worker-${below(24)}`;
      const lease = stored("coordination.k8s.io/v1", "Lease", {
        1: { 1: name },
        2: { 1: name, 2: 40, 4: { 1: Math.floor(Date.now() / 1000) } },
      });
      await cluster.call(
        "kv/put",
        { key: btoa(`/registry/leases/kube-node-lease/${name}`), value: btoa(lease) },
        member,
        node,
      );
      for (let i = below(4 + member * 2); i > 0; i--)
        await cluster.call("kv/range", { key: btoa(CONFIG) }, member, shop);
      await sleep(70 + 30 * Math.sin(Date.now() / 6000) + below(30));
    }
  };
  const clients = Promise.all([0, 1, 2].map(traffic));
  const stop = async (): Promise<void> => {
    busy = false;
    await clients.finally(() => cluster.stop());
  };
  return { cluster, stop, address: await cluster.console(`--user=root:${PASSWORD}`) };
}
