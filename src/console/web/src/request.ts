// Sends the API's requests, each with a deadline, and notices when the console falls silent.
import { signal } from "@preact/signals";
import type { Routes } from "./api";

/** The console does not answer, so all that the page shows may be out of date. */
export const silent = signal(false);

/** A request may wait 10 s for its turn, and 30 s for a member. */
const DEADLINE_MS = 45_000;
const LONG_DEADLINE_MS = 30 * 60_000;
/** These routes may read or write every key, or replay a backup. */
const LONG = /^(du|diff|backup\/get|(revert|undo)\/.*|plan\/apply)$/;

/** A slow request proves nothing. So while one waits, the page asks for a file, which needs no cluster. */
const PING_EVERY_MS = 2000;
const PING_DEADLINE_MS = 5000;
let pinging = false;

async function within<T>(milliseconds: number, work: (late: AbortSignal) => Promise<T>): Promise<T | null> {
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), milliseconds);
  const result = await work(late.signal).catch(() => null);
  clearTimeout(timer);
  return result;
}

async function ping(): Promise<void> {
  if (pinging) return;
  pinging = true;
  const response = await within(PING_DEADLINE_MS, (signal) => fetch("icon.svg", { method: "HEAD", signal }));
  silent.value = !response?.ok;
  pinging = false;
}

/** Null if no reply of the API comes: a reverse proxy may answer in its place. */
export async function post(
  route: keyof Routes,
  request: unknown,
  token: string | null,
  abort?: AbortSignal,
): Promise<{ ok: boolean; body: unknown } | null> {
  const pings = setInterval(ping, PING_EVERY_MS);
  const reply = await within(LONG.test(route) ? LONG_DEADLINE_MS : DEADLINE_MS, async (late) => {
    const response = await fetch(`api/${route}`, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...(token && { Authorization: `Bearer ${token}` }) },
      body: JSON.stringify(request),
      signal: abort ? AbortSignal.any([abort, late]) : late,
      // These are also sent while the page is left.
      keepalive: route === "plan/drop" || route === "logout",
    });
    const body = await response.json();
    return response.ok || typeof body.code === "string" ? { ok: response.ok, body } : null;
  });
  clearInterval(pings);
  if (reply) silent.value = false;
  else if (!abort?.aborted) void ping();
  return reply;
}
