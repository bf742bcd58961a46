import assert from "node:assert/strict";
import { test } from "node:test";
import { sentence } from "../../src/format";

test("a server's message loses its codes and layers, and keeps what it quotes", () => {
  for (const [message, shown] of [
    ["rpc error: code = PermissionDenied desc = etcdserver: permission denied", "Permission denied"],
    ["etcdserver: mvcc: database space exceeded", "Database space exceeded"],
    ["localhost:0: Unavailable: etcdserver: request timed out", "Request timed out"],
    ["https://db:2379: Unavailable: etcdserver: leader changed", "Leader changed"],
    ["https://db:2379: connection: peer closed connection", "The connection to https://db:2379 was lost"],
    ["https://db:2379: no answer within 5s", "https://db:2379: no answer within 5s"],
    ["want an ID of at most 16 hexadecimal digits at line 1 column 11", "Want an ID of at most 16 hexadecimal digits"],
    ['refused by limit a: prefix "etcdserver: x"', 'Refused by limit a: prefix "etcdserver: x"'],
  ] as const) {
    assert.equal(sentence(message), shown);
  }
});
