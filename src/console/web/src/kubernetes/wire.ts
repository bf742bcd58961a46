// Protobuf's wire format.
import type { Binary } from "../bytes";

/** A varint, or the bytes of any other field. */
export type Field = bigint | Binary;

/** The fields of a message by number, each with all its occurrences. Throws if the bytes are no message. */
export function readFields(message: Binary): Map<number, Field[]> {
  let at = 0;
  const take = (length: number): Binary => {
    if (length < 0 || at + length > message.length) throw new Error("a field is cut off");
    at += length;
    return message.slice(at - length, at);
  };
  const varint = (): bigint => {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const byte = take(1).charCodeAt(0);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return BigInt.asIntN(64, value);
    }
    throw new Error("a number is too long");
  };
  const field = (wireType: bigint): Field => {
    if (wireType === 0n) return varint();
    if (wireType === 1n) return take(8);
    if (wireType === 2n) return take(Number(varint()));
    if (wireType === 5n) return take(4);
    throw new Error(`unknown wire type ${wireType}`);
  };
  const fields = new Map<number, Field[]>();
  while (at < message.length) {
    const tag = varint();
    const values = fields.get(Number(tag >> 3n)) ?? [];
    values.push(field(tag & 7n));
    fields.set(Number(tag >> 3n), values);
  }
  return fields;
}
