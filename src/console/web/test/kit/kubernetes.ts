// Writes objects as kube-apiserver stores them.
import { encode as encodeCbor, Token, Type } from "cborg";
import { type Binary, fromText } from "../../src/bytes";
import { CBOR_MAGIC, PROTOBUF_MAGIC } from "../../src/kubernetes/magic";

const varint = (n: number): Binary =>
  n < 128 ? String.fromCharCode(n) : String.fromCharCode((n % 128) + 128) + varint(Math.floor(n / 128));

/** A protobuf message by its field numbers. A list is a repeated field. */
export interface Message {
  [number: number]: Value | Value[];
}
type Value = number | string | Message;

function encode(message: Message): Binary {
  const field = (number: number, value: Value): Binary => {
    if (typeof value === "number") return varint(number * 8) + varint(value);
    const bytes = typeof value === "string" ? fromText(value) : encode(value);
    return varint(number * 8 + 2) + varint(bytes.length) + bytes;
  };
  return Object.entries(message)
    .flatMap(([number, values]) => [values].flat().map((value) => field(Number(number), value)))
    .join("");
}

export const entries = (map: Record<string, string | Message>): Message[] =>
  Object.entries(map).map(([key, value]) => ({ 1: key, 2: value }));

export const stored = (apiVersion: string, kind: string, object: Message): Binary =>
  PROTOBUF_MAGIC + encode({ 1: { 1: apiVersion, 2: kind }, 2: object });

/** A Secret that holds the password in its data, and in an annotation as `kubectl apply` leaves it. */
export function secret(name: string, password: string): Binary {
  const annotations = entries({
    "kubectl.kubernetes.io/last-applied-configuration": JSON.stringify({ stringData: { password } }),
  });
  return stored("v1", "Secret", {
    1: { 1: name, 3: "default", 12: annotations },
    2: entries({ password }),
    3: "Opaque",
  });
}

/** With all text as byte strings, as Kubernetes writes it. */
export function cbor(object: object): Binary {
  const string = (text: string): Token[] => [new Token(Type.bytes, new TextEncoder().encode(text))];
  return CBOR_MAGIC + Buffer.from(encodeCbor(object, { typeEncoders: { string } })).toString("latin1");
}

/** A custom resource. */
export const widget = (color: string, metadata: object = {}): object => ({
  apiVersion: "example.com/v1",
  kind: "Widget",
  metadata: { managedFields: [{ manager: `painter-${color}`, operation: "Update" }], name: "w", ...metadata },
  spec: { color },
});
