// The reply of `du` as a tree, which ranks each level as `ctl du` does.
import type { Sizes } from "../api";
import { type Binary, fromBase64 } from "../bytes";

export interface Part {
  name: Binary;
  folder: boolean;
  keys: number;
  bytes: number;
  /** The largest first. Empty unless the folder is divided. */
  parts: Part[];
}

export function treeOf({ keys, bytes, groups, divided }: Sizes, prefix: Binary): Part {
  const partOf = (group: Sizes["groups"][number]): Part => ({ ...group, name: fromBase64(group.name), parts: [] });
  const root: Part = { name: prefix, folder: true, keys, bytes, parts: [] };
  const innermostFirst = divided.map(partOf).sort((a, b) => b.name.length - a.name.length);
  for (const part of [...innermostFirst, ...groups.map(partOf)].sort((a, b) => b.bytes - a.bytes)) {
    const holder = innermostFirst.find((folder) => folder !== part && part.name.startsWith(folder.name));
    (holder ?? root).parts.push(part);
  }
  return root;
}

/** What a folder has beside these of its parts, if anything. */
export function restOf(folder: Part, parts: Part[]): { keys: number; bytes: number } | null {
  const left = (field: "keys" | "bytes"): number => parts.reduce((sum, part) => sum - part[field], folder[field]);
  return left("keys") > 0 ? { keys: left("keys"), bytes: left("bytes") } : null;
}
