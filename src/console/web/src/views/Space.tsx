import type { JSX } from "preact";
import type { Sizes } from "../api";
import { type Binary, folderOf, fromBase64, toBase64 } from "../bytes";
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

const LISTED = 100;

function tilesOf(sizes: Sizes, kinds: boolean, rev: number | undefined): Tile[] {
  const tiles = sizes.groups.map(({ name: encoded, folder, keys, bytes }): Tile => {
    const name = fromBase64(encoded);
    if (kinds) return { name, parent: name, keys, bytes };
    const link = folder ? href("space", { prefix: name, rev }) : href("keys", { key: name, rev });
    return { name, parent: folderOf(name.slice(0, -1), separator.value), keys, bytes, link };
  });
  const rest = (field: "keys" | "bytes"): number => tiles.reduce((left, tile) => left - tile[field], sizes[field]);
  return rest("keys") > 0 ? [...tiles, { name: null, parent: null, keys: rest("keys"), bytes: rest("bytes") }] : tiles;
}

function Largest({ tiles, total, kinds }: { tiles: Tile[]; total: number; kinds: boolean }): JSX.Element {
  return (
    <Card title="Largest first" aside={tiles.length > LISTED && `The first ${LISTED}`}>
      <Table headings={[kinds ? "Kind" : "Prefix or key", ">Keys", ">Average", ">Size", ">Share"]}>
        {tiles.slice(0, LISTED).map(({ name, link, keys, bytes }) => (
          <tr key={`${name} ${link}`}>
            <td class="grow">
              {name === null ? (
                <span class="muted">All others</span>
              ) : (
                <a href={link}>
                  <Key name={name} />
                </a>
              )}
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
          const tiles = tilesOf(data, kinds, rev);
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
                  <Treemap tiles={tiles} />
                ) : (
                  <Empty
                    title={data.keys > 0 ? "None of these keys is a Kubernetes object" : "No key has this prefix"}
                  />
                )}
              </Card>
              {data.groups.length > 0 && <Largest tiles={tiles} total={data.bytes} kinds={kinds} />}
            </>
          );
        }}
      </Await>
    </Page>
  );
}
