import type { JSX } from "preact";
import { clock } from "../format";
import { useSession } from "../session";
import { nameOf, samples } from "../views/cluster/samples";
import { Notice } from "./states";

/** Says that the program that serves the page does not answer, and where else to look. */
export function Outage(): JSX.Element {
  const { mode, member } = useSession();
  const cluster = samples.value.at(-1);
  const own = cluster?.members.find(({ id }) => id === member);
  const others = cluster?.members.filter((other) => other !== own) ?? [];
  const urls = others.flatMap(({ clientUrls }) => clientUrls).filter((url) => /^https?:/.test(url));
  const title = mode === "command" ? "The console" : `${own ? nameOf(own) : "The member"}, which serves this page,`;
  return (
    <Notice tone="critical" title={`${title} does not answer`}>
      All that is shown may be out of date{cluster && `: the cluster was last seen at ${clock(cluster.time)}`}. The page
      keeps trying.{" "}
      {mode === "command" && (
        <>
          Check that <code>quorate console</code> still runs. After a restart, it prints a new address.
        </>
      )}
      {mode === "member" && urls.length > 0 && (
        <>
          The other members may still serve:
          {urls.map((url) => (
            <div key={url}>
              <a href={`${url}/console/`}>{url}</a>
            </div>
          ))}
        </>
      )}
    </Notice>
  );
}
