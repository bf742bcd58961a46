// The levels of the tree that have been read. The tree and the table beside it share them.

import { type Signal, signal } from "@preact/signals";
import type { Bytes, Listing } from "../../api";
import { type Binary, toBase64 } from "../../bytes";
import { call, Failure } from "../../client";
import { readRoute } from "./LocalCopy";

export interface Level {
  children: Listing["children"];
  /** Where the next page begins, and the revision of the first, which all later pages read too. */
  next: { from: Bytes; revision: number } | null;
  restricted?: boolean;
  loading: boolean;
  error: Failure | null;
}

/** Fills a tall screen. Rendering the server's default of 200 rows would delay the first. */
const FIRST_PAGE = 60;
const PAGE_MAX = 1000;

export class Listings {
  readonly #levels = new Map<Binary, Signal<Level>>();
  readonly #revision: number | undefined;
  readonly #separator: Binary;
  /** The reads under way, one for each level at most. */
  readonly #reads = new Map<Binary, AbortController>();

  constructor(revision: number | undefined, separator: Binary) {
    this.#separator = separator;
    this.#revision = revision;
  }

  /** Begins to read the level if it is new. A component that calls this is rendered again when it arrives. */
  level(prefix: Binary): Level {
    let level = this.#levels.get(prefix);
    if (!level) {
      level = signal<Level>({ children: [], next: null, loading: false, error: null });
      this.#levels.set(prefix, level);
      void this.more(prefix);
    }
    return level.value;
  }

  /** Reads the next page, or tries again after an error. */
  async more(prefix: Binary): Promise<void> {
    const level = this.#levels.get(prefix);
    if (!level || level.peek().loading) return;
    const { children, next } = level.peek();
    level.value = { children, next, loading: true, error: null };
    await this.#read(prefix, level, { children, next }, children.length + 1);
  }

  /** Reads a known level again, as far as it was read. Its rows stay until the new ones arrive. */
  refresh(prefix: Binary): void {
    const level = this.#levels.get(prefix);
    if (!level || level.peek().loading || this.#revision) return;
    void this.#read(prefix, level, { children: [], next: null }, Math.max(level.peek().children.length, 1));
  }

  async #read(
    prefix: Binary,
    level: Signal<Level>,
    { children, next }: Pick<Level, "children" | "next">,
    wanted: number,
  ): Promise<void> {
    this.#reads.get(prefix)?.abort();
    const abort = new AbortController();
    this.#reads.set(prefix, abort);
    const limit = next ? undefined : Math.min(Math.max(wanted, FIRST_PAGE), PAGE_MAX);
    const asked = { prefix: toBase64(prefix), separator: toBase64(this.#separator), revision: this.#revision, limit };
    let end: Pick<Level, "restricted" | "error">;
    try {
      let page: Listing;
      // A page ends after some time, even if it is still empty.
      do {
        page = await call(readRoute("ls"), { ...asked, ...next }, abort.signal);
        next = page.next === null ? null : { from: page.next, revision: page.revision };
        children = [...children, ...page.children];
      } while (children.length < wanted && next);
      end = { restricted: page.restricted, error: null };
    } catch (error) {
      end = { error: Failure.from(error) };
    }
    if (!abort.signal.aborted) level.value = { children, next, loading: false, ...end };
  }

  close(): void {
    for (const read of this.#reads.values()) read.abort();
  }
}
