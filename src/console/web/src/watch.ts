// Live watches. A view has at most one, so its WebSocket is the only one of the page.
import { useEffect, useRef, useState } from "preact/hooks";
import type { WatchCommand, WatchEvent, WatchMessage } from "./api";
import { toBase64 } from "./bytes";
import { askForLogin, Failure, token } from "./client";
import type { Scope } from "./url";

/** "blocked": the WebSocket does not open, and is tried again. "unanswered": it is open, but may miss changes. */
export type WatchState = "connecting" | "blocked" | "live" | "unanswered" | Failure;

interface Listener {
  events: (events: WatchEvent[], skipped: number) => void;
  /** These revisions were compacted before the watch had seen them. It goes on behind them. */
  gap: (first: number, last: number) => void;
}

const RETRY_MS = 1000;
/** A proxy may leave the handshake unanswered. */
const HANDSHAKE_MS = 10_000;
const CHECK_MS = 2500;
/** After so many checks without an answer the watch is not live, and after so many it gets a new socket. */
const [CHECKS_LATE, CHECKS_LOST] = [3, 16];
/** The server takes commands of 64 KiB. */
const KEY_MAX = 32 * 1024;

const TOO_LONG = new Failure({
  code: "invalid",
  message: "the console cannot watch a key of more than 32 KiB",
  hint: "Watch a prefix of it, or use the command below.",
});

/** Watches from revision `from`, or from now. After a lost connection, it goes on behind what it has seen. */
export function useWatch(scope: Scope | null, from: number | undefined, listener: Listener): WatchState {
  const [state, setState] = useState<WatchState>("connecting");
  const latest = useRef(listener);
  latest.current = listener;

  useEffect(() => {
    if (!scope) return;
    if (scope.key.length > KEY_MAX) return setState(TOO_LONG);
    const used = token.peek();
    let next = from;
    let socket: WebSocket;
    let retry: ReturnType<typeof setTimeout> | undefined;
    let unanswered = 0;
    const send = (command: WatchCommand): void => socket.send(JSON.stringify(command));
    const watch = (): void =>
      send({
        type: "watch",
        id: 1,
        key: toBase64(scope.key),
        prefix: scope.prefix,
        from: next,
        token: used ?? undefined,
      });
    const close = (): void => {
      clearTimeout(retry);
      socket.onclose = null;
      socket.close();
    };
    const reconnect = (meanwhile: WatchState): void => {
      close();
      setState(meanwhile);
      retry = setTimeout(connect, RETRY_MS);
    };
    const checks = setInterval(() => {
      // A check uses the token, which would never expire in a forgotten tab.
      if (document.hidden || socket.readyState !== WebSocket.OPEN) return;
      if (unanswered >= CHECKS_LATE) setState("unanswered");
      if (++unanswered % CHECKS_LOST === 0) reconnect("unanswered");
      else send({ type: "check", id: 1 });
    }, CHECK_MS);
    const stop = (): void => {
      clearInterval(checks);
      close();
    };
    const receive = (message: WatchMessage): void => {
      if (message.type === "watching") {
        next ??= message.revision + 1;
        // A member without a quorum takes a watch too.
        setState(unanswered > CHECKS_LATE ? "unanswered" : "live");
      } else if (message.type === "current") {
        if (message.revision !== null) next = Math.max(next ?? 0, message.revision + 1);
        unanswered = 0;
        setState("live");
      } else if (message.type === "events") {
        const last = message.events.at(-1);
        if (last) next = last.revision + 1;
        latest.current.events(message.events, message.skipped);
      } else if (message.oldest && next && message.oldest > next) {
        latest.current.gap(next, message.oldest - 1);
        next = message.oldest;
        watch();
      } else if (message.error.code === "unavailable") {
        reconnect("connecting");
      } else {
        stop();
        setState(new Failure(message.error));
        if (message.error.code === "login") askForLogin(used, message.error.hint);
      }
    };
    const connect = (): void => {
      let opened = false;
      retry = setTimeout(() => reconnect("blocked"), HANDSHAKE_MS);
      socket = new WebSocket(new URL("api/watch", location.href).href.replace(/^http/, "ws"));
      socket.onopen = () => {
        opened = true;
        clearTimeout(retry);
        setState("connecting");
        watch();
      };
      socket.onmessage = (event: MessageEvent<string>) => receive(JSON.parse(event.data));
      socket.onclose = () => reconnect(opened ? "connecting" : "blocked");
    };
    setState("connecting");
    connect();
    return stop;
  }, [scope?.key, scope?.prefix, from]);
  return state;
}
