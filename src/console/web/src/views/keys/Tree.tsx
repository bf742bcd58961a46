import { ChevronRight, FileText, Folder, FolderOpen, Timer } from "lucide-preact";
import type { JSX } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { type Binary, foldersOf, fromBase64 } from "../../bytes";
import { Key } from "../../components/parts";
import { count } from "../../format";
import { separator } from "../../separator";
import type { Scope } from "../../url";
import type { Listings } from "./listings";

interface Row {
  /** The row "more" ends a level that is incomplete. Its key is that of the level. */
  kind: "folder" | "key" | "more";
  key: Binary;
  label: Binary;
  depth: number;
  open?: boolean;
  keys?: number;
  leased?: boolean;
}

const idOf = ({ kind, key }: Pick<Row, "kind" | "key">): string => `${kind}:${btoa(key)}`;

interface Props {
  listings: Listings;

  selected: Scope;
  onSelect: (scope: Scope) => void;
}

/** The visible rows, from top to bottom. `toggled` has the folders that were opened or closed. */
function flatten({ listings, selected }: Props, toggled: Map<Binary, boolean>): Row[] {
  const rows: Row[] = [];
  const add = (row: Row, alone: boolean): void => {
    const open = row.kind === "folder" && (toggled.get(row.key) ?? (alone && row.depth < 4));
    rows.push({ ...row, open });
    if (open) addLevel(row.key, row.depth + 1);
  };
  const addLevel = (prefix: Binary, depth: number): void => {
    const { children, next, loading, error } = listings.level(prefix);
    for (const child of children) {
      const key = fromBase64(child.key);
      const about = child.kind === "folder" ? { keys: child.keys } : { leased: child.lease !== null };
      add({ kind: child.kind, key, label: key.slice(prefix.length) || key, depth, ...about }, children.length === 1);
    }
    if (!next && !loading && !error) return;
    rows.push({
      kind: "more",
      key: prefix,
      label: loading ? "Loading" : error ? "Failed. Try again" : "Show more",
      depth,
    });
    // The selection may lie beyond the pages that have been read.
    const folder = foldersOf(selected.key, separator.value).find((key) => key.length > prefix.length);
    const key = folder ?? selected.key;
    const beyond = next && key.startsWith(prefix) && key >= fromBase64(next.from) && (folder || !selected.prefix);
    if (beyond) add({ kind: folder ? "folder" : "key", key, label: key.slice(prefix.length), depth }, false);
  };
  addLevel("", 0);
  return rows;
}

/** A tree as WAI-ARIA describes it: one tab stop, and the arrow keys inside. */
export function Tree(props: Props): JSX.Element {
  const { listings, selected, onSelect } = props;
  const selectedId = idOf({ kind: selected.prefix ? "folder" : "key", key: selected.key });
  const [toggled, setToggled] = useState(new Map<Binary, boolean>());
  const [activeId, setActiveId] = useState(selectedId);
  const setOpen = (folders: Binary[], open: boolean): void =>
    setToggled((old) => new Map([...old, ...folders.map((folder) => [folder, open] as const)]));

  useLayoutEffect(() => {
    setOpen(foldersOf(selected.key, separator.value), true);
    setActiveId(selectedId);
  }, [selectedId, separator.value]);

  const rows = flatten(props, toggled);
  const found = rows.findIndex((row) => idOf(row) === activeId);
  const index = Math.max(found, 0);
  const active = rows[index];
  useEffect(() => document.getElementById(activeId)?.scrollIntoView({ block: "nearest" }), [activeId, found >= 0]);

  const toggle = (row: Row): void => {
    listings.refresh(row.key);
    setOpen([row.key], !row.open);
  };
  const activate = (row: Row): void => {
    if (row.kind === "more") {
      // This row is about to move away.
      setActiveId(idOf(rows[rows.indexOf(row) - 1] ?? row));
      void listings.more(row.key);
    } else if (row.kind === "folder" && idOf(row) === selectedId) toggle(row);
    else onSelect({ key: row.key, prefix: row.kind === "folder" });
  };
  const press = (event: KeyboardEvent): void => {
    if (!active || event.altKey || event.ctrlKey || event.metaKey) return;
    const move = (row: Row | undefined): void => row && setActiveId(idOf(row));
    const parent = rows.findLast((row, i) => i < index && row.depth < active.depth);
    const actions: Partial<Record<string, () => void>> = {
      ArrowDown: () => move(rows[index + 1]),
      ArrowUp: () => move(rows[index - 1]),
      Home: () => move(rows[0]),
      End: () => move(rows.at(-1)),
      ArrowRight: () => active.kind === "folder" && (active.open ? move(rows[index + 1]) : toggle(active)),
      ArrowLeft: () => (active.open ? setOpen([active.key], false) : move(parent)),
      Enter: () => activate(active),
      " ": () => activate(active),
    };
    if (actions[event.key]) event.preventDefault();
    actions[event.key]?.();
  };
  const click = (event: MouseEvent): void => {
    const target = event.target as Element;
    const row = rows.find((row) => idOf(row) === target.closest("[role=treeitem]")?.id);
    if (row?.kind === "folder" && target.closest(".chevron")) toggle(row);
    else if (row) activate(row);
  };

  return (
    <div
      class="tree"
      role="tree"
      aria-label="Keys"
      tabIndex={0}
      aria-activedescendant={active && idOf(active)}
      onKeyDown={press}
      onClick={click}
    >
      {rows.length === 0 && <p class="padded muted">No keys</p>}
      {rows.map((row) => (
        // biome-ignore lint/a11y/useFocusableInteractive: the tree has the focus, and names its active row
        <div
          key={idOf(row)}
          id={idOf(row)}
          role="treeitem"
          class={row === active ? "active" : undefined}
          data-kind={row.kind}
          aria-level={row.depth + 1}
          aria-expanded={row.kind === "folder" ? row.open : undefined}
          aria-selected={idOf(row) === selectedId}
          style={{ paddingLeft: `${4 + row.depth * 14}px` }}
        >
          <span class="chevron">{row.kind === "folder" && <ChevronRight />}</span>
          {row.kind === "folder" && (row.open ? <FolderOpen /> : <Folder />)}
          {row.kind === "key" && (row.leased ? <Timer /> : <FileText />)}
          {row.kind === "more" ? row.label : <Key name={row.label} />}
          {row.keys !== undefined && <span class="count">{count(row.keys)}</span>}
        </div>
      ))}
    </div>
  );
}
