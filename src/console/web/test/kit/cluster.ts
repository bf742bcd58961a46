// Real clusters with TLS, on free ports of loopback. Tests read and write them through etcd's JSON API, past the console.
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, renameSync, rmSync } from "node:fs";
import { request as plainRequest } from "node:http";
import { Agent, request } from "node:https";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import type { Binary } from "../../src/bytes";
import { Process, QUORATE, until } from "./programs";

export const PASSWORD = "correct horse";

async function freePorts(count: number): Promise<number[]> {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => (server.address() as AddressInfo).port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** A CA, and certificates without a Common Name ("leaf"), which etcd's JSON API needs, and with that of root. */
function makeCertificates(folder: string): void {
  const make = (name: string, subject: string, rest: string): void => {
    const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key`;
    execFileSync("openssl", `req -x509 ${key} -out ${name}.crt -subj ${subject} ${rest}`.split(" "), {
      cwd: folder,
      stdio: "pipe",
    });
  };
  make("ca", "/CN=authority", "-days 3650");
  const leaf =
    "-days 300 -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
  make("leaf", "/O=tests", leaf);
  make("root", "/CN=root", leaf);
}

export function prefixEnd(prefix: Binary): Binary {
  return prefix.slice(0, -1) + String.fromCharCode(prefix.charCodeAt(prefix.length - 1) + 1);
}

export interface Options {
  program: string;
  size: number;
  /** Without TLS. */
  plain?: boolean;
  /** Clients need a certificate. */
  mutual?: boolean;
  /** The members do not have the CA among those of the system. */
  unknownCa?: boolean;
  flags?: (folder: string) => string[];
}

interface Header {
  header: { revision: string };
}

export class Cluster {
  readonly folder = mkdtempSync(join(tmpdir(), "quorate-console-"));
  members: Process[] = [];
  urls: string[] = [];
  readonly #consoles: Process[] = [];
  readonly #agent: Agent;
  #token: string | undefined;
  #start: ((member: number) => Process) | undefined;
  #startAlone: ((member: number) => Process) | undefined;

  private constructor() {
    makeCertificates(this.folder);
    const [ca, cert, key] = ["ca.crt", "leaf.crt", "leaf.key"].map((name) => readFileSync(this.file(name)));
    this.#agent = new Agent({ keepAlive: true, ca, cert, key });
  }

  static async start(options: Options): Promise<Cluster> {
    // Another program may take a port between its choice and a member's start.
    for (let attempt = 1; ; attempt++) {
      const cluster = new Cluster();
      try {
        await cluster.#launch(options);
        return cluster;
      } catch (error) {
        await cluster.stop();
        if (attempt === 3 || !/in use/i.test(String(error))) throw error;
      }
    }
  }

  async #launch({ program, size, plain, mutual, unknownCa, flags }: Options): Promise<void> {
    const ports = await freePorts(2 * size);
    const peers = ports.slice(size).map((port) => `http://127.0.0.1:${port}`);
    this.urls = ports.slice(0, size).map((port) => `${plain ? "http" : "https"}://127.0.0.1:${port}`);
    const name = (i: number): string => `node-${i + 1}`;
    const start = (i: number): Process =>
      new Process(
        program,
        [
          `--name=${name(i)}`,
          `--data-dir=${this.file(name(i))}`,
          `--listen-client-urls=${this.urls[i]}`,
          `--advertise-client-urls=${this.urls[i]}`,
          `--listen-peer-urls=${peers[i]}`,
          `--initial-advertise-peer-urls=${peers[i]}`,
          `--initial-cluster=${peers.map((peer, j) => `${name(j)}=${peer}`)}`,
          ...(plain ? [] : [`--cert-file=${this.file("leaf.crt")}`, `--key-file=${this.file("leaf.key")}`]),
          "--bcrypt-cost=4",
          "--auth-token-ttl=3600",
          // A busy machine must not cause elections.
          "--election-timeout=5000",
          ...(mutual ? ["--client-cert-auth", `--trusted-ca-file=${this.file("ca.crt")}`] : []),
          ...(flags?.(this.folder) ?? []),
        ],
        // A member's console verifies the other members by the system's CAs.
        unknownCa ? {} : { SSL_CERT_FILE: this.file("ca.crt") },
      );
    this.members = this.urls.map((_, i) => start(i));
    this.#start = start;
    this.#startAlone = (i) => {
      const [dir, old] = [this.file(name(i)), this.file("old")];
      renameSync(dir, old);
      const alone = [`--name=${name(i)}`, `--initial-cluster=${name(i)}=${peers[i]}`];
      const rest = [`--data-dir=${dir}`, `--initial-advertise-peer-urls=${peers[i]}`];
      execFileSync(QUORATE, ["utl", "snapshot", "restore", old, ...alone, ...rest], { stdio: "pipe" });
      return start(i);
    };
    for (const member of this.urls.keys()) {
      await until("a member that serves", () => {
        const ended = this.members.find(({ ended }) => ended);
        if (ended) throw new Error(`a member has ended: ${ended.stderr}`);
        return this.call("kv/range", { key: "AA==" }, member).catch(() => null);
      });
    }
  }

  async restart(member: number, start = this.#start): Promise<void> {
    await this.members[member]?.kill();
    if (start) this.members[member] = start(member);
    await until("a member that serves", () => this.call("kv/range", { key: "AA==" }, member).catch(() => null));
  }

  /** Splits the cluster: the member is restored as a cluster of its own. */
  restoreAlone(member: number): Promise<void> {
    return this.restart(member, this.#startAlone);
  }

  file(name: string): string {
    return join(this.folder, name);
  }

  async call<Reply = Header>(path: string, body: object, member = 0, token = this.#token): Promise<Reply> {
    const headers = token ? { Authorization: token } : {};
    const [url, options] = [`${this.urls[member]}/v3/${path}`, { method: "POST", headers }];
    const sent = url.startsWith("https")
      ? request(url, { ...options, agent: this.#agent })
      : plainRequest(url, options);
    const [response] = await once(sent.end(JSON.stringify(body)), "response");
    const reply = await json(response);
    if (response.statusCode !== 200) throw new Error(`${path}: ${JSON.stringify(reply)}`);
    return reply as Reply;
  }

  /** Adds a user with a role of its own. */
  async addUser(name: string, role: string, prefixes: Record<Binary, "READ" | "READWRITE"> = {}): Promise<void> {
    await this.call("auth/role/add", { name: role });
    for (const [prefix, permType] of Object.entries(prefixes)) {
      await this.call("auth/role/grant", {
        name: role,
        perm: { permType, key: btoa(prefix), range_end: btoa(prefixEnd(prefix)) },
      });
    }
    await this.call("auth/user/add", { name, password: PASSWORD });
    await this.call("auth/user/grant", { user: name, role });
  }

  async enableAuth(): Promise<void> {
    await this.addUser("root", "root");
    await this.call("auth/enable", {});
    this.#token = await this.logIn("root");
  }

  /** Returns a token for `call`. */
  async logIn(name: string): Promise<string> {
    return (await this.call<{ token: string }>("auth/authenticate", { name, password: PASSWORD })).token;
  }

  /** Returns the revision. */
  async put(key: Binary, value: Binary, lease?: string): Promise<number> {
    return Number((await this.call("kv/put", { key: btoa(key), value: btoa(value), lease })).header.revision);
  }

  async putAll(pairs: [Binary, Binary][]): Promise<void> {
    const puts = pairs.map(([key, value]) => ({ request_put: { key: btoa(key), value: btoa(value) } }));
    const batches = Array.from({ length: Math.ceil(puts.length / 125) }, (_, i) =>
      puts.slice(i * 125, (i + 1) * 125),
    ).values();
    const write = async (): Promise<void> => {
      for (const success of batches) await this.call("kv/txn", { success });
    };
    await Promise.all([write(), write(), write(), write()]);
  }

  async read(prefix: Binary): Promise<Map<Binary, Binary>> {
    const { kvs = [] } = await this.call<{ kvs?: { key: string; value?: string }[] }>("kv/range", {
      key: btoa(prefix),
      range_end: btoa(prefixEnd(prefix)),
    });
    return new Map(kvs.map(({ key, value = "" }) => [atob(key), atob(value)]));
  }

  async get(key: Binary): Promise<Binary | undefined> {
    return (await this.read(key)).get(key);
  }

  /** Returns the revision. */
  async deletePrefix(prefix: Binary): Promise<number> {
    return Number(
      (await this.call("kv/deleterange", { key: btoa(prefix), range_end: btoa(prefixEnd(prefix)) })).header.revision,
    );
  }

  /** Starts `quorate console`, and returns the address that it prints. */
  async console(...flags: string[]): Promise<string> {
    const process = new Process(QUORATE, [
      "console",
      "--listen=127.0.0.1:0",
      `--endpoints=${this.urls}`,
      `--cacert=${this.file("ca.crt")}`,
      ...flags,
    ]);
    this.#consoles.push(process);
    return until("the address of the console", () => {
      if (process.ended) throw new Error(`quorate console has ended: ${process.stderr}`);
      return /^(http\S+)\n/.exec(process.stdout)?.[1];
    });
  }

  async stop(): Promise<void> {
    this.#agent.destroy();
    await Promise.all([...this.#consoles, ...this.members].map((process) => process.kill()));
    rmSync(this.folder, { recursive: true, force: true });
  }
}
