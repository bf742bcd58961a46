import type { JSX } from "preact";
import { useMemo, useState } from "preact/hooks";
import type { Source } from "../../api";
import { type Binary, toBase64 } from "../../bytes";
import { call, Failure } from "../../client";
import { Comparison, Viewer } from "../../components/Code";
import { Reveal } from "../../components/Reveal";
import { Await } from "../../components/states";
import { useLoad } from "../../hooks";
import { withoutBookkeeping } from "../../kubernetes/bookkeeping";
import { type Draft, type Stored, show, storedOf } from "../../value";
import { describe } from "./source";

/** Null: the key did not exist. Undefined: that revision is compacted. */
type Side = Stored | null | undefined;

async function read(name: Binary, source: Source, abort: AbortSignal): Promise<Stored | null> {
  const key = toBase64(name);
  const { entry } = await ("moment" in source
    ? call("backup/get", { key, ...source }, abort)
    : call("get", { key, ...source }, abort));
  return entry && storedOf(entry);
}

function ignoreCompacted(error: unknown): undefined {
  if (Failure.from(error).code !== "compacted") throw error;
}

export function Sides({
  name,
  sides,
  labels,
}: {
  name: Binary;
  sides: [Side, Side];
  labels: [string, string];
}): JSX.Element {
  const [revealed, setRevealed] = useState(false);
  const [unfolded, setUnfolded] = useState(false);
  const [a, b] = useMemo(() => sides.map((side) => (side ? show(name, side, revealed) : null)), [sides, revealed]);
  const nothing: Draft = { language: "text", text: "" };
  const fold = (side: Draft): Draft =>
    side.language === "yaml" ? { ...side, text: withoutBookkeeping(side.text) } : side;
  const whole = { before: a ?? nothing, after: b ?? nothing };
  const folded = { before: fold(whole.before), after: fold(whole.after) };
  // Folding must not hide the only difference.
  const foldable =
    sides[0] !== undefined &&
    folded.before.text !== folded.after.text &&
    (folded.before.text !== whole.before.text || folded.after.text !== whole.after.text);
  const secret = a?.secret || b?.secret;
  const label = (i: 0 | 1): string => (sides[i] === null ? `${labels[i]}: no such key` : labels[i]);
  let note = "";
  if (sides[0] === undefined) note = "The value before this one is compacted.";
  else if (sides[0]?.value === sides[1]?.value) note = "The value is the same.";
  else if (secret && !revealed) note = "Masked values may differ.";
  else if (a && a.text === b?.text) note = "The values differ only in white space or encoding.";
  else if (a?.text.includes("\r\n") !== b?.text.includes("\r\n") && a && b)
    note = "The line endings differ: one side has CRLF.";
  return (
    <>
      {(note || secret || foldable) && (
        <div class="value-bar muted small">
          {note}
          <span class="row tight end">
            {foldable && (
              <button type="button" class="button quiet" onClick={() => setUnfolded(!unfolded)}>
                {unfolded ? "Fold" : "Unfold"} metadata
              </button>
            )}
            {secret && <Reveal revealed={revealed} onChange={setRevealed} />}
          </span>
        </div>
      )}
      {note && (sides[0] === undefined || a?.text === b?.text) ? (
        <Viewer value={b ?? nothing} />
      ) : (
        <Comparison {...(foldable && !unfolded ? folded : whole)} labels={[label(0), label(1)]} />
      )}
    </>
  );
}

/** A key's value at two times, side by side. */
export function ValueChange({ name, from, to }: { name: Binary; from: Source; to: Source }): JSX.Element {
  const sides = useLoad([name, from, to], (abort) =>
    Promise.all([read(name, from, abort).catch(ignoreCompacted), read(name, to, abort)]),
  );
  const id = JSON.stringify([name, from, to]);
  return (
    <Await loaded={sides}>
      {(data) => <Sides key={id} name={name} sides={data} labels={[describe(from), describe(to)]} />}
    </Await>
  );
}
