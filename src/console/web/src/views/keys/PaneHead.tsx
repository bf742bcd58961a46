import { History, LayoutDashboard, Radio } from "lucide-preact";
import type { ComponentChildren, JSX } from "preact";
import { Breadcrumbs } from "../../components/parts";
import { href, type Scope, scopeParams } from "../../url";

/** The path of a key or folder, and links to its other views. */
export function PaneHead({
  scope,
  revision,
  children,
}: {
  scope: Scope;
  revision?: number;
  children?: ComponentChildren;
}): JSX.Element {
  return (
    <div class="pane-head">
      <Breadcrumbs path={scope.key} link={(prefix) => href("keys", { prefix, rev: revision })} />
      <div class="row tight">
        <a class="button quiet" href={href("history", scopeParams(scope))}>
          <History />
          History
        </a>
        {scope.prefix && (
          <a class="button quiet" href={href("space", { prefix: scope.key, rev: revision })}>
            <LayoutDashboard />
            Space
          </a>
        )}
        <a class="button quiet" href={href("watch", scopeParams(scope))}>
          <Radio />
          Watch
        </a>
        {children}
      </div>
    </div>
  );
}
