import { RefreshCw } from "lucide-preact";
import type { JSX } from "preact";
import { useEffect, useLayoutEffect, useMemo, useState } from "preact/hooks";
import { folderOf, foldersOf } from "../../bytes";
import { commands } from "../../commands";
import { Checkbox, RevisionField, SeparatorField, Submit, TextField, Toolbar } from "../../components/forms";
import { Page } from "../../components/Page";
import { Notice } from "../../components/states";
import { count } from "../../format";
import { navigate } from "../../router";
import { separator } from "../../separator";
import { editing } from "../../session";
import { href, type Params, parseRevision, parseScope, scopeParams } from "../../url";
import { FolderPane } from "./Folder";
import { KeyPane } from "./KeyPane";
import { LocalCopy, readsLocally } from "./LocalCopy";
import { Listings } from "./listings";
import { NewKey, UnsavedKeys } from "./NewKey";
import { SearchPane } from "./Search";
import { Tree } from "./Tree";

export function KeysView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const rev = parseRevision(params.rev);
  const search = scope.prefix ? params.search : undefined;
  const values = params.values === "true";
  const [round, setRound] = useState(0);
  const refresh = (): void => setRound((n) => n + 1);
  const local = readsLocally.value;
  const listings = useMemo(() => new Listings(rev, separator.value), [rev, round, separator.value, local]);
  useEffect(() => () => listings.close(), [listings]);

  const folder = scope.prefix ? scope.key : folderOf(scope.key, separator.value);
  useLayoutEffect(() => {
    // The levels above hold a folder's count. On etcd they cost too much for a click on a key.
    const above = scope.prefix ? ["", ...foldersOf(folder, separator.value)] : [];
    for (const prefix of new Set([folder, ...above])) listings.refresh(prefix);
  }, [params]);
  const creating = params.new && editing.value && !rev;
  let command = commands.ls(folder, separator.value, rev);
  let pane = <FolderPane listings={listings} prefix={folder} revision={rev} />;
  if (!scope.prefix) {
    command = commands.get(scope.key, rev);
    pane = <KeyPane key={`${rev} ${scope.key}`} name={scope.key} revision={rev} round={round} onWrite={refresh} />;
  } else if (search) {
    command = commands.search(folder, search, values, rev);
    pane = (
      <SearchPane
        key={JSON.stringify([params, round, local])}
        prefix={folder}
        text={search}
        values={values}
        revision={rev}
      />
    );
  } else if (creating) {
    pane = <NewKey prefix={folder} onWrite={refresh} />;
  }
  if (local) command = commands.localGet(scope, rev);

  return (
    <Page title="Keys" subtitle="Browse and search the store, now or in the past" editable={!rev} command={command}>
      <Toolbar
        view="keys"
        params={(fields) => ({
          ...(fields.key("search")
            ? { prefix: folder, search: fields.key("search"), values: fields.checked("values") }
            : scopeParams(scope)),
          rev: fields.revision("rev"),
        })}
      >
        <TextField
          name="search"
          label="Search"
          value={search ?? ""}
          placeholder={folder ? "Text in the keys of this folder" : "Text in any key"}
        />
        <Checkbox name="values" label="Values too" checked={values} />
        <RevisionField name="rev" label="At revision or time" value={rev} />
        <SeparatorField />
        <Submit>Show</Submit>
        <button type="button" class="button" aria-label="Refresh" title="Refresh" onClick={refresh}>
          <RefreshCw />
        </button>
      </Toolbar>
      <LocalCopy />
      <UnsavedKeys except={creating ? folder : undefined} />
      {rev && (
        <Notice
          tone="info"
          title={`This is the store as it was at revision ${count(rev)}`}
          action={
            <div class="row">
              <a class="button" href={href("diff", { ...scopeParams(scope), from: rev })}>
                Compare with now
              </a>
              <a class="button" href={href("revert", { ...scopeParams(scope), rev })}>
                Revert to this
              </a>
              <a class="button" href={href("keys", scopeParams(scope))}>
                Back to now
              </a>
            </div>
          }
        />
      )}
      <div class="card split browser">
        <Tree listings={listings} selected={scope} onSelect={(to) => navigate("keys", { ...scopeParams(to), rev })} />
        <section class="pane" key={JSON.stringify(scope)}>
          {pane}
        </section>
      </div>
    </Page>
  );
}
