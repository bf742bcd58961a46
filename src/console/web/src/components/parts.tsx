// Small parts that several views share.

import type { ComponentChildren, JSX } from "preact";
import type { Bytes } from "../api";
import { type Binary, foldersOf, fromBase64, printable } from "../bytes";
import { percent } from "../format";
import { separator } from "../separator";
import { href } from "../url";

const RIGHT_TO_LEFT = /([\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]+)/u;

/** Isolates each right-to-left word, which would else swap places with the segments after it. */
export function InOrder({ text }: { text: string }): ComponentChildren {
  return text.split(RIGHT_TO_LEFT).map((part, index) => (index % 2 ? <bdi key={index}>{part}</bdi> : part));
}

/** A longer key scrolls within a few lines. */
const LONG_KEY = 300;

/** A key or prefix. `bdi` keeps right-to-left letters in it from reordering the text around it. */
export function Key({ name }: { name: Binary }): JSX.Element {
  return (
    <bdi class={name.length > LONG_KEY ? "key long" : "key"} dir="ltr">
      <InOrder text={printable(name)} />
    </bdi>
  );
}

export function KeyLink({ name, revision }: { name: Binary; revision?: number }): JSX.Element {
  return (
    <a href={href("keys", { key: name, rev: revision })}>
      <Key name={name} />
    </a>
  );
}

export function LeaseLink({ id }: { id: string }): JSX.Element {
  return (
    <a class="mono" href={href("leases", { id })}>
      {id}
    </a>
  );
}

/** A key or prefix, with a link for each folder above it. */
export function Breadcrumbs({ path, link }: { path: Binary; link: (prefix: Binary) => string }): JSX.Element {
  const folders = foldersOf(path, separator.value).filter((folder) => folder !== path);
  return (
    <nav class="breadcrumbs" aria-label="Path">
      {path === "" ? (
        <strong>All keys</strong>
      ) : (
        <a class="root" href={link("")}>
          All keys
        </a>
      )}
      <span>
        {folders.map((folder, index) => (
          <a key={folder} href={link(folder)}>
            <Key name={folder.slice(folders[index - 1]?.length ?? 0)} />
          </a>
        ))}
        <strong>
          <Key name={path.slice(folders.at(-1)?.length ?? 0)} />
        </strong>
      </span>
    </nav>
  );
}

export function Meter({ share, tone = "" }: { share: number; tone?: string }): JSX.Element {
  return (
    <span class={`meter ${tone}`} role="img" aria-label={percent(share)}>
      <span style={{ width: `${Math.min(share, 1) * 100}%` }} />
    </span>
  );
}

const TONES: Partial<Record<string, string>> = {
  added: "good",
  restore: "good",
  put: "info",
  changed: "info",
  overwrite: "info",
  delete: "critical",
  deleted: "critical",
  leased: "warning",
  "lease ended": "warning",
  "read-only": "warning",
};

/** What happened, or will happen, to a key. */
export function ChangeBadge({ type }: { type: string }): JSX.Element {
  return <span class={`badge change ${TONES[type] ?? ""}`}>{type}</span>;
}

export function Facts({ facts }: { facts: Record<string, ComponentChildren> }): JSX.Element {
  return (
    <dl class="facts">
      {Object.entries(facts).map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export function Stat(props: { label: string; value: ComponentChildren; children?: ComponentChildren }): JSX.Element {
  return (
    <div class="stat">
      <span class="muted">{props.label}</span>
      <strong>{props.value}</strong>
      <span class="muted small">{props.children}</span>
    </div>
  );
}

/** A table that scrolls sideways on a narrow screen. A heading that begins with ">" is that of a column of numbers. */
export function Table({ headings, children }: { headings: string[]; children: ComponentChildren }): JSX.Element {
  return (
    <div class="table">
      <table>
        <thead>
          <tr>
            {headings.map((heading) => (
              <th key={heading} scope="col" class={heading.startsWith(">") ? "number" : undefined}>
                {heading.replace(/^>/, "")}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </div>
  );
}

export function KeyList({ heading, keys }: { heading: string; keys: Bytes[] }): JSX.Element {
  return (
    <Table headings={[heading]}>
      {keys.map((key) => (
        <tr key={key}>
          <td class="grow">
            <KeyLink name={fromBase64(key)} />
          </td>
        </tr>
      ))}
    </Table>
  );
}

export function Segments<T extends string | number>(props: {
  label: string;
  options: [T, string][];
  value: T;
  onChange: (value: T) => void;
}): JSX.Element {
  return (
    <fieldset class="segments" aria-label={props.label}>
      {props.options.map(([value, text]) => (
        <button key={value} type="button" aria-pressed={value === props.value} onClick={() => props.onChange(value)}>
          {text}
        </button>
      ))}
    </fieldset>
  );
}

export function More(props: { busy?: boolean; onClick: () => void; children: ComponentChildren }): JSX.Element {
  return (
    <div class="card-foot">
      <button type="button" class="button" aria-busy={props.busy} onClick={props.onClick}>
        {props.busy && <span class="spinner" />}
        {props.children}
      </button>
    </div>
  );
}
