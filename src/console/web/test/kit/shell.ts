// A user's terminal.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { PASSWORD } from "./cluster";
import { QUORATE } from "./programs";
import type { Context } from "./suite";

/** Runs the view's command in bash, as a user would after pasting it. */
export async function runCopied({ tab, cluster }: Context, flags = "", within = "footer"): Promise<string> {
  const line = await tab.copiedCommand(within);
  assert.ok(!line.includes(PASSWORD), line);
  // As in the tutorial, variables are exported. A member knows no files of its visitor's.
  const env = {
    QUORATE,
    ...(line.includes("ETCDCTL_USER") && { ETCDCTL_USER: "somebody", ETCDCTL_PASSWORD: PASSWORD }),
    ETCDCTL_CACERT: cluster.file("ca.crt"),
    ETCDCTL_ENDPOINTS: cluster.urls[1],
    ETCDCTL_WRITE_OUT: "simple",
  };
  const script = `quorate() { "$QUORATE" "$@"; }\n${line} ${flags}`;
  return (await promisify(execFile)("/bin/bash", ["-c", script], { env, cwd: cluster.folder })).stdout;
}
