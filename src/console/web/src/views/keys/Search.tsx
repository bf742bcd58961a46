import { SearchX } from "lucide-preact";
import type { JSX } from "preact";
import type { Found } from "../../api";
import { type Binary, toBase64 } from "../../bytes";
import { call } from "../../client";
import { PagesEnd } from "../../components/PagesEnd";
import { Breadcrumbs, Key } from "../../components/parts";
import { Empty, Restricted } from "../../components/states";
import { plural } from "../../format";
import { usePages } from "../../paging";
import { separator } from "../../separator";
import { href } from "../../url";
import { KeyTable } from "./KeyTable";
import { readRoute } from "./LocalCopy";

export function SearchPane({
  prefix,
  text,
  values,
  revision,
}: {
  prefix: Binary;
  text: Binary;
  values: boolean;
  revision?: number;
}): JSX.Element {
  const request = { prefix: toBase64(prefix), text: toBase64(text), values, ignoreCase: true };
  const pages = usePages(
    100,
    (previous: Found | null, abort) =>
      call(
        readRoute("search"),
        { ...request, revision: previous?.revision ?? revision, from: previous?.next ?? undefined },
        abort,
      ),
    ({ matches }) => matches.map((match) => ({ kind: "key" as const, ...match })),
  );
  const link = (within: Binary): string => href("keys", { prefix: within, search: text, values, rev: revision });
  return (
    <>
      <div class="pane-head">
        <Breadcrumbs path={prefix} link={link} />
        <span class="muted" role="status">
          {plural(pages.items.length, "key")} with <Key name={text} />
          {pages.incomplete && " so far"}
        </span>
        <a
          class="button"
          href={href("keys", {
            [separator.value && text.endsWith(separator.value) ? "prefix" : "key"]: text,
            rev: revision,
          })}
        >
          Open as path
        </a>
      </div>
      <Restricted if={pages.last?.restricted} />
      {pages.items.length > 0 && <KeyTable rows={pages.items} prefix="" revision={revision} />}
      <PagesEnd
        pages={pages}
        more="Search on"
        empty={
          <Empty title="Nothing found" icon={SearchX}>
            {prefix && <a href={link("")}>Search all keys</a>}
          </Empty>
        }
      />
    </>
  );
}
