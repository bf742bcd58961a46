import type { FunctionComponent, JSX } from "preact";
import { useEffect, useErrorBoundary } from "preact/hooks";
import { Failure, refusals, token } from "./client";
import { focusContent, Page } from "./components/Page";
import { Sidebar } from "./components/Sidebar";
import { Await, Empty, ErrorNotice } from "./components/states";
import { useLoad, useRefresh } from "./hooks";
import { leaving, loadSession } from "./login";
import { route } from "./router";
import { SessionContext } from "./session";
import { href, type Params, type View } from "./url";
import { AccessView } from "./views/Access";
import { ClusterView } from "./views/cluster/Cluster";
import { leaderless, usePolling } from "./views/cluster/samples";
import { DiffView } from "./views/history/Diff";
import { HistoryView } from "./views/history/History";
import { RevertView } from "./views/history/Revert";
import { UndoView } from "./views/history/Undo";
import { KeysView } from "./views/keys/Keys";
import { LeasesView } from "./views/Leases";
import { LoginView } from "./views/Login";
import { SpaceView } from "./views/Space";
import { WatchView } from "./views/Watch";

const VIEWS: Record<View, FunctionComponent<{ params: Params }>> = {
  cluster: ClusterView,
  keys: KeysView,
  space: SpaceView,
  leases: LeasesView,
  watch: WatchView,
  access: AccessView,
  history: HistoryView,
  diff: DiffView,
  revert: RevertView,
  undo: UndoView,
};

function CurrentView(): JSX.Element {
  const { view, params } = route.value;
  const [error, reset] = useErrorBoundary();
  if (error || !Object.hasOwn(VIEWS, view)) {
    return (
      <Page title={error ? "This view failed" : "Not found"}>
        {error ? (
          <ErrorNotice error={Failure.from(error)} retry={reset} />
        ) : (
          <Empty title="The console has no such view">
            <a href={href("cluster")}>Go to the cluster</a>
          </Empty>
        )}
      </Page>
    );
  }
  const Shown = VIEWS[view as View];
  return <Shown params={params} />;
}

function Console(): JSX.Element {
  usePolling(route.value.view === "cluster" ? 2000 : 5000);
  return (
    <div class="console">
      <button type="button" class="button skip" onClick={focusContent}>
        Skip to content
      </button>
      <Sidebar />
      <CurrentView key={route.value.view} />
    </div>
  );
}

function Visit(): JSX.Element {
  const session = useLoad(token.value, loadSession);
  // Without a leader, the server can only guess what the user may do.
  useEffect(() => void (session.data && session.reload()), [refusals.value, leaderless.value]);
  useRefresh(session, 3000, session.data?.loginBlocked ?? true);
  if (!session.data) {
    return (
      <main class="centered">
        <Await loaded={session}>{() => null}</Await>
      </main>
    );
  }
  return (
    <SessionContext.Provider value={session.data}>
      {session.data.needsLogin ? <LoginView /> : <Console />}
    </SessionContext.Provider>
  );
}

export const App = (): JSX.Element | null => (leaving.value ? null : <Visit />);
