// Writes one key, and finds out what has become of a write whose answer is lost.
import type { JSX } from "preact";
import type { Bytes } from "../../api";
import { call, Failure } from "../../client";
import { Notice } from "../../components/states";
import { sentence } from "../../format";
import { silent } from "../../request";

/** Deletes the key if `value` is null. Returns the revision. Throws a Failure, which may be `uncertain`. */
export async function write(key: Bytes, value: Bytes | null, modRevision: number): Promise<number> {
  const sent = value === null ? call("delete", { key, modRevision }) : call("put", { key, value, modRevision });
  const reply = await sent.catch(Failure.from);
  if (!(reply instanceof Failure)) return reply.revision;
  // A browser repeats a request whose connection breaks, so the change that fails the guard may be this very write.
  if (!reply.uncertain && reply.code !== "changed") throw reply;
  const now = silent.peek() ? null : await call("get", { key }).catch(() => null);
  if (!now) throw new Failure({ code: "unavailable", message: reply.message, hint: null, uncertain: true });
  const { entry } = now;
  if ((entry?.value ?? null) !== value || entry?.modRevision === modRevision) throw reply;
  return entry?.modRevision ?? now.revision;
}

export function Uncertain({
  done,
  cause,
}: {
  done: "saved" | "created" | "deleted";
  cause: Failure | null;
}): JSX.Element {
  return (
    <Notice tone="warning" title={`The key may or may not have been ${done}`}>
      {cause?.uncertain && `${sentence(cause.message)}. `}It is safe to try again.
    </Notice>
  );
}
