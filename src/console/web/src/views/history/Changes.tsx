import { ChevronRight } from "lucide-preact";
import type { ComponentChildren, JSX } from "preact";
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

interface RowProps {
  change: Change;
  opened: boolean;
  tick?: ComponentChildren;
  badges?: ComponentChildren;
  /** Shown while the row is open. */
  children: ComponentChildren;
}

export function ChangeRow({ change, opened, tick, badges, children }: RowProps): JSX.Element {
  const [open, setOpen] = useState(opened);
  const name = fromBase64(change.key);
  return (
    <li>
      <div class="change-row">
        {tick}{" "}
        <button type="button" aria-expanded={open} onClick={() => setOpen(!open)}>
          <span class="chevron">
            <ChevronRight />
          </span>
          <ChangeBadge type={change.type} />
          <span class="row">
            <Key name={name} />
            {badges}
          </span>
          <span class="muted small end">
            {change.sizes
              .filter((bytes) => bytes !== null)
              .map(size)
              .join(" → ")}
          </span>
        </button>
      </div>
      {open && children}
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
          <ChangeRow key={change.key} change={change} opened={total === 1}>
            <ValueChange name={fromBase64(change.key)} from={from} to={to} />
          </ChangeRow>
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
