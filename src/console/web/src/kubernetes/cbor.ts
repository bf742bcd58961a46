// Decodes the CBOR that kube-apiserver stores with the feature gate CBORServingAndStorage.
import { decode, type TagDecoder } from "cborg";
import { type Binary, toArray, toText } from "../bytes";

/** The tag "self-described CBOR". */
export const CBOR_MAGIC = "\xd9\xd9\xf7";

const binary = (bytes: Uint8Array): Binary => Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");

/** Kubernetes writes text as byte strings, and marks real bytes with tag 22, "show as base64". */
const tags: Record<number, TagDecoder> = {
  22: (content) => {
    const bytes = content();
    return bytes instanceof Uint8Array ? btoa(binary(bytes)) : bytes;
  },
  55799: (content) => content(),
};

function plain(item: unknown): unknown {
  if (item instanceof Uint8Array) return toText(binary(item)) ?? btoa(binary(item));
  if (Array.isArray(item)) return item.map(plain);
  if (!(item instanceof Map)) return item;
  // CBOR sorts names by their length, kubectl by the alphabet.
  const fields = [...item].map(([name, value]) => [String(plain(name)), plain(value)] as const);
  return Object.fromEntries(fields.sort(([a], [b]) => (a < b ? -1 : 1)));
}

/** Returns null if the value is damaged. */
export function decodeCbor(value: Binary): unknown {
  try {
    return plain(decode(toArray(value), { useMaps: true, tags }));
  } catch {
    return null;
  }
}
