// Who gets which rights: a browser with a certificate, one behind a reverse proxy, and another site's page.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Tab } from "../kit/page";
import { foreignSite, reverseProxy } from "../kit/servers";
import { withCluster } from "../kit/suite";

/** A page's attempts at the key "k", as a script. The POSTs are those that a browser sends without asking first. */
const attempts = (member: string): string => `(async () => {
  const key = btoa("k");
  const post = (path, body) => fetch("${member}/v3/kv/" + path, { method: "POST", body: JSON.stringify(body) })
    .then((response) => response.json()).catch(() => null);
  const read = (await post("range", { key }))?.kvs?.[0].value ?? null;
  const v2 = await fetch("${member}/v2/keys/k").then((response) => response.json()).catch(() => null);
  const watched = await new Promise((resolve) => {
    const socket = new WebSocket("${member.replace("http", "ws")}/v3/watch");
    socket.onopen = () => socket.send(JSON.stringify({ create_request: { key, start_revision: 1 } }));
    socket.onmessage = ({ data }) => data.includes('"events"') && resolve(JSON.parse(data).result.events[0].kv.value);
    socket.onclose = () => resolve(null);
  });
  await post("put", { key, value: btoa("theirs") });
  return [read && atob(read), watched && atob(watched), v2?.node?.value ?? null];
})()`;

export function visitors(): void {
  for (const allowed of [false, true]) {
    test(`a page of another origin ${allowed ? "reads and changes a key with --cors" : "neither reads nor changes a key"}`, async () => {
      const site = await foreignSite();
      const flags = (): string[] => ["--enable-v2", ...(allowed ? [`--cors=${site.origin}`] : [])];
      await withCluster({ plain: true, flags }, async (cluster, browser) => {
        const [member = ""] = cluster.urls;
        await cluster.put("k", "ours");
        assert.ok((await fetch(`${member}/v2/keys/k?value=ours`, { method: "PUT" })).ok);
        const page = await browser.newPage();
        await page.goto(site.origin);
        assert.deepEqual(await page.evaluate(attempts(member)), Array(3).fill(allowed ? "ours" : null));
        assert.equal(await cluster.get("k"), allowed ? "theirs" : "ours");
      }).finally(site.close);
    });

    test(`a browser's certificate ${allowed ? "names its user on request" : "names no user"}`, () =>
      withCluster(
        { mutual: true, flags: () => (allowed ? ["--console-allow-cert-common-name"] : []) },
        async (cluster, browser) => {
          await cluster.enableAuth();
          const [origin = ""] = cluster.urls;
          const clientCertificates = [
            { origin, certPath: cluster.file("root.crt"), keyPath: cluster.file("root.key") },
          ];
          const tab = await Tab.open(browser, `${origin}/console/`, { clientCertificates });
          if (!allowed) await tab.logIn("root");
          await tab.sees(/^root$/, ".sidebar");
          assert.equal(await tab.button("Log out").count(), allowed ? 0 : 1);
          await tab.go("watch", { key: "/secret", from: await cluster.put("/secret", "for root") });
          await tab.sees("for root");
          assert.deepEqual(tab.faults, []);
        },
      ));
  }

  test("behind a reverse proxy, a visitor has the rights of a login and not those of the proxy", () =>
    withCluster({ mutual: true }, async (cluster, browser) => {
      await cluster.addUser("alice", "team", { "/team/": "READWRITE" });
      await cluster.enableAuth();
      await cluster.put("/secret", "for root");
      const proxy = await reverseProxy(cluster);
      try {
        const tab = await Tab.open(browser, `${proxy.origin}/console/`);
        await tab.sees("Log in to Quorate");
        const read = await tab.page.request.post(`${tab.base}api/get`, { data: { key: btoa("/secret") } });
        assert.equal(read.status(), 401);

        await tab.logIn("alice");
        await tab.go("keys", { key: "/secret" });
        await tab.sees("Permission denied");
        await tab.go("watch", { prefix: "/team/" });
        await tab.sees(/^Live$/);
        await cluster.put("/team/news", "through the proxy");
        await tab.sees("through the proxy");
        assert.deepEqual(tab.faults, []);
      } finally {
        proxy.close();
      }
    }));
}
