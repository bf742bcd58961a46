// Keys and values are any bytes. This file converts between their forms without losing one.
import type { Bytes } from "./api";

/** Bytes as a string with one character from 0 to 255 for each, so that they compare, slice and sort as the store does. */
export type Binary = string;

export const fromBase64 = (bytes: Bytes): Binary => atob(bytes);
export const toBase64 = (binary: Binary): Bytes => btoa(binary) as Bytes;

export function toArray(binary: Binary): Uint8Array<ArrayBuffer> {
  const array = new Uint8Array(binary.length);
  for (let i = 0; i < binary.length; i++) array[i] = binary.charCodeAt(i);
  return array;
}

export function fromText(text: string): Binary {
  let binary = "";
  for (const byte of new TextEncoder().encode(text)) binary += String.fromCharCode(byte);
  return binary;
}

// Without ignoreBOM, the decoder would drop a byte order mark, and saving would remove it.
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** The text that these bytes are in UTF-8, or null if they are none. */
export function toText(binary: Binary): string | null {
  try {
    return utf8.decode(toArray(binary));
  } catch {
    return null;
  }
}

export const hexByte = (byte: string): string => byte.charCodeAt(0).toString(16).padStart(2, "0");
export const escapeBytes = (binary: Binary): string => binary.replace(/./gs, (byte) => `\\x${hexByte(byte)}`);

/** Characters that cannot be seen, or that move the text around them. */
export const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800]/u;

/** Shows any bytes on one line. Different bytes never give the same text, and `parsePrintable` gives them back. */
export function printable(binary: Binary): string {
  const suspect = / +|\\|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g;
  const text = binary.replace(suspect, (bytes, at: number) => {
    if (bytes === "\\") return "\\\\";
    if (bytes.startsWith(" ")) return at === 0 || at + bytes.length === binary.length ? escapeBytes(bytes) : bytes;
    const character = toText(bytes);
    return character === null || INVISIBLE.test(character) ? escapeBytes(bytes) : character;
  });
  // "e" with a combining accent looks like "é". Only the composed form is shown as a letter.
  return text.replace(/[ -~]?[^ -~]+/gu, (run) =>
    run === run.normalize() ? run : run.replace(/[^ -~]+/u, (rest) => escapeBytes(fromText(rest))),
  );
}

/** Reads a key as typed: `\xNN` is a byte, `\\` a backslash, and any other backslash is itself. */
export function parsePrintable(text: string): Binary {
  return fromText(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, hex?: string) =>
    hex ? String.fromCharCode(Number.parseInt(hex, 16)) : "\\",
  );
}

const rows = (binary: Binary): Binary[] => binary.match(/.{1,16}/gs) ?? [];
const hexRow = (row: Binary): string => [...row].map(hexByte).join(" ");

/** Hexadecimal bytes, for editing. */
export const toHex = (binary: Binary): string => rows(binary).map(hexRow).join("\n");

export function parseHex(text: string): Binary {
  const bad = text.split(/\s+/).find((word) => !/^([0-9a-f]{2})*$/i.test(word));
  if (bad !== undefined) throw new Error(`"${bad.slice(0, 20)}" is not hexadecimal. Write each byte as two digits.`);
  return text.replace(/\s+/g, "").replace(/../g, (hex) => String.fromCharCode(Number.parseInt(hex, 16)));
}

/** Offsets, bytes and their ASCII, for reading. */
export function hexDump(binary: Binary): string {
  const line = (row: Binary, index: number): string =>
    `${(index * 16).toString(16).padStart(6, "0")}  ${hexRow(row).padEnd(47)}  ${row.replace(/[^ -~]/g, "·")}`;
  return rows(binary).map(line).join("\n");
}

/** The folders that hold a key, outermost first: "a/b/c" is in "a/" and "a/b/". */
export function foldersOf(key: Binary, separator: Binary): Binary[] {
  if (separator === "") return [];
  let end = 0;
  return key
    .split(separator)
    .slice(0, -1)
    .map((segment) => {
      end += segment.length + separator.length;
      return key.slice(0, end);
    });
}

/** The innermost folder of `foldersOf`, or the empty prefix. */
export const folderOf = (key: Binary, separator: Binary): Binary => foldersOf(key, separator).at(-1) ?? "";
