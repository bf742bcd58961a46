// Copied commands hold stored keys, which anybody may have chosen. Each must reach the program as one unchanged argument.
import { type Binary, escapeBytes, INVISIBLE, toText } from "./bytes";

function quote(word: Binary): string {
  if (/^[\w/.:,+@-][\w/.:,+@=-]*$/.test(word)) return word;
  const text = toText(word);
  if (text !== null && !INVISIBLE.test(text) && !text.includes("\\")) return `'${text.replaceAll("'", `'\\''`)}'`;
  // No raw quote or control character is left, so a shell without $'…' sees a wrong key, but never a second command.
  return `$'${word.replace(/[^ -~]|['\\!]/g, escapeBytes)}'`;
}

/** The words as a line for bash or zsh, or null if one has a NUL byte, which no argument can hold. */
export function commandLine(words: Binary[]): string | null {
  return words.some((word) => word.includes("\0")) ? null : words.map(quote).join(" ");
}

/**
 * The line that runs `words` behind `Session.command`. `ctl` refuses a global flag whose variable
 * is exported, so these flags become assignments, which replace the variables for this command.
 */
export function ctlLine(connection: Binary[], words: Binary[]): string | null {
  const end = words.includes("--") ? words.indexOf("--") : words.length;
  const isGlobal = (word: Binary, index: number): boolean =>
    index < end && /^--(write-out|command-timeout)=/.test(word);
  // An exported domain would win over the endpoints, and may lead to another cluster.
  const settings = new Map([["DISCOVERY_SRV", ""]]);
  for (const flag of [...connection.slice(2), ...words.filter(isGlobal)]) {
    const [, name = "", value = "true"] = /^--([a-z-]+)(?:=(.*))?$/s.exec(flag) ?? [];
    settings.set(name.toUpperCase().replaceAll("-", "_"), quote(value));
  }
  const line = commandLine([...connection.slice(0, 2), ...words.filter((word, index) => !isGlobal(word, index))]);
  return line && [...[...settings].map(([name, value]) => `ETCDCTL_${name}=${value}`), line].join(" ");
}
