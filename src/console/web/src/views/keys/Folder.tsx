import { Plus } from "lucide-preact";
import type { JSX } from "preact";
import type { Binary } from "../../bytes";
import { More } from "../../components/parts";
import { Empty, ErrorNotice, Loading, Restricted } from "../../components/states";
import { editing } from "../../session";
import { href } from "../../url";
import { KeyTable } from "./KeyTable";
import type { Listings } from "./listings";
import { PaneHead } from "./PaneHead";

export function FolderPane({
  listings,
  prefix,
  revision,
}: {
  listings: Listings;
  prefix: Binary;
  revision?: number;
}): JSX.Element {
  const { children, next, loading, error, restricted } = listings.level(prefix);
  const more = (): void => void listings.more(prefix);
  return (
    <>
      <PaneHead scope={{ key: prefix, prefix: true }} revision={revision}>
        {editing.value && !revision && (
          <a class="button primary" href={href("keys", { prefix, new: true })}>
            <Plus />
            New key
          </a>
        )}
      </PaneHead>
      <Restricted if={restricted} />
      {children.length > 0 && <KeyTable rows={children} prefix={prefix} revision={revision} />}
      {error && <ErrorNotice error={error} retry={more} />}
      {next && !error && (
        <More busy={loading} onClick={more}>
          Show more
        </More>
      )}
      {!next && loading && <Loading />}
      {children.length === 0 && !loading && !error && (
        <Empty title={prefix ? "No key has this prefix" : "The store is empty"}>
          {!revision && "Press Edit to create a key. "}
          If keys were deleted, their <a href={href("history", { prefix })}>history</a> can bring them back.
        </Empty>
      )}
    </>
  );
}
