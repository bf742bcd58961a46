// The past state that a comparison or a revert begins from: a revision, or a moment of the backup.
import type { JSX } from "preact";
import type { Source } from "../../api";
import { type Binary, toText } from "../../bytes";
import { TextField } from "../../components/forms";
import { Key } from "../../components/parts";
import { count } from "../../format";
import { useSession } from "../../session";
import { parseRevision, type Scope } from "../../url";

export function sourceOf(revision: Binary | undefined, moment: Binary | undefined): Source | null {
  const parsed = parseRevision(revision);
  if (moment) return { moment: toText(moment) ?? "" };
  return parsed ? { revision: parsed } : null;
}

export const describe = (source: Source): string =>
  "moment" in source ? `the backup at ${source.moment}` : `revision ${count(source.revision)}`;

export function MomentField({ value }: { value: Binary | undefined }): JSX.Element | null {
  return (
    useSession().backup && (
      <TextField name="at" label="Or backup at" value={value ?? ""} placeholder="2026-01-31T12:00:00Z" />
    )
  );
}

export function ScopeName({ scope }: { scope: Scope }): JSX.Element {
  if (scope.key === "") return <span>all keys</span>;
  return (
    <>
      {scope.prefix && "the prefix "}
      <Key name={scope.key} />
    </>
  );
}
