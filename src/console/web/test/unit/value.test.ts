import assert from "node:assert/strict";
import { test } from "node:test";
import { compactJson, indentJson } from "../../src/json";
import { withoutBookkeeping } from "../../src/kubernetes/bookkeeping";
import { fromDraft, preview, show, toDraft } from "../../src/value";
import { cbor, secret, widget } from "../kit/kubernetes";

test("an object that the server has decoded begins with its names", () => {
  const object =
    '{"apiVersion":"v1","data":[{"a":1,"name":"n"}],"kind":"W","metadata":{"generation":7,"name":"w"},"z":2}';
  const { text, label } = show("/registry/w", { value: "\0k8s", object });
  assert.equal(label, "Kubernetes W");
  assert.equal(
    text,
    'apiVersion: v1\nkind: W\nmetadata:\n  name: w\n  generation: 7\ndata:\n- name: "n"\n  a: 1\nz: 2\n',
  );
});

test("no form of a Secret, whole or cut off, shows its data unasked", () => {
  const json = JSON.stringify({
    kind: "Secret",
    apiVersion: "v1",
    metadata: { name: "db" },
    data: { password: btoa("hunter2") },
  });
  const protobuf = secret("db", "hunter2");
  for (const value of [protobuf, `\0k8s\0crc4${protobuf}`, json]) {
    const stored = { value, object: value === json ? null : json };
    assert.match(show("/other/db", stored, true).text, /password: aHVudGVyMg==/);
    assert.match(show("/other/db", stored).text, /password: ••••/);
    for (let length = 4; length <= value.length; length++) {
      const part = value.slice(0, length);
      assert.doesNotMatch(preview("/other/db", part), /hunter|aHVud/);
      if (value !== json || part === json)
        assert.doesNotMatch(show("/other/db", { value: part }).text, /hunter|aHVud|68 75 6e/);
    }
  }
});

test("each kind of value is recognised", () => {
  const resource = '{"apiVersion":"a/v1","kind":"Widget","metadata":{}}';
  const labels = ["12", "{no", "[1]", "\xff", "a\0", "k8s:enc:aescbc:v1:key:\xff", "k8s\0\xff", resource].map(
    (value) => show("/registry/k", { value }).label,
  );
  assert.deepEqual(labels, [
    "Text",
    "Text",
    "JSON",
    "Binary",
    "Binary",
    "Kubernetes, encrypted",
    "Kubernetes, not decodable",
    "Kubernetes Widget",
  ]);
  assert.equal(show("/manifests/widget", { value: resource }).label, "JSON");
});

test("indenting JSON changes only white space", () => {
  const text = String.raw`{"id":18446744073709551615,"id":1.0, "s":"a\\\" {,} ","e":{ },"l":[[],1]}`;
  const lines = [
    "{",
    '  "id": 18446744073709551615,',
    '  "id": 1.0,',
    String.raw`  "s": "a\\\" {,} ",`,
    '  "e": {},',
    '  "l": [',
    "    [],",
    "    1",
    "  ]",
    "}",
  ];
  assert.equal(indentJson(text), lines.join("\n"));
  const compact = compactJson(text);
  assert.equal(compact, String.raw`{"id":18446744073709551615,"id":1.0,"s":"a\\\" {,} ","e":{},"l":[[],1]}`);
  for (const value of [text, compact]) assert.equal(fromDraft(toDraft(value)), value);
  assert.throws(() => fromDraft({ ...toDraft(compact), text: "{ a b" }), /not valid JSON/);
  for (const bare of ["42", "null", '"a b"']) assert.equal(fromDraft({ ...toDraft(compact), text: `${bare}\n` }), bare);
});

test("deep nesting stays in proportion", () => {
  const deep = "[".repeat(20_000) + "]".repeat(20_000);
  assert.ok(show("k", { value: deep }).text.length < 100 * deep.length);
});

test("CBOR that the server has not decoded is masked only below /registry/", () => {
  const value = cbor(widget("blue")).slice(0, -1);
  assert.equal(show("/registry/w", { value }).label, "Kubernetes, not decodable");
  assert.equal(show("/other/w", { value }).label, "Binary");
});

test("a Secret in CBOR is masked", () => {
  const value = "\xd9\xd9\xf7\xa3\x44data\xa1\x41p\xd6\x47hunter2\x44kind\x46Secret\x4aapiVersion\x42v1";
  const object = '{"apiVersion":"v1","data":{"p":"aHVudGVyMg=="},"kind":"Secret"}';
  assert.match(show("/other/db", { value, object }, true).text, /p: aHVudGVyMg==/);
  assert.doesNotMatch(show("/other/db", { value, object }).text + preview("/other/db", value), /hunter|aHVud/);
});

test("only the bookkeeping in an object's metadata is folded", () => {
  const applied = "kubectl.kubernetes.io/last-applied-configuration";
  const metadata = { annotations: { a: "x\n\ny", [applied]: "{}\n" }, managedFields: [{ a: 1, b: 2 }], name: "w" };
  const { text } = show("/registry/w", {
    value: JSON.stringify({ apiVersion: "v1", kind: "W", metadata, spec: { managedFields: [1] } }),
  });
  const end = `      y\n    ${applied}: …\n  managedFields: …\n  name: w\nspec:\n  managedFields:\n  - 1\n`;
  assert.equal(withoutBookkeeping(text).slice(-end.length), end);
});
