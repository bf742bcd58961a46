import { useEffect, useRef, useState } from "preact/hooks";
import { Failure } from "./client";

export interface Pages<Item, Last> {
  items: Item[];
  /** The newest reply. Null before the first. */
  last: Last | null;
  loading: boolean;
  error: Failure | null;
  /** More pages exist. */
  incomplete: boolean;
  more: () => void;
  stop: () => void;
}

/**
 * Gathers the pages of a list. The server ends a page after some time even if it is empty, so each `more` goes on
 * until it has `wanted` new items. To begin again, give the component another key.
 */
export function usePages<Item, Reply extends { next: unknown }>(
  wanted: number,
  load: (previous: Reply | null, abort: AbortSignal) => Promise<Reply>,
  itemsOf: (reply: Reply) => Item[],
): Pages<Item, Reply> {
  const [state, setState] = useState({
    items: [] as Item[],
    last: null as Reply | null,
    loading: true,
    error: null as Failure | null,
  });
  const running = useRef<AbortController | null>(null);
  const stop = (): void => {
    running.current?.abort();
    setState((old) => ({ ...old, loading: false }));
  };
  const more = async (): Promise<void> => {
    running.current?.abort();
    running.current = new AbortController();
    const { signal } = running.current;
    let { items, last } = state;
    try {
      do {
        setState({ items, last, loading: true, error: null });
        last = await load(last, signal);
        items = [...items, ...itemsOf(last)];
      } while (last.next !== null && items.length < state.items.length + wanted);
      if (!signal.aborted) setState({ items, last, loading: false, error: null });
    } catch (error) {
      if (!signal.aborted) setState({ items, last, loading: false, error: Failure.from(error) });
    }
  };
  useEffect(() => {
    void more();
    return () => running.current?.abort();
  }, []);
  return { ...state, incomplete: state.last?.next !== null, more, stop };
}
