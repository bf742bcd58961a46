import { Timer } from "lucide-preact";
import type { JSX } from "preact";
import { Submit, TextField, Toolbar } from "../components/forms";
import { Card, Page } from "../components/Page";
import { Facts, KeyList, Meter, Table } from "../components/parts";
import { Await, Empty } from "../components/states";
import { count, duration, plural } from "../format";
import { useCall, useRefresh } from "../hooks";
import { href, type Params } from "../url";

function LeaseCard({ id }: { id: string }): JSX.Element {
  const lease = useCall("lease", { id });
  useRefresh(lease, 2000);
  return (
    <Card
      title={
        <>
          Lease <span class="mono">{id}</span>
        </>
      }
      aside={<a href={href("leases")}>Close</a>}
    >
      <Await loaded={lease}>
        {({ ttl, grantedTtl, keyCount, keys }) => (
          <>
            <Facts facts={{ "Time left": duration(ttl), "Granted TTL": duration(grantedTtl), Keys: count(keyCount) }} />
            {keys.length > 0 && (
              <KeyList
                heading={keys.length < keyCount ? `The first ${count(keys.length)} keys` : "Attached keys"}
                keys={keys}
              />
            )}
          </>
        )}
      </Await>
    </Card>
  );
}

function LeaseList({ after, selected }: { after?: string; selected?: string }): JSX.Element {
  const list = useCall("leases", { after });
  useRefresh(list, 3000);
  return (
    <Card title={list.data ? plural(list.data.total, "lease") : "Leases"}>
      <Await loaded={list}>
        {({ leases, next }) => (
          <>
            {leases.length === 0 ? (
              <Empty title="No leases" icon={Timer}>
                Clients take leases for locks, elections and keys that expire.
              </Empty>
            ) : (
              <Table headings={["ID", ">Granted TTL", ">Time left"]}>
                {leases.map(({ id, ttl, grantedTtl }) => (
                  <tr key={id} aria-current={id === selected}>
                    <td>
                      <a class="mono" href={href("leases", { id, after })}>
                        {id}
                      </a>
                    </td>
                    <td class="number">{duration(grantedTtl)}</td>
                    <td class="number">
                      <div class="share">
                        <Meter share={Math.max(ttl, 0) / grantedTtl} />
                        <span>{ttl < 0 ? "expired" : duration(ttl)}</span>
                      </div>
                    </td>
                  </tr>
                ))}
              </Table>
            )}
            {(after || next) && (
              <div class="card-foot">
                {after && (
                  <a class="button" href={href("leases")}>
                    First page
                  </a>
                )}
                {next && (
                  <a class="button" href={href("leases", { after: next })}>
                    Next page
                  </a>
                )}
              </div>
            )}
          </>
        )}
      </Await>
    </Card>
  );
}

export function LeasesView({ params: { id, after } }: { params: Params }): JSX.Element {
  return (
    <Page
      title="Leases"
      subtitle="A lease deletes its keys when it is not kept alive"
      command={id ? ["lease", "timetolive", "--keys", "--", id] : ["lease", "list"]}
    >
      <Toolbar view="leases" params={(fields) => ({ id: fields.key("id").trim().replace(/^0x/i, "") || undefined })}>
        <TextField name="id" label="Lease ID" value={id ?? ""} placeholder="In hexadecimal" />
        <Submit>Show</Submit>
      </Toolbar>
      <div class={id ? "halves" : undefined}>
        {id && <LeaseCard id={id} />}
        <LeaseList after={after} selected={id} />
      </div>
    </Page>
  );
}
