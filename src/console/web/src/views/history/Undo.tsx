import { Undo2 } from "lucide-preact";
import type { JSX } from "preact";
import { toBase64 } from "../../bytes";
import { call } from "../../client";
import { commands } from "../../commands";
import { Checkbox, RevisionField, ScopeFields, Submit, scopeOf, Toolbar } from "../../components/forms";
import { Card, Page } from "../../components/Page";
import { Empty } from "../../components/states";
import { count } from "../../format";
import { href, type Params, parseRevision, parseScope, scopeParams } from "../../url";
import { PlanPane } from "../plan/Plan";
import { usePlanning } from "../plan/planning";
import { ScopeName } from "./source";

export function UndoView({ params }: { params: Params }): JSX.Element {
  const scope = parseScope(params);
  const [revision, last] = [parseRevision(params.rev), parseRevision(params.last)];
  const options = { withLeases: params["with-leases"] === "true" };
  const subject = revision ? { revision, last, key: toBase64(scope.key), prefix: scope.prefix } : null;
  const planning = usePlanning(
    subject,
    options,
    subject && ((asked, abort) => call("undo/plan", { ...subject, ...asked }, abort)),
  );
  return (
    <Page
      title="Undo"
      subtitle="Take back the changes of a revision, and nothing else"
      editable
      command={revision ? commands.undo(scope, revision, last, planning.choices) : undefined}
    >
      <Toolbar
        view="undo"
        params={(fields) => ({
          ...scopeOf(fields),
          rev: fields.revision("rev"),
          last: fields.revision("last"),
          "with-leases": fields.checked("with-leases"),
        })}
      >
        <RevisionField name="rev" label="Revision" value={revision} placeholder="" exact />
        <RevisionField name="last" label="Through" value={last} placeholder="the same" exact />
        <ScopeFields scope={scope} />
        <Checkbox name="with-leases" label="With leases" checked={options.withLeases} submits />
        <Submit>Plan</Submit>
      </Toolbar>
      {revision ? (
        <PlanPane
          planning={planning}
          scope={scope}
          tone="info"
          effect="The ticked keys get their state from before."
          title={
            <>
              Undo {last ? `revisions ${count(revision)} to ${count(last)}` : `revision ${count(revision)}`}
              {scope.key !== "" && (
                <>
                  {" "}
                  for <ScopeName scope={scope} />
                </>
              )}
            </>
          }
        />
      ) : (
        <Card>
          <Empty title="Enter the revision to undo" icon={Undo2}>
            The <a href={href("history", scopeParams(scope))}>history</a> lists them. You will see the difference before
            anything is written.
          </Empty>
        </Card>
      )}
    </Page>
  );
}
