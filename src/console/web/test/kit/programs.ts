// The programs that the tests start. $QUORATE, $ETCD and $CHROMIUM name others than these.
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { delimiter, join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { type Browser, chromium } from "playwright-core";

export const REPOSITORY = join(import.meta.dirname, "../../../../..");

/** npm runs a script in the package's folder, but a relative path means the caller's. */
const named = (variable: string): string | undefined =>
  process.env[variable] && resolve(process.env.INIT_CWD ?? ".", process.env[variable]);

export const QUORATE = named("QUORATE") ?? join(REPOSITORY, "target/debug/quorate");
export const ETCD = named("ETCD") ?? join(process.env.QUORATE_PEERS ?? join(REPOSITORY, "target/peers"), "3.7.5/etcd");

/** Generous: no test is decided by how fast the machine is. */
export const TIMEOUT_MS = 60_000;

export function launchBrowser(): Promise<Browser> {
  const inPath = process.env.PATH?.split(delimiter)
    .map((folder) => join(folder, "chromium"))
    .find(existsSync);
  const executablePath = named("CHROMIUM") ?? inPath;
  if (!executablePath) throw new Error("chromium is not in PATH, and CHROMIUM names no other");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--font-render-hinting=none"] });
}

const running = new Set<ChildProcess>();
process.on("exit", () => {
  for (const child of running) child.kill("SIGKILL");
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

export class Process {
  readonly #child: ChildProcess;
  stdout = "";
  /** Its end, for the message of a failure. */
  stderr = "";

  /** It inherits no environment, because the caller's settings may name a real cluster. */
  constructor(program: string, args: string[], env: Record<string, string> = {}) {
    if (!existsSync(program)) throw new Error(`${program} does not exist`);
    const { QUORATE_CONSOLE_DIR } = process.env;
    this.#child = spawn(program, args, { env: { ...env, QUORATE_CONSOLE_DIR }, stdio: ["ignore", "pipe", "pipe"] });
    running.add(this.#child);
    this.#child.on("exit", () => running.delete(this.#child));
    this.#child.stdout?.on("data", (data) => {
      this.stdout += data;
    });
    this.#child.stderr?.on("data", (data) => {
      this.stderr = (this.stderr + data).slice(-4000);
    });
  }

  get ended(): boolean {
    return !running.has(this.#child);
  }

  signal(name: "SIGSTOP" | "SIGCONT"): void {
    this.#child.kill(name);
  }

  async kill(): Promise<void> {
    if (this.ended) return;
    this.#child.kill("SIGKILL");
    await once(this.#child, "exit");
  }
}

/** Waits until `probe` gives something. */
export async function until<T>(what: string, probe: () => T | Promise<T>): Promise<NonNullable<T>> {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(50)) {
    const result = await probe();
    if (result) return result;
  }
  throw new Error(`waited in vain for ${what}`);
}
