// Every check runs through each door.
import { appendFileSync, existsSync } from "node:fs";
import { describe, test } from "node:test";
import { ETCD } from "../kit/programs";
import { checksThrough, DOORS } from "../kit/suite";
import { access } from "./access";
import { browsing } from "./browsing";
import { cluster, privateCa, split } from "./cluster";
import { editing } from "./editing";
import { history } from "./history";
import { outages } from "./outages";
import { undo } from "./undo";
import { visitors } from "./visitors";

for (const [name, door] of Object.entries(DOORS)) {
  const skip = door.program === ETCD && !existsSync(ETCD) && "etcd 3.7.5 is not built: run scripts/peers";
  // scripts/test lists what was skipped: see tests/needs.
  if (skip && process.env.TEST_SKIPS) appendFileSync(process.env.TEST_SKIPS, `missing\t${skip}\t${name}\n`);
  describe(name, { skip }, () => {
    const check = checksThrough(door);
    // The last ones stop members.
    for (const checks of [browsing, editing, history, undo, access, cluster]) checks(check);
  });
}

test("members that cannot be checked do not count as healthy", privateCa);
test("a split cluster is critical", split);
outages();
visitors();
