// A view's URL is a fragment such as "#/keys?key=/a/b&rev=7". Parameters are bytes, which URLSearchParams would damage.
import { type Binary, fromText, hexByte } from "./bytes";

export type View =
  "cluster" | "keys" | "space" | "leases" | "watch" | "access" | "history" | "diff" | "revert" | "undo";
export type Params = Partial<Record<string, Binary>>;
/** What is undefined or false is left out of a URL. */
export type LinkParams = Record<string, Binary | number | boolean | undefined>;

export interface Route {
  view: string;
  params: Params;
}

export function href(view: View, params: LinkParams = {}): string {
  const pairs = Object.entries(params).flatMap(([name, value]) => {
    if (value === undefined || value === false) return [];
    return `${name}=${String(value).replace(/[^\w/.:~-]/g, (byte) => `%${hexByte(byte).toUpperCase()}`)}`;
  });
  return pairs.length > 0 ? `#/${view}?${pairs.join("&")}` : `#/${view}`;
}

export function parseRoute(fragment: string): Route {
  const [, view, query = ""] = /^#?\/?([^?]*)\??(.*)$/s.exec(fromText(fragment)) ?? [];
  const params: Params = {};
  for (const [, name = "", value = ""] of query.matchAll(/([^&=]+)=([^&]*)/g)) {
    params[name] = value.replace(/%([0-9a-f]{2})/gi, (_, hex: string) => String.fromCharCode(Number.parseInt(hex, 16)));
  }
  return { view: view || "cluster", params };
}

/** A revision as typed or copied, also with thousands separators. Undefined if it is none. */
export function parseRevision(text: string | undefined): number | undefined {
  const digits = text?.trim().replace(/[, _](?=\d{3}\b)/g, "") ?? "";
  return /^\d{1,15}$/.test(digits) && Number(digits) > 0 ? Number(digits) : undefined;
}

/** A single key, or all keys with a prefix. */
export interface Scope {
  key: Binary;
  prefix: boolean;
}

export const scopeParams = ({ key, prefix }: Scope): LinkParams => (prefix ? { prefix: key } : { key });

/** The keys that a URL names, or else all keys. */
export const parseScope = ({ key, prefix = "" }: Params): Scope =>
  key ? { key, prefix: false } : { key: prefix, prefix: true };
