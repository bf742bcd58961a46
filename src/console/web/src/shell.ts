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
