// Decodes what kube-apiserver stores into the object that kubectl shows. ../../kubernetes/main.go writes the table.
import { type Binary, toText } from "../bytes";
import { isJson, parseExact } from "../json";
import schema from "./schema.json";
import { type Field, readFields } from "./wire";

export const MAGIC = "k8s\0";

const kinds: Partial<Record<string, string>> = schema.kinds;
const messages: Partial<Record<string, Partial<Record<number, string>>>> = schema.messages;

function bytes(field: Field | undefined): Binary {
  if (typeof field === "bigint") throw new Error("a number stands where bytes belong");
  return field ?? "";
}

function integer(field: Field | undefined): number | bigint {
  if (typeof field === "string") throw new Error("bytes stand where a number belongs");
  return Number.isSafeInteger(Number(field ?? 0)) ? Number(field ?? 0) : (field ?? 0);
}

const text = (field: Field | undefined): string => toText(bytes(field)) ?? btoa(bytes(field));
const part = (field: Field | undefined, number: number): Field | undefined =>
  readFields(bytes(field)).get(number)?.at(-1);

function time(field: Field | undefined, micro: boolean): string | null {
  if (bytes(field) === "") return null;
  const seconds = new Date(Number(integer(part(field, 1))) * 1000).toISOString().slice(0, -5);
  const micros = String(Math.floor(Number(integer(part(field, 2))) / 1000)).padStart(6, "0");
  return micro ? `${seconds}.${micros}Z` : `${seconds}Z`;
}

function decodeValue(type: string, field: Field | undefined): unknown {
  switch (type) {
    case "string":
      return text(field);
    case "bytes":
      return btoa(bytes(field));
    case "int":
      return integer(field);
    case "bool":
      return integer(field) !== 0;
    case "Time":
    case "MicroTime":
      return time(field, type === "MicroTime");
    case "Duration":
      return `${Number(integer(part(field, 1))) / 1e9}s`;
    case "Quantity":
      return text(part(field, 1));
    case "IntOrString":
      return integer(part(field, 1)) === 0 ? integer(part(field, 2)) : text(part(field, 3));
    case "FieldsV1":
    case "RawExtension": {
      const raw = text(part(field, 1));
      return isJson(raw) ? parseExact(raw) : raw || null;
    }
    default:
      if (type.startsWith("=")) return decodeField(`[]${type.slice(1)}`, readFields(bytes(field)).get(1) ?? []);
      return decodeMessage(messages[type] ?? {}, bytes(field));
  }
}

function decodeField(type: string, fields: Field[]): unknown {
  if (type.startsWith("[]")) return fields.map((field) => decodeValue(type.slice(2), field));
  if (!type.startsWith("{}")) return decodeValue(type, fields.at(-1));
  return Object.fromEntries(fields.map((entry) => [text(part(entry, 1)), decodeValue(type.slice(2), part(entry, 2))]));
}

function decodeMessage(layout: Partial<Record<number, string>>, message: Binary): Record<string, unknown> {
  const object: Record<string, unknown> = {};
  for (const [number, fields] of readFields(message)) {
    const [name, type, omitsZero] = layout[number]?.split(" ") ?? [];
    if (type === undefined) {
      // A newer Kubernetes has written it.
      const values = fields.map((field) => (typeof field === "bigint" ? integer(field) : text(field)));
      object[`field ${number}`] = values.length === 1 ? values[0] : values;
      continue;
    }
    const value = decodeField(type, fields);
    if (!name) Object.assign(object, value);
    else if (value || !omitsZero) object[name] = value;
  }
  return object;
}

/** The object in a value that begins with MAGIC. Throws if the value is damaged. */
export function decodeObject(value: Binary): Record<string, unknown> {
  const envelope = value.slice(MAGIC.length);
  const [apiVersion, kind] = [1, 2].map((number) => text(part(part(envelope, 1), number)));
  // Kinds that the table lacks still have their metadata in field 1.
  const layout = messages[kinds[`${apiVersion} ${kind}`] ?? ""] ?? { 1: "metadata meta.ObjectMeta" };
  return { apiVersion, kind, ...decodeMessage(layout, bytes(part(envelope, 2))) };
}
