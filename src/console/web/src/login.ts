// The beginning and the end of a session. Nothing that one user has seen or typed stays for the next.
import { signal } from "@preact/signals";
import type { Session } from "./api";
import { askForLogin, call, loginReason, setToken, token } from "./client";

/** In localStorage, the time of the last logout in any tab. In sessionStorage, what it was at this tab's login. */
const LOGOUT = "quorate-logout";
const REASON = "quorate-login-reason";

/** The page is being loaded anew, and shows nothing meanwhile. */
export const leaving = signal(false);

/** Only a new page is sure to have nothing in its memory. The URL's fragment names keys, so it goes too. */
function startAfresh(): void {
  leaving.value = true;
  location.replace(location.pathname);
}

/** Lets the browser ask before it drops unsaved text, unless the session is over. */
export function guardUnsaved(hasAny: () => boolean): void {
  addEventListener("beforeunload", (event) => hasAny() && !leaving.peek() && event.preventDefault());
}

const lastLogout = (): string => localStorage.getItem(LOGOUT) ?? "";

export async function logIn(user: string, password: string): Promise<void> {
  const reply = await call("login", { user, password });
  sessionStorage.setItem(LOGOUT, lastLogout());
  loginReason.value = null;
  setToken(reply.token);
}

function endSession(): void {
  if (token.peek()) call("logout", {}).catch(() => null);
  sessionStorage.removeItem(LOGOUT);
  startAfresh();
  setToken(null);
}

/** Ends the sessions of all tabs. */
export function logOut(): void {
  localStorage.setItem(LOGOUT, String(Date.now()));
  endSession();
}

function followLogout(): void {
  if ((sessionStorage.getItem(LOGOUT) ?? lastLogout()) === lastLogout()) return;
  sessionStorage.setItem(REASON, "You have logged out in another tab.");
  endSession();
}

loginReason.value = sessionStorage.getItem(REASON);
sessionStorage.removeItem(REASON);
// A tab that was closed, frozen or elsewhere at the logout has missed its event.
followLogout();
for (const event of ["storage", "pageshow", "visibilitychange"]) addEventListener(event, followLogout);

/** The last user for whom this page has shown anything. */
let shownTo: { user: string; byLogin: boolean } | null = null;

export async function loadSession(abort: AbortSignal): Promise<Session> {
  const used = token.peek();
  const session = await call("session", {}, abort);
  const { needsLogin, user } = session;
  if (needsLogin) {
    if (used) askForLogin(used, "The session has expired, or the user or its password has changed.");
    return session;
  }
  // While authentication is off, the same visitor has a name only when there is no leader to say so.
  const isAnother = user === null ? shownTo?.byLogin && !used : shownTo && shownTo.user !== user;
  if (isAnother) startAfresh();
  else if (user !== null) shownTo = { user, byLogin: used !== null };
  return session;
}
