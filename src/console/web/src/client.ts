// Calls of the console's API, with the token of a login.
import { signal } from "@preact/signals";
import type { ApiError, Routes } from "./api";

export type Request<R extends keyof Routes> = Routes[R][0];
export type Reply<R extends keyof Routes> = Routes[R][1];

export class Failure extends Error {
  readonly code: ApiError["code"];
  readonly hint: string | null;

  constructor(error: ApiError) {
    super(error.message);
    this.code = error.code;
    this.hint = error.hint;
  }

  static from(error: unknown): Failure {
    if (error instanceof Failure) return error;
    return new Failure({ code: "failed", message: error instanceof Error ? error.message : String(error), hint: null });
  }
}

// sessionStorage ends with the tab, and unlike a cookie it is never sent along with another site's request.
const STORED = "quorate-token";
export const token = signal(sessionStorage.getItem(STORED));

export function setToken(value: string | null): void {
  if (value === null) sessionStorage.removeItem(STORED);
  else sessionStorage.setItem(STORED, value);
  token.value = value;
}

/** Counts the calls that have lacked a login, as when authentication is turned on while the page is open. */
export const refusals = signal(0);

/** No reply of the API has come, so the request may or may not have been carried out. */
export class Unreachable extends Failure {
  constructor() {
    super({
      code: "unavailable",
      message: "The console is not responding.",
      hint: "Check that it still runs. After a restart, quorate console prints a new address.",
    });
  }
}

/** Throws a Failure. */
export async function call<R extends keyof Routes>(
  name: R,
  request: Request<R>,
  abort?: AbortSignal,
): Promise<Reply<R>> {
  const used = token.peek();
  const response = await fetch(`api/${name}`, {
    method: "POST",
    headers: { "Content-Type": "application/json", ...(used && { Authorization: `Bearer ${used}` }) },
    body: JSON.stringify(request),
    signal: abort,
    // It is also sent while the tab closes.
    keepalive: name === "plan/drop",
  }).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (response?.ok && body) return body;
  const failure = typeof body?.code === "string" ? new Failure(body) : new Unreachable();
  if (failure.code === "login" && used === token.peek()) {
    if (used) setToken(null);
    else if (name !== "session" && name !== "login") refusals.value++;
  }
  throw failure;
}
