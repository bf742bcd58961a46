import { ChevronRight } from "lucide-preact";
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import type { Bytes, Source } from "../../api";
import { fromBase64 } from "../../bytes";
import { ChangeBadge, Key, More } from "../../components/parts";
import { count, size } from "../../format";
import { ValueChange } from "./ValueChange";

export interface Change {
  type: string;
  key: Bytes;
  /** Before and after. Null where the key does not exist. */
  sizes: (number | null)[];
}

const STEP = 50;

function Row({ change, from, to, opened }: { change: Change; from: Source; to: Source; opened: boolean }): JSX.Element {
  const [open, setOpen] = useState(opened);
  const name = fromBase64(change.key);
  return (
    <li>
      <button type="button" aria-expanded={open} onClick={() => setOpen(!open)}>
        <span class="chevron">
          <ChevronRight />
        </span>
        <ChangeBadge type={change.type} />
        <Key name={name} />
        <span class="muted small end">
          {change.sizes
            .filter((bytes) => bytes !== null)
            .map(size)
            .join(" → ")}
        </span>
      </button>
      {open && <ValueChange name={name} from={from} to={to} />}
    </li>
  );
}

/** Keys that differ between two states. Each opens to show how. `changes` may be only the first of `total`. */
export function Changes({
  changes,
  total,
  from,
  to,
}: {
  changes: Change[];
  total: number;
  from: Source;
  to: Source;
}): JSX.Element {
  const [shown, setShown] = useState(STEP);
  return (
    <>
      <ul class="changes">
        {changes.slice(0, shown).map((change) => (
          <Row key={change.key} change={change} from={from} to={to} opened={total === 1} />
        ))}
      </ul>
      {shown < changes.length ? (
        <More onClick={() => setShown(shown + 4 * STEP)}>Show more of {count(total)}</More>
      ) : (
        total > changes.length && <p class="card-foot muted">and {count(total - changes.length)} more</p>
      )}
    </>
  );
}
