import {
  FolderTree,
  History,
  LayoutDashboard,
  LogOut,
  type LucideIcon,
  Moon,
  Radio,
  Server,
  Sun,
  Timer,
  Users,
} from "lucide-preact";
import type { JSX } from "preact";
import { token } from "../client";
import { logOut } from "../login";
import { route } from "../router";
import { useSession } from "../session";
import { dark, toggleTheme } from "../theme";
import { href, type View } from "../url";
import { health, samples } from "../views/cluster/samples";

const ITEMS: [View, string, LucideIcon][] = [
  ["cluster", "Cluster", Server],
  ["keys", "Keys", FolderTree],
  ["history", "History", History],
  ["space", "Space", LayoutDashboard],
  ["watch", "Watch", Radio],
  ["leases", "Leases", Timer],
  ["access", "Users and roles", Users],
];

function ClusterState(): JSX.Element {
  const { tone, label } = health();
  const cluster = samples.value.at(-1);
  return (
    <a class="cluster-state" href={href("cluster")}>
      <span class={`status ${tone}`}>{label}</span>
      <span class="mono">{cluster?.id ?? "…"}</span>
    </a>
  );
}

export function Sidebar(): JSX.Element {
  const session = useSession();
  const current = ["diff", "revert", "undo"].includes(route.value.view) ? "history" : route.value.view;
  const theme = dark.value ? "Light theme" : "Dark theme";
  return (
    <header class="sidebar">
      <div class="brand">
        <img src="icon.svg" alt="" width="26" height="26" />
        Quorate
      </div>
      <ClusterState />
      <nav aria-label="Views">
        {ITEMS.map(([view, label, Icon]) => (
          <a key={view} href={href(view)} aria-current={view === current ? "page" : undefined}>
            <Icon />
            {label}
          </a>
        ))}
      </nav>
      <div class="account">
        <div class="who">
          <strong>{session.authEnabled ? session.user : "No authentication"}</strong>
          <span>
            {session.version} · <a href="licenses.txt">Licences</a>
          </span>
        </div>
        <button type="button" class="icon-button" aria-label={theme} title={theme} onClick={toggleTheme}>
          {dark.value ? <Sun /> : <Moon />}
        </button>
        {token.value && (
          <button type="button" class="icon-button" aria-label="Log out" title="Log out" onClick={logOut}>
            <LogOut />
          </button>
        )}
      </div>
    </header>
  );
}
