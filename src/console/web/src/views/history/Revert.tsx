import { Undo2 } from "lucide-preact";
import type { JSX } from "preact";
import { toBase64 } from "../../bytes";
import { call } from "../../client";
import { commands } from "../../commands";
import { Checkbox, RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Card, Page } from "../../components/Page";
import { Empty } from "../../components/states";
import { useSession } from "../../session";
import { href, type Params, parseRevision, parseScope, scopeParams } from "../../url";
import { PlanPane } from "../plan/Plan";
import { usePlanning } from "../plan/planning";
import { describe, MomentField, ScopeName, sourceOf } from "./source";

export function RevertView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const backup = useSession().backup?.flags ?? [];
  const to = sourceOf(params.rev, params.at);
  const options = {
    deleteNewer: params["delete-newer"] === "true",
    onlyMissing: params["only-missing"] === "true",
    withLeases: params["with-leases"] === "true",
  };
  const subject = to && { key: toBase64(scope.key), prefix: scope.prefix, to };
  const planning = usePlanning(
    subject,
    options,
    subject && ((asked, abort) => call("revert/plan", { ...subject, ...asked }, abort)),
  );
  return (
    <Page
      title="Revert"
      subtitle="Write earlier values again, as new revisions"
      editable
      command={to ? commands.revert(scope, to, backup, planning.choices) : undefined}
    >
      <Toolbar
        view="revert"
        params={(fields) => ({
          ...scopeOf(fields),
          rev: fields.revision("rev"),
          at: fields.key("at") || undefined,
          // These two exclude each other: the one that was ticked last wins.
          "delete-newer": fields.checked("delete-newer") && !(options.deleteNewer && fields.checked("only-missing")),
          "only-missing": fields.checked("only-missing") && !(!options.deleteNewer && fields.checked("delete-newer")),
          "with-leases": fields.checked("with-leases"),
        })}
      >
        <ScopeFields scope={scope} />
        <RevisionField
          name="rev"
          label="To revision or time"
          value={parseRevision(params.rev)}
          placeholder="e.g. 10 min ago"
        />
        <MomentField value={params.at} />
        <Submit>Plan</Submit>
        <div class="row">
          <Checkbox name="delete-newer" label="Delete newer keys" checked={options.deleteNewer} submits />
          <Checkbox name="only-missing" label="Only missing keys" checked={options.onlyMissing} submits />
          <Checkbox name="with-leases" label="With leases" checked={options.withLeases} submits />
        </div>
      </Toolbar>
      {to ? (
        <PlanPane
          planning={planning}
          scope={scope}
          tone={scope.key === "" ? "warning" : "info"}
          title={
            <>
              Revert <ScopeName scope={scope} /> to {planning.shown?.plan.backupState ?? describe(to)}
            </>
          }
          effect="This takes back all later changes of the ticked keys."
        />
      ) : (
        <Card>
          <Empty title="Enter the revision to go back to" icon={Undo2}>
            The <a href={href("history", scopeParams(scope))}>history</a> lists them. You will see the difference before
            anything is written.
          </Empty>
        </Card>
      )}
    </Page>
  );
}
