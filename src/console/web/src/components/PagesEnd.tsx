import type { ComponentChildren } from "preact";
import type { Pages } from "../paging";
import { More } from "./parts";
import { ErrorNotice, Loading } from "./states";

/** What follows the items of a list: progress, an error, the button for more, or `empty`. */
export function PagesEnd({
  pages,
  more,
  empty,
}: {
  pages: Pages<unknown, unknown>;
  more: string;
  empty: ComponentChildren;
}): ComponentChildren {
  if (pages.error) return <ErrorNotice error={pages.error} retry={pages.more} />;
  if (pages.loading) {
    return (
      <Loading>
        Reading…
        <button type="button" class="button" onClick={pages.stop}>
          Stop
        </button>
      </Loading>
    );
  }
  return pages.incomplete ? <More onClick={pages.more}>{more}</More> : pages.items.length === 0 && empty;
}
