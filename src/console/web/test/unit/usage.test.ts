import assert from "node:assert/strict";
import { test } from "node:test";
import { toBase64 } from "../../src/bytes";
import { type Part, restOf, treeOf } from "../../src/views/usage";

test("a folder ranks by its total, and holds its groups", () => {
  const group = (name: string, bytes: number, folder = true) => ({ name: toBase64(name), folder, keys: bytes, bytes });
  const groups = [group("b/", 30), group("a/x/1/", 25), group("a/y/", 20), group("a/", 5, false)];
  const divided = [group("a/", 60), group("a/x/", 25)];
  const tree = treeOf({ revision: 1, keys: 90, bytes: 90, restricted: false, groups, divided }, "");
  const outline = (part: Part): string => `${part.name}(${part.parts.map(outline).join(" ")})`;
  assert.equal(outline(tree), "(a/(a/x/(a/x/1/()) a/y/() a/()) b/())");
  const rests = [tree, ...tree.parts.slice(0, 1)].map((folder) => restOf(folder, folder.parts));
  assert.deepEqual(rests, [null, { keys: 10, bytes: 10 }]);
});
