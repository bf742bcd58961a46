import { hierarchy, treemap, treemapSquarify } from "d3-hierarchy";
import type { JSX } from "preact";
import { useRef } from "preact/hooks";
import { type Binary, printable } from "../bytes";
import { seriesColor } from "../colors";
import { plural, size } from "../format";
import { useWidth } from "../hooks";
import { InOrder } from "./parts";

export interface Tile {
  /** Null: all that the other tiles leave out. */
  name: Binary | null;
  /** Tiles of one parent lie together, and have its colour. */
  parent: Binary | null;
  keys: number;
  bytes: number;
  link?: string;
}

interface Node {
  tile?: Tile;
  parent?: Binary | null;
  children?: Node[];
}

const HEIGHT = 420;
const HEADING = 22;

/** For the eye and the mouse. The table below it has the same figures and links, for keyboards and screen readers. */
export function Treemap({ tiles }: { tiles: Tile[] }): JSX.Element {
  const host = useRef<HTMLDivElement>(null);
  const width = useWidth(host);
  const parents = [...new Set(tiles.map(({ parent }) => parent))];
  const children = parents.map((parent) => ({
    parent,
    children: tiles.filter((tile) => tile.parent === parent).map((tile) => ({ tile })),
  }));
  const nodes = hierarchy<Node>({ children })
    .sum(({ tile }) => tile?.bytes ?? 0)
    .sort((a, b) => (b.value ?? 0) - (a.value ?? 0));
  type Box = { x0: number; x1: number; y0: number; y1: number };
  const hasHeading = (node: Box & { depth: number; data: Node }): boolean =>
    node.depth === 1 &&
    !!node.data.parent &&
    node.data.children?.[0]?.tile?.name !== node.data.parent &&
    node.y1 - node.y0 > 3 * HEADING &&
    node.x1 - node.x0 > 70;
  const layout = treemap<Node>()
    .tile(treemapSquarify.ratio(1.2))
    .size([width, HEIGHT])
    .paddingInner((node) => (node.depth === 0 ? 5 : 2))
    .paddingTop((node) => (hasHeading(node) ? HEADING : 0))
    .round(true)(nodes);
  const place = ({ x0, x1, y0, y1 }: Box) => ({
    left: `${x0}px`,
    top: `${y0}px`,
    width: `${x1 - x0}px`,
    height: `${y1 - y0}px`,
  });

  return (
    <div class="treemap" ref={host} style={{ height: `${HEIGHT}px` }} aria-hidden="true">
      {layout.children?.map((group, index) => (
        <div key={group.data.parent} style={{ "--hue": group.data.parent === null ? "gray" : seriesColor(index) }}>
          {hasHeading(group) && (
            <div class="heading" style={place({ ...group, y1: group.y0 + HEADING })}>
              <InOrder text={printable(group.data.parent ?? "")} />
            </div>
          )}
          {group.leaves().map((leaf, rank) => {
            const { tile } = leaf.data;
            if (!tile || leaf.x1 === leaf.x0 || leaf.y1 === leaf.y0) return null;
            const whole = tile.name === null ? "All others" : printable(tile.name);
            return (
              <a
                key={`${tile.name} ${tile.link}`}
                href={tile.link}
                tabIndex={-1}
                style={{ ...place(leaf), "--strength": `${Math.max(42 - rank * 5, 16)}%` }}
                title={`${whole}\n${size(tile.bytes)} in ${plural(tile.keys, "key")}`}
              >
                {leaf.x1 - leaf.x0 > 56 && leaf.y1 - leaf.y0 > 42 && (
                  <>
                    <strong>
                      <InOrder
                        text={hasHeading(group) ? printable(tile.name?.slice(tile.parent?.length) ?? "") : whole}
                      />
                    </strong>
                    <span>
                      {size(tile.bytes)}
                      {leaf.x1 - leaf.x0 > 140 && ` · ${plural(tile.keys, "key")}`}
                    </span>
                  </>
                )}
              </a>
            );
          })}
        </div>
      ))}
    </div>
  );
}
