// The arguments of `quorate ctl` that show what a view shows.
import type { Source } from "./api";
import { type Binary, fromText, printable } from "./bytes";
import type { Scope } from "./url";

type Flag = Binary | false;

const flag = (name: string, value: Binary | number | undefined): Flag => value !== undefined && `--${name}=${value}`;
const sourceFlags = (source: Source, backup: string[]): Flag[] =>
  "revision" in source ? [flag("rev", source.revision)] : [...backup, `--at=${source.moment}`].map(fromText);

/** A key is never taken for a flag. */
function words(name: string, flags: Flag[], key: Binary): Binary[] {
  return [name, ...flags.filter((word) => word !== false), ...(key.startsWith("-") ? ["--"] : []), key];
}

/** For the commands that have `--escaped`, by which they take a NUL byte too. */
function escapable(name: string, flags: Flag[], key: Binary, search?: Binary): Binary[] {
  const spell = (binary: Binary): Binary => fromText(printable(binary));
  if ([key, search ?? ""].every((binary) => spell(binary) === binary))
    return words(name, [...flags, flag("search", search)], key);
  return words(name, [...flags, "--escaped", flag("search", search && spell(search))], spell(key));
}

export const commands = {
  get: (key: Binary, revision?: number) => words("get", [flag("rev", revision)], key),
  watch: ({ key, prefix }: Scope, from?: number) => words("watch", [prefix && "--prefix", flag("rev", from)], key),
  ls: (prefix: Binary, revision?: number) => escapable("ls", [flag("rev", revision)], prefix),
  search: (prefix: Binary, text: Binary, values: boolean, revision?: number) =>
    escapable("ls", [flag("rev", revision), values && "--in=both", "--ignore-case"], prefix, text),
  du: (prefix: Binary, depth: number | "kinds", revision?: number) =>
    escapable("du", [depth === "kinds" ? "--kinds" : flag("depth", depth), flag("rev", revision)], prefix),
  history: ({ key, prefix }: Scope) => escapable("history", [prefix && "--prefix"], key),
  diff: ({ key, prefix }: Scope, from: Source, to: number | undefined, backup: string[]) =>
    escapable("diff", [prefix && "--prefix", ...sourceFlags(from, backup), flag("to-rev", to)], key),
  revert: ({ key, prefix }: Scope, to: Source, deleteNewer: boolean, backup: string[]) =>
    escapable("revert", [prefix && "--prefix", ...sourceFlags(to, backup), deleteNewer && "--delete-newer"], key),
};
