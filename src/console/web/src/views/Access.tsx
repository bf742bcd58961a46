import { ShieldCheck, Users } from "lucide-preact";
import type { JSX } from "preact";
import type { Permission } from "../api";
import { fromBase64, fromText } from "../bytes";
import { Card, Page } from "../components/Page";
import { Key, KeyLink, Table } from "../components/parts";
import { Await, Empty, Notice } from "../components/states";
import { plural } from "../format";
import { useCall, useRefresh } from "../hooks";
import { useSession } from "../session";
import { href } from "../url";
import { leaderless } from "./cluster/samples";

const REFRESH_MS = 5000;

function Keys({ permission }: { permission: Permission }): JSX.Element {
  const key = fromBase64(permission.key);
  switch (permission.kind) {
    case "key":
      return (
        <>
          the key <KeyLink name={key} />
        </>
      );
    case "prefix":
      return key === "" ? (
        <span>all keys</span>
      ) : (
        <>
          the prefix{" "}
          <a href={href("keys", { prefix: key })}>
            <Key name={key} />
          </a>
        </>
      );
    case "from":
      return (
        <>
          all keys from <Key name={key} />
        </>
      );
    case "range":
      return (
        <>
          from <Key name={key} /> up to <Key name={fromBase64(permission.rangeEnd)} />
        </>
      );
  }
}

function Permissions({ permissions }: { permissions: Permission[] }): JSX.Element {
  if (permissions.length === 0) return <span class="muted">No permissions</span>;
  return (
    <ul class="permissions">
      {permissions.map((permission) => (
        <li key={JSON.stringify(permission)}>
          <span class={`badge ${permission.access === "read" ? "" : "info"}`}>{permission.access}</span>
          <span>
            <Keys permission={permission} />
          </span>
        </li>
      ))}
    </ul>
  );
}

function NameCell({ name }: { name: string }): JSX.Element {
  return (
    <td>
      <strong>
        <bdi>{name}</bdi>
      </strong>
    </td>
  );
}

function Everyone(): JSX.Element {
  const loaded = useCall("users", {});
  useRefresh(loaded, REFRESH_MS);
  return (
    <Await loaded={loaded}>
      {({ authEnabled, users, roles }) => (
        <>
          {!authEnabled && (
            <Notice tone="warning" title="Authentication is off">
              Every client may read and write all keys. To turn it on, add the root user with the root role, and run{" "}
              <code>quorate ctl auth enable</code>.
            </Notice>
          )}
          <div class="halves">
            <Card title={plural(users.length, "user")}>
              {users.length === 0 ? (
                <Empty title="No users" icon={Users}>
                  <code>quorate ctl user add NAME</code> adds one.
                </Empty>
              ) : (
                <Table headings={["User", "Roles"]}>
                  {users.map(({ name, roles }) => (
                    <tr key={name}>
                      <NameCell name={name} />
                      <td class="grow">
                        <div class="row tight">
                          {roles.map((role) => (
                            <bdi key={role} class="badge">
                              {role}
                            </bdi>
                          ))}
                          {roles.length === 0 && <span class="muted">No roles</span>}
                        </div>
                      </td>
                    </tr>
                  ))}
                </Table>
              )}
            </Card>
            <Card title={plural(roles.length, "role")}>
              {roles.length === 0 ? (
                <Empty title="No roles" icon={ShieldCheck}>
                  <code>quorate ctl role add NAME</code> adds one.
                </Empty>
              ) : (
                <Table headings={["Role", "Permissions"]}>
                  {roles.map(({ name, permissions }) => (
                    <tr key={name}>
                      <NameCell name={name} />
                      <td class="grow">
                        {name === "root" ? "All keys, and administration" : <Permissions permissions={permissions} />}
                      </td>
                    </tr>
                  ))}
                </Table>
              )}
            </Card>
          </div>
        </>
      )}
    </Await>
  );
}

export function AccessView(): JSX.Element {
  // The page's session has the roles of the time of the login.
  const [first, current] = [useSession(), useCall("session", {})];
  useRefresh(current, REFRESH_MS);
  const { root, user } = current.data ?? first;
  return (
    <Page
      title="Users and roles"
      subtitle="Who may read and write which keys"
      command={root ? ["user", "list"] : ["user", "get", "--detail", "--", fromText(user ?? "")]}
    >
      {root ? (
        <Everyone />
      ) : (
        <Card title={`What ${user} may do`} aside="Only the root role sees other users">
          <Await loaded={current}>
            {({ permissions }) => (
              <div class="padded">
                {leaderless.value ? (
                  "Roles cannot be read without a leader."
                ) : (
                  <Permissions permissions={permissions} />
                )}
              </div>
            )}
          </Await>
        </Card>
      )}
    </Page>
  );
}
