//! The list of changes. After an edit, run `REWRITE_DOCS=1 cargo test --test server older::`.

use super::Decision::{Follows, Harmless, ServesBoth};
use super::Reason::{DeadToken, Denied, Malformed, NoLogin};
use super::{Call, Change, Rule, Scope};
use crate::cluster::membership::Version;

/// The change that `--member-list-without-login` takes back.
pub const MEMBER_LIST: &str = "member-list";
/// The change that `--status-without-login` takes back.
pub const STATUS: &str = "status";

pub(super) const fn v3(minor: u32, patch: u32) -> Version {
    Version { major: 3, minor, patch }
}

/// The releases that fixed CVE-2026-33413 and CVE-2026-33343.
pub(super) const GUARDED: &[Version] = &[v3(4, 42), v3(5, 28), v3(6, 9)];
/// The same, for the calls that all of 3.6 guards.
const GUARDED_IN_3_6: &[Version] = &[v3(4, 42), v3(5, 28), v3(6, 0)];

/// All changes, those that matter most first.
pub const CHANGES: &[Change] = &[
    Change {
        id: "json-errors",
        since: &[v3(6, 0)],
        what: "A JSON error lacks the field `error`, and in a stream `grpc_code`, `http_code` and `http_status`.",
        hits: "Patroni up to 4.1.0",
        scope: Scope::Json,
        decision: ServesBoth("Quorate sends the old and the new fields."),
    },
    Change {
        id: "keys-only",
        since: &[v3(7, 0)],
        what: "A range with `keys_only` has no leases.",
        hits: "`TryLock` of Vitess 0.24",
        scope: Scope::All,
        decision: ServesBoth("Quorate returns the leases."),
    },
    Change {
        id: MEMBER_LIST,
        since: GUARDED,
        what: "The member list needs a login.",
        hits: "Patroni 3.0.2, 4.0.4 and 4.1.0 at their next start (not 4.1.6), and `endpoint ... --cluster` of etcdctl 3.4.23 and 3.5.18",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Upgrade the client, or start all members with `--member-list-without-login`.",
            refusals: &[(Call::MemberList, &[NoLogin, DeadToken])],
        },
    },
    Change {
        id: "compact",
        since: GUARDED,
        what: "A compaction needs the role root.",
        hits: "applications that compact by themselves, such as a kube-apiserver whose user lacks that role",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Set `--auto-compaction-retention`, or give that user the role root. Otherwise the store fills.",
            refusals: &[(Call::Compact, &[NoLogin, Denied])],
        },
    },
    Change {
        id: "lease-login",
        since: GUARDED,
        what: "Every lease call needs a login. A keep-alive fails once its token is no longer valid.",
        hits: "clients that keep one stream of keep-alives open, and do not log in again",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Let the client log in, and again after `invalid auth token`, or give it a certificate.",
            refusals: &[
                (Call::LeaseGrant, &[NoLogin]),
                (Call::LeaseRevoke, &[NoLogin]),
                (Call::KeepAlive, &[NoLogin, DeadToken]),
                (Call::TimeToLive, &[NoLogin, DeadToken]),
                (Call::LeaseList, &[NoLogin, DeadToken]),
            ],
        },
    },
    Change {
        id: "lease-rights",
        since: GUARDED,
        what: "A keep-alive needs the right to write all keys of its lease. The list of leases needs the right to read all keys that have one.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Grant those rights, or give each user leases of its own.",
            refusals: &[(Call::KeepAlive, &[Denied]), (Call::LeaseList, &[Denied])],
        },
    },
    Change {
        id: "lease-keys",
        since: &[v3(4, 26), v3(5, 9), v3(6, 0)],
        what: "`TimeToLive` with keys needs a login, and the right to read them.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Grant that right, or do not ask for the keys.",
            refusals: &[(Call::TimeToLiveWithKeys, &[NoLogin, DeadToken, Denied])],
        },
    },
    Change {
        id: STATUS,
        since: GUARDED_IN_3_6,
        what: "The status needs a login.",
        hits: "the peer discovery of RabbitMQ 3.10, even with a user, and scripts that run `endpoint status` without one",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Let the client log in first, or start all members with `--status-without-login`.",
            refusals: &[(Call::Status, &[NoLogin, DeadToken])],
        },
    },
    Change {
        id: "alarms",
        since: GUARDED,
        what: "The list of alarms needs a login. Raising or disarming one needs the role root.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Give the client such a user.",
            refusals: &[(Call::AlarmList, &[NoLogin]), (Call::AlarmChange, &[NoLogin, Denied])],
        },
    },
    Change {
        id: "move-leader",
        since: GUARDED_IN_3_6,
        what: "`MoveLeader` and `Downgrade` need the role root.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Give the client a user with that role.",
            refusals: &[(Call::Steering, &[NoLogin, DeadToken, Denied])],
        },
    },
    Change {
        id: "nested-txn",
        since: GUARDED,
        what: "The operations of a nested transaction need their permissions.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Grant them before the first swap.",
            refusals: &[(Call::NestedTxn, &[NoLogin, Denied])],
        },
    },
    Change {
        id: "txn-put",
        since: Rule::PutRights.since(),
        what: "A put in a transaction needs the right to read its key for `prev_kv`, and to write all keys of its lease.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Grant those rights before the first swap.",
            refusals: &[(Call::TxnPut, &[Denied])],
        },
    },
    Change {
        id: "open-watch",
        since: &[v3(5, 33), v3(6, 14), v3(7, 1)],
        what: "A watch from a key on needs the right to read all those keys, not only the first.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Grant the right with `--from-key`, or watch a prefix.",
            refusals: &[(Call::OpenWatch, &[Denied])],
        },
    },
    Change {
        id: "empty-grant",
        since: Rule::NoEmptyGrants.since(),
        what: "A permission without a key, or whose range ends before it begins, is refused.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows {
            cure: "Correct the range. For all keys, grant `''` with `--prefix`.",
            refusals: &[(Call::EmptyGrant, &[Malformed])],
        },
    },
    Change {
        id: "negative-watch",
        since: &[v3(4, 38), v3(5, 24), v3(6, 6)],
        what: "A watch from a negative revision is cancelled as compacted.",
        hits: "",
        scope: Scope::All,
        decision: Follows {
            cure: "Send 0 to watch from now on.",
            refusals: &[(Call::NegativeWatch, &[Malformed])],
        },
    },
    Change {
        id: "unknown-sort",
        since: &[v3(6, 0)],
        what: "A range with an unknown sort order or target is refused.",
        hits: "",
        scope: Scope::All,
        decision: Follows {
            cure: "Send a value that the API defines.",
            refusals: &[(Call::UnknownSort, &[Malformed])],
        },
    },
    Change {
        id: "loose-json",
        since: &[v3(6, 0)],
        what: "A JSON request is refused if it is `null`, repeats a field, sets two alternatives, or has bytes as an array.",
        hits: "",
        scope: Scope::Json,
        decision: Follows {
            cure: "Send an object with each field once, and bytes in base64.",
            refusals: &[(Call::LooseJson, &[Malformed])],
        },
    },
    Change {
        id: "json-texts",
        since: &[v3(6, 0)],
        what: "Errors about malformed JSON have other texts, and an unknown path gets a JSON error. An unknown name of an enum is ignored.",
        hits: "",
        scope: Scope::Json,
        decision: Follows { cure: "Match errors by their code.", refusals: &[] },
    },
    Change {
        id: "http-412",
        since: &[v3(5, 0)],
        what: "An error with the code 9 has the HTTP status 400. In Debian's build of 3.4, it has 412.",
        hits: "",
        scope: Scope::Json,
        decision: Follows { cure: "Match errors by their code.", refusals: &[] },
    },
    Change {
        id: "maintenance-errors",
        since: &[v3(6, 0)],
        what: "A maintenance call that lacks a login or a right gets the usual error, not the code `Unknown` with a text that begins with `auth:`.",
        hits: "",
        scope: Scope::Auth,
        decision: Follows { cure: "Let scripts accept both.", refusals: &[] },
    },
    Change {
        id: "peer-port",
        since: &[v3(6, 0)],
        what: "The peer URLs serve no client calls.",
        hits: "",
        scope: Scope::All,
        decision: Follows { cure: "Give clients the client URLs.", refusals: &[] },
    },
    Change {
        id: "debugging-metrics",
        since: &[v3(6, 0)],
        what: "The metric `etcd_debugging_mvcc_range_total` is gone. Those for puts, deletes, transactions and the database's size went in 3.5.",
        hits: "",
        scope: Scope::All,
        decision: Follows { cure: "Use the names without `_debugging`.", refusals: &[] },
    },
    Change {
        id: "version",
        since: &[v3(7, 0)],
        what: "The status and `/version` report the server version 3.7, also under the hold.",
        hits: "",
        scope: Scope::All,
        decision: Follows { cure: "Check scripts that compare it.", refusals: &[] },
    },
    Change {
        id: "bad-token",
        since: &[v3(4, 28), v3(5, 10), v3(6, 0)],
        what: "A bad token is ignored at a login, and while authentication is off.",
        hits: "",
        scope: Scope::All,
        decision: Harmless,
    },
    Change {
        id: "more-in-3.5",
        since: &[v3(5, 0)],
        what: "`AuthStatus` and `Downgrade` exist, and the answer about alarms has a header.",
        hits: "",
        scope: Scope::All,
        decision: Harmless,
    },
    Change {
        id: "more-in-3.6",
        since: &[v3(6, 0)],
        what: "The status has more fields, and the role root shows a permission for all keys. JSON may have base64 without padding or for URLs, and numbers such as `1.0`.",
        hits: "",
        scope: Scope::All,
        decision: Harmless,
    },
    Change {
        id: "more-in-3.7",
        since: &[v3(7, 0)],
        what: "`AuthStatus` needs no login.",
        hits: "",
        scope: Scope::Auth,
        decision: Harmless,
    },
];
