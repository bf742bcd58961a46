import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { test } from "node:test";
import { foldersOf, fromText, parseHex, parsePrintable, printable, toHex } from "../../src/bytes";
import { commands } from "../../src/commands";
import { commandLine, ctlLine } from "../../src/shell";
import { href, parseRevision, parseRoute } from "../../src/url";
import { fromDraft, toDraft } from "../../src/value";
import { random } from "../kit/random";

const PIECES = [
  "\\",
  "x",
  "41",
  "'",
  '"',
  "$(echo no)",
  "`echo no`",
  "!",
  "%",
  "&",
  "=",
  "#",
  "?",
  "+",
  " ",
  "\r\n",
  "~",
  "*",
  ";",
  "-",
  ...["é", "😀", "\u202e", "\ufeff", "\u00a0", "\u0301", "\ufe0f"].map(fromText),
];

/** Seeded mixtures of single bytes and of what shells, URLs and decoders treat specially. */
function samples(): string[] {
  const below = random(1);
  const piece = (): string => (below(3) === 0 ? String.fromCharCode(below(256)) : (PIECES[below(PIECES.length)] ?? ""));
  return Array.from({ length: 2000 }, () => Array.from({ length: below(7) }, piece).join(""));
}

test("any bytes come back from each of their forms", () => {
  for (const bytes of samples()) {
    assert.equal(parsePrintable(printable(bytes)), bytes);
    assert.equal(parseHex(toHex(bytes)), bytes);
    assert.equal(fromDraft(toDraft(bytes)), bytes);
    assert.equal(parseRoute(new URL(href("keys", { key: bytes, rev: 7 }), "http://localhost/").hash).params.key, bytes);
  }
});

test("keys show their letters, and spell out what cannot be seen", () => {
  assert.equal(printable(fromText("/größe/日本 a")), "/größe/日本 a");
  assert.equal(printable(fromText("a\u202eb\n\\")), String.raw`a\xe2\x80\xaeb\x0a\\`);
  assert.equal(printable("\xff\x00"), String.raw`\xff\x00`);
  assert.equal(parsePrintable(String.raw`C:\temp\x4`), String.raw`C:\temp\x4`);
  assert.deepEqual(foldersOf("/a//b", "/"), ["/", "/a/", "/a//"]);
});

test("wrong hexadecimal digits are named", () => {
  assert.throws(() => parseHex("00 0g"), /"0g" is not hexadecimal/);
  assert.throws(() => parseHex("0 0"), /"0" is not hexadecimal/);
});

test("a revision is read as it is shown", () => {
  assert.deepEqual([" 12,345 ", "7", "0", "1,2", "-1", "1e3", ""].map(parseRevision), [
    12345,
    7,
    ...Array(5).fill(undefined),
  ]);
});

test("bash hands each word of a copied command to the program unchanged", () => {
  const words = samples().filter((word) => !word.includes("\0"));
  const line = commandLine(words) ?? "";
  assert.doesNotMatch(line, /\p{C}/u);
  const bash = spawnSync("bash", [], { input: `printf '%s\\0' ${line}` });
  assert.deepEqual(bash.stdout.toString("latin1").split("\0").slice(0, -1), words);
});

test("a key is no flag, and a NUL byte is escaped or refused", () => {
  assert.equal(commandLine(commands.get("--prefix", 3)), "get --rev=3 -- --prefix");
  assert.equal(commandLine(commands.ls("", "/")), "ls ''");
  assert.equal(commandLine(commands.get("a\0")), null);
  assert.deepEqual(commands.history({ key: "a\0", prefix: true }), ["history", "--prefix", "--escaped", "a\\x00"]);
});

test("keys that would look equal are spelled differently", () => {
  const names = ["name ", "  a b", "a\ufe0f", "a\u3164", "cafe\u0301", "caf\u00e9", "नमस्ते"];
  assert.deepEqual(names.map(fromText).map(printable), [
    "name\\x20",
    "\\x20\\x20a b",
    "a\\xef\\xb8\\x8f",
    "a\\xe3\\x85\\xa4",
    "cafe\\xcc\\x81",
    "caf\u00e9",
    "नमस्ते",
  ]);
});

test("any bytes separate folders", () => {
  assert.deepEqual(foldersOf("a:::b::c/d", "::"), ["a::", "a:::b::"]);
  assert.deepEqual(foldersOf("a/b", ""), []);
  assert.deepEqual(commands.ls("a", "\0"), ["ls", "--escaped", "--delimiter=\\x00", "a"]);
  assert.deepEqual(commands.du("a", ":", 2), ["du", "--depth=2", "--delimiter=:", "a"]);
});

test("a copied command has no flag that an exported variable could clash with", () => {
  const connection = ["quorate", "ctl", "--user=a b", "--insecure-skip-tls-verify"];
  assert.equal(
    ctlLine(connection, ["get", "--write-out=json", "--", "--write-out=key"]),
    "ETCDCTL_DISCOVERY_SRV= ETCDCTL_USER='a b' ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true ETCDCTL_WRITE_OUT=json quorate ctl get -- --write-out=key",
  );
  assert.match(
    ctlLine(connection, ["defrag", "--command-timeout=10m"]) ?? "",
    / ETCDCTL_COMMAND_TIMEOUT=10m .* defrag$/,
  );
  assert.equal(ctlLine(connection, ["get", "\0"]), null);
});

test("the command of a plan has its options and ticks", () => {
  const choices = { withLeases: true, exclude: ["a"], overwrite: ["b"] };
  assert.equal(
    commandLine(commands.undo({ key: "", prefix: true }, 7, 9, choices)),
    "undo 7..9 --with-leases --exclude=a --overwrite=b",
  );
  assert.equal(
    commandLine(commands.revert({ key: "-", prefix: true }, { revision: 3 }, [], { onlyMissing: true })),
    "revert --rev=3 --prefix --only-missing -- -",
  );
});
