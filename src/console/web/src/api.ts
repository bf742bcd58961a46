// The console's HTTP API. The server side is src/console/api/.
//
// ADDRESSES. The page lies at a base that ends in "/": `/<secret>/` for `quorate console`, `/console/` on a member.
// Use only relative URLs ("app.js", "api/ls"), and keep each view's URL in the fragment ("#/keys/...").
// The secret is part of the base, so the page never handles it. There are no cookies.
// FILES in src/console/dist: index.html, app.js, app.css, icon.svg, licenses.txt. No others.
// CSP: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src data:; connect-src 'self'; base-uri 'none';
//      form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'.
//      So no inline <script> or <style>, no style="" in markup (element.style and adopted style sheets work), no innerHTML.
//
// CALLS. Each is `POST api/<route>` with `Content-Type: application/json` and a JSON body ({} if empty). 200 has the reply, any other
// status an ApiError. After a login, add `Authorization: Bearer <token>`. Aborting a fetch cancels the work. Unknown fields are refused.
// `?` in a request: may be left out. Replies always have all their fields; what is unknown is null.

/** Any bytes, as standard base64 with padding. All keys, prefixes and values travel so. */
export type Bytes = string & { readonly encoding: "base64" };
/** A member, cluster or lease ID in hexadecimal, as `ctl` prints and takes it. */
export type Id = string;
/** Below 2^53. In a request, 0 or absent means now. */
export type Revision = number;

export interface ApiError {
  code:
    | "login" // 401: log in (again): no user, an expired token, or a wrong password
    | "denied" // 403: the user's roles do not allow it
    | "forbidden" // 403: wrong Host or Origin
    | "invalid" // 400, 413, 415
    | "not_found" // 404: no such route or lease
    | "changed" // 409: the guard of a save or delete failed
    | "compacted" // 410: the revision is gone
    | "unsupported" // 501: needs Quorate, or a backup
    | "unavailable" // 503: no member answers, no leader, overload, timeout
    | "failed"; // 500: all else, such as no space
  /** For people: what is wrong. */
  message: string;
  /** For people: what to do. */
  hint: string | null;
  /** A `put` or `delete` may have been written nevertheless. */
  uncertain?: boolean;
}

export interface Routes {
  session: [{ user?: string }, Session];
  login: [{ user: string; password: string }, { token: string }];
  /** This console refuses the token from now on, and ends its watches. */
  logout: [Record<string, never>, Record<string, never>];
  cluster: [Record<string, never>, Cluster];
  top: [{ limit?: number }, { members: Top[] }];
  limits: [Record<string, never>, { rules: LimitRule[]; notes: string[] }];
  ls: [LsRequest, Listing];
  get: [{ key: Bytes; revision?: Revision }, { revision: Revision; entry: Entry | null }];
  search: [SearchRequest, Found];
  /** These three read the copy of the member that answers. They need no quorum, and may be stale. */
  "local/ls": Routes["ls"];
  "local/get": Routes["get"];
  "local/search": Routes["search"];
  du: [DuRequest, Sizes];
  put: [PutRequest, { revision: Revision }];
  delete: [{ key: Bytes; modRevision: Revision }, { revision: Revision }];
  leases: [{ after?: Id; limit?: number }, Leases];
  lease: [{ id: Id }, Lease];
  users: [Record<string, never>, Users];
  history: [HistoryRequest, History];
  diff: [DiffRequest, Diff];
  /** The store's revision at a time in milliseconds since 1970. "invalid" if the member does not know it. */
  revision: [
    { time: number },
    { revision: Revision /** Up to this one, they came within a second of it. */; latest: Revision },
  ];
  "revert/plan": [RevertRequest, Plan];
  "undo/plan": [UndoRequest, Plan];
  "plan/steps": [{ plan: string; offset: number }, { steps: Step[] }];
  "plan/values": [{ plan: string; key: Bytes }, { current: Entry | null; target: Entry | null }];
  /** Takes marked objects from their `unmarkedRevision`. The plan has these values, and keeps its ID. */
  "plan/unmark": [{ plan: string }, Plan];
  "plan/apply": [ApplyRequest, Outcome];
  "plan/drop": [{ plan: string }, Record<string, never>];
  "backup/get": [{ key: Bytes; moment: string }, { entry: Entry | null }];
}

// ---- Session and login
// Call `session` first. If `needsLogin`, show the form, call `login`, keep token and user name in sessionStorage, and call `session`
// again with the token and `user` (a token does not tell its name). On any "login" error, drop the token and show the form.
// Both kinds of console offer the login; `quorate console` with --user or --cert needs none.

export interface Session {
  mode: "command" | "member";
  /** The member that serves the page, once the user is known. */
  member: Id | null;
  /** Of the console's own program. */
  version: string;
  authEnabled: boolean;
  needsLogin: boolean;
  /** A login is needed, but cannot succeed without a leader. */
  loginBlocked: boolean;
  user: string | null;
  /** All is allowed: the role root, or authentication is off. */
  root: boolean;
  /** What a user who is not root may touch. `ls`, `du` and `search` of anything wider give the readable part and `restricted`. */
  permissions: Permission[];
  /** The words that begin a copied command, unquoted and without passwords: ["quorate", "ctl", "--endpoints=…", "--user=alice"]. */
  command: string[];
  /** The backup that `quorate console` was given, if any: `{ moment }` works as a Source. `flags` go into a copied command. */
  backup: { location: string; flags: string[] } | null;
}

export interface Permission {
  access: "read" | "write" | "readwrite";
  key: Bytes;
  /** "key": only `key`. "prefix": all that begins with `key` ("" is the whole store). "from": `key` and all after it. "range": up to `rangeEnd`. */
  kind: "key" | "prefix" | "from" | "range";
  rangeEnd: Bytes;
}

// ---- Cluster. Poll every 2 s or so, and keep the samples in the page for the charts. A member that is down takes at most 2 s.

export interface Cluster {
  id: Id;
  /** Milliseconds since 1970, by the console's clock: the time of this sample. */
  time: number;
  revision: Revision;
  leader: Id | null;
  members: Member[];
  alarms: { member: Id; alarm: string }[];
  health: Health;
  /** Worst first. Without any, `health` may still be unknown. */
  problems: Problem[];
}

export type Verdict = "proved" | "unknown" | "refuted";

export interface Health {
  /** The worst of `proofs`. */
  verdict: Verdict;
  /** How many healthy voters may stop at once. */
  mayStop: number;
  /** `reasons` has what refutes the statement, or else what is unknown. */
  proofs: { claim: string; statement: string; verdict: Verdict; reasons: string[] }[];
}

export interface Problem {
  severity: "critical" | "warning";
  member: Id | null;
  title: string;
  /** What to do. */
  advice: string;
  /** The commands that help, in their order, each as the arguments to put behind Session.command. */
  commands: string[][];
  /** The first of `commands`. */
  command: string[] | null;
}

export interface Member {
  id: Id;
  name: string;
  peerUrls: string[];
  clientUrls: string[];
  learner: boolean;
  /** "unknown": this console may not or cannot ask it, which says nothing about its health. `note` says why. */
  state: "up" | "down" | "unknown";
  /** Why `status` or `metrics` is null. */
  note: string | null;
  status: MemberStatus | null;
  metrics: MemberMetrics | null;
}

export interface MemberStatus {
  /** The etcd version that it reports. */
  version: string;
  term: number;
  raftIndex: number;
  appliedIndex: number;
  /** Entries that it has yet to apply, against the highest commit index of all members. */
  lag: number;
  revision: Revision;
  dbSize: number;
  dbSizeInUse: number;
  quota: number | null;
  /** How long its Status call took. */
  latencyMs: number;
  errors: string[];
}

export interface MemberMetrics {
  product: "quorate" | "etcd";
  engine: string | null;
  /** Totals since the member's start: chart the differences. They fall at a restart. Absent if the member lacks the metric. */
  counters: Partial<
    Record<
      | "puts"
      | "deletes"
      | "ranges"
      | "txns"
      | "proposals"
      | "proposalsFailed"
      | "watchEvents"
      | "leaderChanges"
      | "cpuSeconds"
      | "receivedBytes"
      | "sentBytes",
      number
    >
  >;
  /** `quotaUsedBytes` is what counts against MemberStatus.quota. It takes `storedBytes`: less if compressed. */
  gauges: Partial<
    Record<
      | "keys"
      | "watchers"
      | "slowWatchers"
      | "proposalsPending"
      | "memoryBytes"
      | "compactRevision"
      | "startTime"
      | "quotaUsedBytes"
      | "storedBytes"
      | "admissionWaiting",
      number
    >
  >;
  /** Cumulative, as in Prometheus, in seconds. Subtract two samples, then take the quantile. */
  histograms: Partial<Record<"walFsync" | "commit" | "request" | "peerRoundTrip", Histogram>>;
  /** Times here and below are seconds since 1970. Empty on etcd, except for what `quorate console` can see itself. */
  certificates: { side: string; use: string; expires: number }[];
  /** null on etcd. */
  backup: {
    enabled: boolean;
    shipping: boolean;
    unshippedAgeSeconds: number;
    lastSnapshot: number | null;
    lastCheck: number | null;
    flaws: number;
    gaps: number;
    failures: number;
  } | null;
  /** null on etcd. */
  repair: {
    inProgress: boolean;
    repairs: number;
    last: number | null;
    findings: number;
    lastScrub: number | null;
  } | null;
}

/** `counts[i]` took at most `bounds[i]`. `count` includes those above the last bound. */
export interface Histogram {
  bounds: number[];
  counts: number[];
  count: number;
}

/** `top` fails with "denied" unless root, and with "unsupported" on etcd. It lists the members that have answered. */
export interface Top {
  member: Id;
  name: string;
  windowMs: number;
  total: Usage;
  users: Usage[];
  addresses: Usage[];
  prefixes: Usage[];
}
/** Show `cost` as a share of the total's. */
export interface Usage {
  name: Bytes;
  requests: number;
  keys: number;
  bytes: number;
  cost: number;
  leaseGrants: number;
  /** What it holds now. */
  connections: number;
  watchers: number;
}

/** `limits` fails as `top` does. Its notes name the members that differ, or have not answered. */
export interface LimitRule {
  name: string;
  /** As in a limits file. */
  settings: Record<string, string>;
  /** Null for a rule of the file. */
  remainingMs: number | null;
  members: string[];
  /** Empty for a block. */
  limits: LimitUse[];
  refused: number;
  delayed: number;
  warned: number;
}
export interface LimitUse {
  limit: string;
  max: number;
  /** The fullest first. */
  names: { name: string; used: number }[];
  /** The use is a lower bound. */
  counting: boolean;
  namesFull: boolean;
}

// ---- Keys

export interface Meta {
  createRevision: Revision;
  modRevision: Revision;
  version: number;
  lease: Id | null;
}
export interface Entry extends Meta {
  key: Bytes;
  value: Bytes;
  /** The JSON text of a Kubernetes object that is stored as protobuf or CBOR, or compressed. Secrets are not masked. */
  object: string | null;
}

/** One level of the tree. Give `revision` for the store in the past. For the next page, pass `next` as `from`, and the reply's revision. */
export interface LsRequest {
  prefix: Bytes;
  /** "/" by default. If it is empty, there are no folders. */
  separator?: Bytes;
  revision?: Revision;
  from?: Bytes /** 200; at most 1000 */;
  limit?: number;
}
export interface Listing {
  revision: Revision;
  /** In key order. `key` is whole. A folder's ends in the separator; `keys` counts all below it. */
  children: ({ kind: "folder"; key: Bytes; keys: number } | ({ kind: "key"; key: Bytes; size: number } & Meta))[];
  /** A page may be short or empty and still have it. */
  next: Bytes | null;
  /** The user's roles allow only a part of what was asked for. */
  restricted: boolean;
}

/** Finds `text` as a substring. A reply may have few or no matches and still a `next`: call again with it as `from`, and the reply's revision. */
export interface SearchRequest {
  prefix: Bytes;
  text: Bytes;
  values?: boolean;
  ignoreCase?: boolean;
  revision?: Revision;
  from?: Bytes /** 200; at most 1000 */;
  limit?: number;
}
export interface Found {
  revision: Revision;
  matches: ({ key: Bytes; size: number } & Meta)[];
  next: Bytes | null;
  restricted: boolean;
}

/** Scans the prefix: seconds for a million keys, longer on etcd. `by: "kind"` groups by Kubernetes kind. */
export interface DuRequest {
  prefix: Bytes;
  separator?: Bytes;
  revision?: Revision;
  by?: "prefix" | "kind" /** levels: 1; at most 4 */;
  depth?: number;
}
export interface Sizes {
  revision: Revision;
  keys: number;
  /** Of keys and values. */
  bytes: number;
  /** Largest first, at most 1000, none inside another. `name` is a whole prefix (if `folder`), a whole key, or a kind. What they lack of the total is "the rest". */
  groups: { name: Bytes; folder: boolean; keys: number; bytes: number }[];
  /** The folders above the groups, with their totals. A folder of many small parts is not divided, but is a group. */
  divided: Sizes["groups"];
  restricted: boolean;
}

/** Fails with "changed" unless the key still has `modRevision`; 0 creates a key that must not exist. The key keeps its lease.
 *  Kubernetes objects (values that begin with "k8s\0", "\0k8s" or "k8s:enc:", CBOR objects, and JSON with apiVersion and kind below /registry/) are refused as "invalid", by `delete` too. */
export interface PutRequest {
  key: Bytes;
  value: Bytes;
  modRevision: Revision;
}

/** "denied" unless the user may read all leased keys. `limit`: 100; at most 500. */
export interface Leases {
  total: number;
  leases: { id: Id; ttl: number; grantedTtl: number }[];
  next: Id | null;
}
/** `keys` has at most 1000 of `keyCount`. */
export interface Lease {
  id: Id;
  ttl: number;
  grantedTtl: number;
  keyCount: number;
  keys: Bytes[];
}

/** Read-only. Who is not root gets "denied": show Session.user and Session.permissions instead. */
export interface Users {
  authEnabled: boolean;
  users: { name: string; roles: string[] }[];
  roles: { name: string; permissions: Permission[] }[];
}

// ---- History

/** The changes of a key, or of all keys with a prefix, newest first. For older ones pass `next` as `before`. */
export interface HistoryRequest {
  key: Bytes;
  prefix?: boolean;
  before?: Revision /** 50; at most 1000 */;
  limit?: number;
}
export interface History {
  /** `limit` counts these. `prefix` is what all changed keys begin with. A page may be short or empty and still have `next`. */
  revisions: {
    revision: Revision;
    puts: number;
    deletes: number;
    prefix: Bytes;
    /** Milliseconds since 1970, by the member's clock. */
    time: number | null;
  }[];
  restricted: boolean;
  /** The first 10 of each revision. Fetch a value with `get` at `revision`. */
  changes: {
    type: "put" | "delete";
    key: Bytes;
    revision: Revision;
    version: number;
    size: number;
    lease: Id | null;
  }[];
  next: Revision | null;
  /** Older changes than this revision are compacted away. null: none are. */
  compacted: Revision | null;
}

/** A past state: a revision, or a moment of the backup as `ctl revert` takes it. */
export type Source = { revision: Revision } | { moment: string };

export interface DiffRequest {
  key: Bytes;
  prefix?: boolean;
  from: Source;
  to?: Revision /** 200; at most 1000 */;
  limit?: number;
}
export interface Diff {
  to: Revision;
  /** Of all differences. `changes` has the first `limit`. */
  added: number;
  changed: number;
  deleted: number;
  /** Fetch both sides with `get` (or `backup/get`). */
  changes: { type: "added" | "changed" | "deleted"; key: Bytes; oldSize: number | null; newSize: number | null }[];
  restricted: boolean;
}

// ---- Plans. The server keeps a plan with its values until it is applied or dropped, or expires.

export interface PlanOptions {
  /** Also write keys that had a lease, if it lives. */
  withLeases?: boolean;
  /** Take Kubernetes objects from their last revision without a deletionTimestamp. */
  unmarked?: boolean;
  /** Revert only: also delete keys that did not exist then. */
  deleteNewer?: boolean;
  /** Revert only: leave alone all keys that exist. */
  onlyMissing?: boolean;
}
export interface RevertRequest extends PlanOptions {
  key: Bytes;
  prefix?: boolean;
  to: Source;
}
export interface UndoRequest extends Pick<PlanOptions, "withLeases" | "unmarked"> {
  revision: Revision;
  /** The end of a range, inclusive. */
  last?: Revision;
  key?: Bytes;
  prefix?: boolean;
}

/** The first three write. "keep" and "exists" are left out by an option, the others against the request. */
export type StepAction = "create" | "update" | "delete" | "leased" | "leaseEnded" | "readOnly" | "keep" | "exists";
export type Warning =
  "marked" | "deletesObject" | "encrypted" | "emptyNamespace" | "revivesLease" | "detachesLease" | "deletesLeased";

export interface Step {
  key: Bytes;
  action: StepAction;
  /** The key has changed since the revision that is undone. It is written only if it is chosen. */
  conflict: boolean;
  currentSize: number | null;
  targetSize: number | null;
  warnings: Warning[];
  /** With "marked": the last revision without the mark, if it can be read. */
  unmarkedRevision: Revision | null;
}
/** The count of each action is without conflicts; those of `warnings` include them. */
export interface Plan extends Record<StepAction, number> {
  plan: string;
  /** The revision that was compared. A key that changes later is left alone. */
  plannedAt: Revision;
  /** The time and revision of the state that a moment stands for. The backup may end long before the moment. */
  backupState: string | null;
  restricted: boolean;
  conflict: number;
  warnings: Record<Warning, number>;
  /** For scripts: says in words that the plan deletes Kubernetes objects. */
  notice: string | null;
  /** The default steps restore all that was asked for. */
  complete: boolean;
  stepCount: number;
  /** The first 1000. Deletes and overwrites come first. */
  steps: Step[];
}
/** An error reply means that nothing was written. */
export interface ApplyRequest {
  plan: string;
  exclude: Bytes[];
  /** Conflicts to write. */
  overwrite: Bytes[];
  overwriteAll: boolean;
  /** Consent to the steps with "deletesObject". */
  deleteObjects: boolean;
}
/** Status 200 also if only a part was done. */
export interface Outcome {
  /** All that was asked for and not excluded is restored. */
  complete: boolean;
  /** The same plan without the keys that were written, if it has others to write. */
  rest: Plan | null;
  encrypted: number;
  leftOut: number;
  marked: number;
  excluded: number;
  created: number;
  updated: number;
  deleted: number;
  /** Keys that have changed since the plan: the first 1000 of `conflictCount`. */
  conflicts: Bytes[];
  conflictCount: number;
  /** Steps that were not done because it stopped. */
  remaining: number;
  /** Steps of a batch whose answer was lost: they may or may not be done. */
  uncertain: number;
  error: ApiError | null;
  /** Of the last write. */
  revision: Revision | null;
}

// ---- Live watch: ONE WebSocket at `api/watch` (no subprotocol), with JSON text messages. At most 32 watches at a time.
// After "ended" with "unavailable", or a closed socket, watch again from the last revision seen + 1.

export type WatchCommand =
  | { type: "watch"; id: number; key: Bytes; prefix?: boolean; from?: Revision; token?: string }
  /** Asks for "current". No answer comes while the cluster has none. It ends a watch whose rights have ended. */
  | { type: "check"; id: number }
  | { type: "cancel"; id: number };

export type WatchMessage =
  | { type: "watching"; id: number; revision: Revision }
  /** `skipped`: events that were left out before these, because more than some 1000 a second came. */
  | { type: "events"; id: number; events: WatchEvent[]; skipped: number }
  /** The watch works. A second message may follow, with the `revision` up to which all events have been sent. */
  | { type: "current"; id: number; revision: Revision | null }
  /** After "compacted", a watch can begin at `oldest`. */
  | { type: "ended"; id: number; error: ApiError; oldest: Revision | null };

/** `value` has the first 1024 of `size` bytes. */
export interface WatchEvent {
  type: "put" | "delete";
  key: Bytes;
  revision: Revision;
  version: number;
  lease: Id | null;
  size: number;
  value: Bytes;
}
