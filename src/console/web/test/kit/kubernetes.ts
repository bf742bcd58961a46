// Writes objects as kube-apiserver stores them.
import { type Binary, fromText } from "../../src/bytes";
import { MAGIC } from "../../src/kubernetes/decode";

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
  MAGIC + encode({ 1: { 1: apiVersion, 2: kind }, 2: object });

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
