import type { JSX } from "preact";
import { type Binary, toBase64 } from "../bytes";
import { commands } from "../commands";
import { RevisionField, SeparatorField, Submit, TextField, Toolbar } from "../components/forms";
import { Card, Page } from "../components/Page";
import { Breadcrumbs, Key, Meter, Segments, Table } from "../components/parts";
import { Await, Empty, Restricted } from "../components/states";
import { type Tile, Treemap } from "../components/Treemap";
import { count, percent, plural, size } from "../format";
import { useCall } from "../hooks";
import { navigate } from "../router";
import { separator } from "../separator";
import { href, type Params, parseRevision, parseScope } from "../url";
import { type Part, restOf, treeOf } from "./usage";

/** The rows of the first level, and those within a folder that has at least the given share. */
const LISTED = 100;
const LISTED_WITHIN = 10;
const OPENED_SHARE = 0.01;

interface Links {
  to: (part: Part) => string | undefined;
  toKeysOf: (folder: Part) => string | undefined;
}

function tilesOf(folder: Part, links: Links, kinds: boolean): Tile[] {
  const tiles = folder.parts.flatMap((part) =>
    part.parts.length > 0
      ? tilesOf(part, links, kinds)
      : { ...part, parent: kinds ? part.name : folder.name, link: links.to(part) },
  );
  const rest = restOf(folder, folder.parts);
  return rest
    ? [...tiles, { ...rest, name: null, parent: kinds ? null : folder.name, link: links.toKeysOf(folder) }]
    : tiles;
}

type Row = Omit<Tile, "parent"> & { level: number };

function rowsOf(folder: Part, links: Links, total: number, level = 0): Row[] {
  const listed = folder.parts.slice(0, level === 0 ? LISTED : LISTED_WITHIN);
  const rows = listed.flatMap((part) => [
    { ...part, link: links.to(part), level },
    ...(part.parts.length > 0 && part.bytes >= OPENED_SHARE * total ? rowsOf(part, links, total, level + 1) : []),
  ]);
  const rest = restOf(folder, listed);
  return rest ? [...rows, { ...rest, name: null, link: links.toKeysOf(folder), level }] : rows;
}

function Largest({ rows, total, kinds }: { rows: Row[]; total: number; kinds: boolean }): JSX.Element {
  return (
    <Card title="Largest first">
      <Table headings={[kinds ? "Kind" : "Prefix or key", ">Keys", ">Average", ">Size", ">Share"]}>
        {rows.map(({ name, link, keys, bytes, level }) => (
          <tr key={`${name} ${link}`}>
            <td class="grow">
              <div style={{ paddingLeft: `${level * 18}px` }}>
                <a href={link}>{name === null ? <span class="muted">All others</span> : <Key name={name} />}</a>
              </div>
            </td>
            <td class="number">{count(keys)}</td>
            <td class="number muted">{size(bytes / keys)}</td>
            <td class="number">{size(bytes)}</td>
            <td class="number">
              <div class="share">
                <Meter share={bytes / total} />
                <span>{percent(bytes / total)}</span>
              </div>
            </td>
          </tr>
        ))}
      </Table>
    </Card>
  );
}

export function SpaceView({ params }: { params: Params }): JSX.Element {
  const prefix: Binary = parseScope(params).key;
  const rev = parseRevision(params.rev);
  const kinds = params.by === "kind";
  // Most keys begin with "/", so the first level of the whole store says nothing.
  const depth =
    [1, 2, 3, 4].find((n) => String(n) === params.depth) ?? (prefix === "" && separator.value === "/" ? 3 : 2);
  const current = { prefix, rev, by: params.by, depth: params.depth };
  const sizes = useCall("du", {
    prefix: toBase64(prefix),
    separator: toBase64(separator.value),
    revision: rev,
    ...(kinds ? { by: "kind" } : { depth }),
  });
  const links: Links = {
    to: ({ name, folder }) =>
      kinds ? undefined : folder ? href("space", { prefix: name, rev }) : href("keys", { key: name, rev }),
    toKeysOf: ({ name }) => (kinds ? undefined : href("keys", { prefix: name, rev })),
  };
  return (
    <Page
      title="Space"
      subtitle="What takes the space: bytes of keys and values, without their history"
      command={commands.du(prefix, separator.value, kinds ? "kinds" : depth, rev)}
    >
      <Toolbar
        view="space"
        params={(fields) => ({ ...current, prefix: fields.key("prefix"), rev: fields.revision("rev") })}
      >
        <TextField name="prefix" label="Prefix" value={prefix} placeholder="All keys" />
        <RevisionField name="rev" label="At revision or time" value={rev} />
        <SeparatorField />
        <Submit>Measure</Submit>
        <Segments
          label="Group by"
          options={[
            ["prefix", "By prefix"],
            ["kind", "By Kubernetes kind"],
          ]}
          value={kinds ? "kind" : "prefix"}
          onChange={(by) => navigate("space", { ...current, by })}
        />
      </Toolbar>
      <Await loaded={sizes} waiting="Reading every key. Leaving this view cancels it.">
        {(data) => {
          const tree = treeOf(data, prefix);
          return (
            <>
              <Card>
                <div class="pane-head">
                  <Breadcrumbs path={prefix} link={(to) => href("space", { prefix: to, rev, by: params.by })} />
                  <span class="muted">
                    <strong>{size(data.bytes)}</strong> in{" "}
                    <a href={href("keys", { prefix, rev })}>{plural(data.keys, "key")}</a> at revision{" "}
                    {count(data.revision)}
                  </span>
                  {!kinds && (
                    <Segments
                      label="Levels"
                      options={[
                        [1, "1 level"],
                        [2, "2"],
                        [3, "3"],
                        [4, "4"],
                      ]}
                      value={depth}
                      onChange={(to) => navigate("space", { ...current, depth: to })}
                    />
                  )}
                </div>
                <Restricted if={data.restricted} />
                {data.groups.length > 0 ? (
                  <Treemap tiles={tilesOf(tree, links, kinds)} />
                ) : (
                  <Empty
                    title={data.keys > 0 ? "None of these keys is a Kubernetes object" : "No key has this prefix"}
                  />
                )}
              </Card>
              {data.groups.length > 0 && (
                <Largest rows={rowsOf(tree, links, data.bytes)} total={data.bytes} kinds={kinds} />
              )}
            </>
          );
        }}
      </Await>
    </Page>
  );
}
