// The arguments of `quorate ctl` that show what a view shows.
import type { PlanOptions, Source } from "./api";
import { type Binary, fromText, printable } from "./bytes";
import type { Scope } from "./url";

type Flag = Binary | false;
/** A flag whose value is any bytes. */
type ByteFlag = [name: string, value: Binary];

const flag = (name: string, value: Binary | number | undefined): Flag => value !== undefined && `--${name}=${value}`;
const sourceFlags = (source: Source, backup: string[]): Flag[] =>
  "revision" in source ? [flag("rev", source.revision)] : [...backup, `--at=${source.moment}`].map(fromText);

/** A key is never taken for a flag. */
function words(name: string, flags: Flag[], key: Binary): Binary[] {
  return [name, ...flags.filter((word) => word !== false), ...(key.startsWith("-") ? ["--"] : []), key];
}

/** For the commands that have `--escaped`, by which they take a NUL byte too. */
function escapable(name: string, flags: Flag[], key: Binary, byteFlags: ByteFlag[] = []): Binary[] {
  const spell = (binary: Binary): Binary => fromText(printable(binary));
  const escaped = [key, ...byteFlags.map(([, value]) => value)].some((binary) => spell(binary) !== binary);
  const spelled = byteFlags.map(([flagName, value]) => flag(flagName, spell(value)));
  return words(name, [...flags, escaped && "--escaped", ...spelled], spell(key));
}

const delimiter = (separator: Binary): ByteFlag[] => (separator === "/" ? [] : [["delimiter", separator]]);

/** The options of a plan, and what the user has ticked in it. */
export interface Choices extends PlanOptions {
  exclude?: Binary[];
  overwrite?: Binary[];
  overwriteAll?: boolean;
}

function planned(name: string, flags: Flag[], { key, prefix }: Scope, choices: Choices): Binary[] {
  const switches = (["deleteNewer", "onlyMissing", "withLeases", "unmarked", "overwriteAll"] as const)
    .filter((option) => choices[option])
    .map((option) => `--${option.replace(/[A-Z]/, "-$&").toLowerCase()}`);
  const keys = (["exclude", "overwrite"] as const).flatMap((list) =>
    (choices[list] ?? []).map((listed): ByteFlag => [list, listed]),
  );
  return escapable(name, [...flags, prefix && "--prefix", ...switches], key, keys);
}

export const commands = {
  get: (key: Binary, revision?: number) => words("get", [flag("rev", revision)], key),
  localGet: ({ key, prefix }: Scope, revision?: number) =>
    words("get", ["--consistency=s", prefix && "--prefix", prefix && "--keys-only", flag("rev", revision)], key),
  watch: ({ key, prefix }: Scope, from?: number) => words("watch", [prefix && "--prefix", flag("rev", from)], key),
  ls: (prefix: Binary, separator: Binary, revision?: number) =>
    escapable("ls", [flag("rev", revision)], prefix, delimiter(separator)),
  search: (prefix: Binary, text: Binary, values: boolean, revision?: number) =>
    escapable("ls", [flag("rev", revision), values && "--in=both", "--ignore-case"], prefix, [["search", text]]),
  du: (prefix: Binary, separator: Binary, depth: number | "kinds", revision?: number) =>
    escapable(
      "du",
      [depth === "kinds" ? "--kinds" : flag("depth", depth), flag("rev", revision)],
      prefix,
      delimiter(separator),
    ),
  history: ({ key, prefix }: Scope, before?: number) =>
    escapable("history", [prefix && "--prefix", flag("rev", before)], key),
  diff: ({ key, prefix }: Scope, from: Source, to: number | undefined, backup: string[]) =>
    escapable("diff", [prefix && "--prefix", ...sourceFlags(from, backup), flag("to-rev", to)], key),
  revert: (scope: Scope, to: Source, backup: string[], choices: Choices) =>
    planned("revert", sourceFlags(to, backup), scope, choices),
  undo: (scope: Scope, first: number, last: number | undefined, choices: Choices) => {
    const range = [last ? `${first}..${last}` : String(first)];
    if (scope.key !== "") return planned("undo", range, scope, choices);
    // Without a key, it covers all keys.
    return planned("undo", range, { key: "", prefix: false }, choices).slice(0, -1);
  },
};
