// What a value is, and how it is shown and edited.

import { stringify } from "yaml";
import type { Entry } from "./api";
import { type Binary, fromBase64, fromText, hexDump, parseHex, printable, toHex, toText } from "./bytes";
import { compactJson, indentJson, isJson, isObject, parseExact, parses } from "./json";
import { CBOR_MAGIC, COMPRESSED_MAGIC, ENCRYPTED_MAGIC, PROTOBUF_MAGIC } from "./kubernetes/magic";

export type Language = "json" | "yaml" | "text" | "hex";

/** A value, with the JSON of its Kubernetes object if the server has decoded one. */
export interface Stored {
  value: Binary;
  object?: string | null;
}

export const storedOf = ({ value, object }: Entry): Stored => ({ value: fromBase64(value), object });

export interface Shown {
  /** Such as "JSON" or "Kubernetes Pod". */
  label: string;
  language: Language;
  text: string;
  /** An edit would bypass the checks of the API server. */
  kubernetes: boolean;
  /** `text` is masked unless it was asked to be revealed, and no other form of the value may be shown until then. */
  secret: boolean;
}

const MASK = "••••••••";
/** The fields that say what an object or an item is. They lead, as in a manifest. */
const LEADING = ["apiVersion", "kind", "name", "namespace", "metadata"];

/** Text for people: control characters other than white space and escape mean that it is not. */
function readableText(value: Binary): string | null {
  // biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it looks for
  return /[\x00-\x08\x0e-\x1a\x1c-\x1f]/.test(value) ? null : toText(value);
}

function masked(secret: Record<string, unknown>): Record<string, unknown> {
  const hide = (value: unknown): unknown =>
    isObject(value) ? Object.fromEntries(Object.keys(value).map((name) => [name, MASK])) : MASK;
  const open = ["apiVersion", "kind", "metadata", "type", "immutable"];
  const copy = Object.fromEntries(Object.entries(secret).map(([k, v]) => [k, open.includes(k) ? v : hide(v)]));
  // kubectl and other tools keep a copy of the whole Secret in an annotation.
  if (isObject(secret.metadata) && secret.metadata.annotations) {
    copy.metadata = { ...secret.metadata, annotations: hide(secret.metadata.annotations) };
  }
  return copy;
}

/** The server sends fields in the order of the alphabet. */
function withNamesFirst(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(withNamesFirst);
  if (!isObject(value)) return value;
  const names = new Set([...LEADING.filter((name) => name in value), ...Object.keys(value)]);
  return Object.fromEntries([...names].map((name) => [name, withNamesFirst(value[name])]));
}

function showObject(object: Record<string, unknown>, reveal: boolean): Shown {
  const secret = object.kind === "Secret";
  const text = stringify(secret && !reveal ? masked(object) : object, {
    lineWidth: 0,
    indentSeq: false,
    version: "1.1",
  });
  return {
    label: `Kubernetes ${printable(fromText(String(object.kind)))}`,
    language: "yaml",
    text,
    kubernetes: true,
    secret,
  };
}

/** Custom resources are stored as JSON, and so is everything with `--storage-media-type=application/json`. */
function jsonObject(key: Binary, text: string): Record<string, unknown> | null {
  if (!text.includes('"apiVersion"')) return null;
  const object = parseExact(text);
  if (!isObject(object) || typeof object.kind !== "string" || !isObject(object.metadata)) return null;
  return key.startsWith("/registry/") || "uid" in object.metadata || object.kind === "Secret" ? object : null;
}

/** Damaged, too large, or nested too deeply. It may be a Secret. */
function undecodable(value: Binary, reveal: boolean): Shown {
  const text = reveal ? hexDump(value) : MASK;
  return { label: "Kubernetes, not decodable", language: "hex", text, kubernetes: true, secret: true };
}

export function show(key: Binary, { value, object }: Stored, reveal = false): Shown {
  const plain = { kubernetes: false, secret: false };
  if (value.startsWith(ENCRYPTED_MAGIC)) {
    return { ...plain, label: "Kubernetes, encrypted", language: "hex", text: hexDump(value), kubernetes: true };
  }
  const text = readableText(value);
  try {
    const decoded = object && withNamesFirst(parseExact(object));
    if (isObject(decoded)) return showObject(decoded, reveal);
    if (value.startsWith(PROTOBUF_MAGIC) || value.startsWith(COMPRESSED_MAGIC)) return undecodable(value, reveal);
    if (value.startsWith(CBOR_MAGIC) && key.startsWith("/registry/")) return undecodable(value, reveal);
    if (text === null) return { ...plain, label: "Binary", language: "hex", text: hexDump(value) };
    if (!isJson(text)) return { ...plain, label: "Text", language: "text", text };
    const parsed = jsonObject(key, text);
    return parsed ? showObject(parsed, reveal) : { ...plain, label: "JSON", language: "json", text: indentJson(text) };
  } catch {
    return undecodable(value, reveal);
  }
}

/** One line about a value of which only the beginning may be known. Of a Kubernetes object it tells only the kind. */
export function preview(key: Binary, beginning: Binary): string {
  if (beginning.startsWith(ENCRYPTED_MAGIC)) return "Kubernetes, encrypted";
  if (beginning.startsWith(COMPRESSED_MAGIC)) return "Kubernetes, compressed";
  if (beginning.startsWith(PROTOBUF_MAGIC))
    return `Kubernetes ${/[A-Z][A-Za-z]+/.exec(beginning.slice(8, 100))?.[0] ?? "object"}`;
  if (key.startsWith("/registry/secrets/") || /"kind"\s*:\s*"Secret"/.test(beginning)) return "Kubernetes Secret";
  // A Secret's data comes before its kind.
  if (beginning.startsWith(CBOR_MAGIC)) return key.startsWith("/registry/") ? "Kubernetes object" : "CBOR";
  return printable(
    beginning
      .slice(0, 200)
      .replace(/[ \t\r\n]+/g, " ")
      .replace(/^ | $/g, ""),
  );
}

/** A value in the editor. All bytes that are not edited come back from it as they were. */
export interface Draft {
  language: Language;
  text: string;
  /** The stored JSON has no white space between its tokens, so removing all of it undoes the indentation exactly. */
  indented?: boolean;
}

export function toDraft(value: Binary, indent = true): Draft {
  const text = readableText(value);
  if (text === null) return { language: "hex", text: toHex(value) };
  if (!isJson(text)) return { language: "text", text };
  const indented = indent && compactJson(text) === text;
  return { language: "json", text: indented ? indentJson(text) : text, indented };
}

/** Throws if the text does not fit its form. */
export function fromDraft({ language, text, indented }: Draft): Binary {
  if (language === "hex") return parseHex(text);
  if (indented && !parses(text))
    throw new Error(`This is not valid JSON. Correct it, or discard it and edit the value "As stored".`);
  return fromText(indented ? compactJson(text) : text);
}
