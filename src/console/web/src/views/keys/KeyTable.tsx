import { FileText, Folder } from "lucide-preact";
import type { JSX } from "preact";
import type { Listing } from "../../api";
import { type Binary, fromBase64 } from "../../bytes";
import { Key, LeaseLink, Table } from "../../components/parts";
import { count, plural, size } from "../../format";
import { href } from "../../url";

/** Folders and keys, named without `prefix`. */
export function KeyTable({
  rows,
  prefix,
  revision,
}: {
  rows: Listing["children"];
  prefix: Binary;
  revision?: number;
}): JSX.Element {
  return (
    <Table headings={["Name", ">Size", ">Version", ">Mod revision", "Lease"]}>
      {rows.map((row) => {
        const key = fromBase64(row.key);
        const folder = row.kind === "folder";
        return (
          <tr key={row.kind + row.key}>
            <td class="grow">
              <a class="entry" href={href("keys", { [folder ? "prefix" : "key"]: key, rev: revision })}>
                {folder ? <Folder /> : <FileText />}
                <Key name={key.slice(prefix.length) || key} />
              </a>
            </td>
            {folder ? (
              <>
                <td class="number muted">{plural(row.keys, "key")}</td>
                <td colSpan={3} />
              </>
            ) : (
              <>
                <td class="number">{size(row.size)}</td>
                <td class="number">{count(row.version)}</td>
                <td class="number">{count(row.modRevision)}</td>
                <td>{row.lease && <LeaseLink id={row.lease} />}</td>
              </>
            )}
          </tr>
        );
      })}
    </Table>
  );
}
