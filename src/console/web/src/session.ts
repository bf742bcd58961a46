// Who is looking, and whether they have pressed "Edit".
import { signal } from "@preact/signals";
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Session } from "./api";

export const SessionContext = createContext<Session | null>(null);

export function useSession(): Session {
  const session = useContext(SessionContext);
  if (!session) throw new Error("a view is shown before the session is known");
  return session;
}

/** No control that writes is enabled while this is false. It is not remembered: each visit begins read-only. */
export const editing = signal(false);
