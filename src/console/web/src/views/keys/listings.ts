// The levels of the tree that have been read. The tree and the table beside it share them.
import { type Signal, signal } from "@preact/signals";
import type { Bytes, Listing } from "../../api";
import { type Binary, toBase64 } from "../../bytes";
import { call, Failure } from "../../client";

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

export class Listings {
  readonly #levels = new Map<Binary, Signal<Level>>();
  readonly #revision: number | undefined;
  readonly #abort = new AbortController();

  constructor(revision: number | undefined) {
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
    let { children, next } = level.peek();
    level.value = { children, next, loading: true, error: null };
    try {
      const asked = { prefix: toBase64(prefix), revision: this.#revision, limit: next ? undefined : FIRST_PAGE };
      let page: Listing;
      // A page ends after some time, even if it is still empty.
      do {
        page = await call("ls", { ...asked, ...next }, this.#abort.signal);
        next = page.next === null ? null : { from: page.next, revision: page.revision };
      } while (page.children.length === 0 && next);
      children = [...children, ...page.children];
      level.value = { children, next, restricted: page.restricted, loading: false, error: null };
    } catch (error) {
      level.value = { children, next, loading: false, error: Failure.from(error) };
    }
  }

  close(): void {
    this.#abort.abort();
  }
}
