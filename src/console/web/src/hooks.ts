import type { RefObject } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import type { Routes } from "./api";
import { call, Failure, type Reply, type Request } from "./client";

export interface Loaded<T> {
  /** Null until the first answer. It stays during a reload. */
  data: T | null;
  error: Failure | null;
  reload: () => void;
}

/** Runs `load` whenever `identity` changes, and cancels it when its answer is no longer wanted. */
export function useLoad<T>(identity: unknown, load: (abort: AbortSignal) => Promise<T>): Loaded<T> {
  const id = JSON.stringify(identity);
  const [round, setRound] = useState(0);
  const [state, setState] = useState<{ id: string; data: T | null; error: Failure | null } | null>(null);
  useLayoutEffect(() => {
    const abort = new AbortController();
    load(abort.signal).then(
      (data) => abort.signal.aborted || setState({ id, data, error: null }),
      (error) => abort.signal.aborted || setState({ id, data: null, error: Failure.from(error) }),
    );
    return () => abort.abort();
  }, [id, round]);
  const current = state?.id === id ? state : null;
  return { data: current?.data ?? null, error: current?.error ?? null, reload: () => setRound((n) => n + 1) };
}

export function useCall<R extends keyof Routes>(name: R, request: Request<R>): Loaded<Reply<R>> {
  return useLoad([name, request], (abort) => call(name, request, abort));
}

/** Reloads some time after each answer, so that slow answers do not pile up. */
export function useRefresh(loaded: Loaded<unknown>, milliseconds: number, wanted = true): void {
  useEffect(() => {
    if (!wanted) return;
    if (loaded.error ? loaded.error.code !== "unavailable" : !loaded.data) return;
    // A hidden tab makes no call, which would keep its token from expiring.
    const reload = (): void => {
      if (document.hidden) document.addEventListener("visibilitychange", reload, { once: true });
      else loaded.reload();
    };
    const timer = setTimeout(reload, milliseconds);
    return () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", reload);
    };
  }, [loaded.data, loaded.error, wanted]);
}

export interface Action {
  busy: boolean;
  error: Failure | null;
  run: (work: () => Promise<void>) => void;
  /** Forgets the error. */
  clear: () => void;
}

/** The state of something that the user starts, such as a save. */
export function useAction(): Action {
  const [state, setState] = useState<{ busy: boolean; error: Failure | null }>({ busy: false, error: null });
  const run = (work: () => Promise<void>): void => {
    if (state.busy) return;
    setState({ busy: true, error: null });
    work().then(
      () => setState({ busy: false, error: null }),
      (error) => setState({ busy: false, error: Failure.from(error) }),
    );
  };
  return { ...state, run, clear: () => setState((old) => (old.error ? { ...old, error: null } : old)) };
}

export function useWidth(element: RefObject<HTMLElement | null>): number {
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(Math.floor(entry?.contentRect.width ?? 0)));
    if (element.current) observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return width;
}
