// Calls of the console's API, with the token of a login.
import { signal } from "@preact/signals";
import type { ApiError, Routes } from "./api";
import { post } from "./request";

export type Request<R extends keyof Routes> = Routes[R][0];
export type Reply<R extends keyof Routes> = Routes[R][1];

export class Failure extends Error {
  readonly code: ApiError["code"];
  readonly hint: string | null;
  readonly uncertain: boolean;

  constructor(error: ApiError) {
    super(error.message);
    this.code = error.code;
    this.hint = error.hint;
    this.uncertain = error.uncertain ?? false;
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

/** Why the page asks for a login, if it did not before. */
export const loginReason = signal<string | null>(null);

/** Leads to the login, after the server has refused the token that was `used`, or a call without one. */
export function askForLogin(used: string | null, reason: string | null): void {
  if (used !== token.peek()) return;
  loginReason.value = reason;
  if (used) setToken(null);
  else refusals.value++;
}

/** No reply of the API has come, so the request may or may not have been carried out. */
export class Unreachable extends Failure {
  constructor() {
    super({ code: "unavailable", message: "No answer has come from the console", hint: null, uncertain: true });
  }
}

/** Throws a Failure. */
export async function call<R extends keyof Routes>(
  name: R,
  request: Request<R>,
  abort?: AbortSignal,
): Promise<Reply<R>> {
  const used = token.peek();
  const reply = await post(name, request, used, abort);
  if (!reply) throw new Unreachable();
  if (reply.ok) return reply.body as Reply<R>;
  const failure = new Failure(reply.body as ApiError);
  if (failure.code === "login" && name !== "login" && (used || name !== "session")) askForLogin(used, failure.hint);
  throw failure;
}
