// Live watches. A view has at most one, so its WebSocket is the only one of the page.
import { useEffect, useRef, useState } from "preact/hooks";
import type { WatchCommand, WatchEvent, WatchMessage } from "./api";
import { toBase64 } from "./bytes";
import { Failure, setToken, token } from "./client";
import type { Scope } from "./url";

/** "blocked": the WebSocket does not open, and is tried again. */
export type WatchState = "connecting" | "blocked" | "live" | Failure;

const RETRY_MS = 1000;
/** A proxy may leave the handshake unanswered. */
const HANDSHAKE_MS = 10_000;

/** Watches from revision `from`, or from now. After a lost connection, it goes on behind the last event. */
export function useWatch(
  scope: Scope | null,
  from: number | undefined,
  onEvents: (events: WatchEvent[], skipped: number) => void,
): WatchState {
  const [state, setState] = useState<WatchState>("connecting");
  const listener = useRef(onEvents);
  listener.current = onEvents;

  useEffect(() => {
    if (!scope) return;
    let next = from;
    let socket: WebSocket;
    let retry: ReturnType<typeof setTimeout> | undefined;
    const stop = (): void => {
      clearTimeout(retry);
      socket.onclose = null;
      socket.close();
    };
    const receive = (message: WatchMessage): void => {
      if (message.type === "watching") {
        next ??= message.revision + 1;
        setState("live");
      } else if (message.type === "events") {
        const last = message.events.at(-1);
        if (last) next = last.revision + 1;
        listener.current(message.events, message.skipped);
      } else if (message.error.code === "unavailable") {
        socket.close();
      } else {
        stop();
        setState(new Failure(message.error));
        if (message.error.code === "login") setToken(null);
      }
    };
    const connect = (): void => {
      let opened = false;
      retry = setTimeout(() => setState("blocked"), HANDSHAKE_MS);
      socket = new WebSocket(new URL("api/watch", location.href).href.replace(/^http/, "ws"));
      socket.onopen = () => {
        opened = true;
        clearTimeout(retry);
        setState("connecting");
        const key = toBase64(scope.key);
        const command: WatchCommand = {
          type: "watch",
          id: 1,
          key,
          prefix: scope.prefix,
          from: next,
          token: token.peek() ?? undefined,
        };
        socket.send(JSON.stringify(command));
      };
      socket.onmessage = (event: MessageEvent<string>) => receive(JSON.parse(event.data));
      socket.onclose = () => {
        clearTimeout(retry);
        setState(opened ? "connecting" : "blocked");
        retry = setTimeout(connect, RETRY_MS);
      };
    };
    setState("connecting");
    connect();
    return stop;
  }, [scope?.key, scope?.prefix, from]);
  return state;
}
