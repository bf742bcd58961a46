//! Compares the list of etcd's changes (`src/core/etcd_changes/`) with real releases. Quorate and
//! one release get the calls of `transcript.txt`, as JSON and over gRPC.
//!
//! A line has the caller, the path and the body. The caller is `nobody`, `dead` (a bad token),
//! `user`, `root`, or `each` of them. `watch+1` skips one message. `--- NAME` starts new members.
//!
//! Two answers may differ only by a change that is later than the release: the one for which
//! Quorate has counted a refusal, or one that the line names behind `=>`. Each such change has to
//! show.

mod docs;
mod send;

use std::collections::BTreeSet;
use std::path::Path;

use http_body_util::Full;
use quorate_core::cluster::membership::Version;
use quorate_core::etcd_changes::{CHANGES, Change, Decision};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use self::send::Call;
use crate::compatibility::gateway::http::{request, send};
use crate::features::migration::etcd;
use crate::kit::server::{Kind, Member, TIMEOUT};

/// The fields that no two members have alike.
const OWN: [&str; 17] = [
    "cluster_id",
    "member_id",
    "raft_term",
    "leader",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "storageVersion",
    "hash",
    "members",
    "token",
    "TTL",
    "authRevision",
    "downgradeInfo",
];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Protocol {
    Json,
    Grpc,
}

fn change(id: &str) -> &'static Change {
    CHANGES.iter().find(|change| change.id == id).unwrap_or_else(|| panic!("no change {id}"))
}

fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            // etcd sends it only since 3.8.
            fields.remove("leader_id");
            for (name, value) in fields {
                match value {
                    Value::String(_) | Value::Number(_) if OWN.contains(&name.as_str()) => {
                        *value = json!("its own")
                    }
                    Value::Array(_) if name == "members" => *value = json!("its own"),
                    // Leases are in the order of their remaining time.
                    Value::Array(leases) if name == "leases" => {
                        leases.sort_by_key(Value::to_string)
                    }
                    _ => mask(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(mask),
        _ => {}
    }
}

/// The error of a call, or that which ends a stream.
fn error_of(answer: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
    let body = &mut answer["body"];
    let error =
        if body.get("error").is_some_and(Value::is_object) { &mut body["error"] } else { body };
    error.as_object_mut().filter(|error| error.contains_key("message"))
}

fn is_denial(answer: &Value) -> bool {
    let text = answer.to_string();
    ["user name is empty", "invalid auth token", "permission denied"]
        .iter()
        .any(|it| text.contains(it))
}

async fn page(member: &Member, path: &str) -> String {
    send(member, request(member, http::Method::GET, path).body(Full::default()).unwrap()).await.body
}

/// The lines of Quorate's counter of refusals that an older etcd allows.
async fn counts(member: &Member) -> BTreeSet<String> {
    let page = page(member, "/metrics").await;
    let lines = page
        .lines()
        .filter_map(|it| it.strip_prefix("quorate_older_etcd_refusals_total{change=\""));
    lines.map(str::to_owned).collect()
}

async fn ask(member: &Member, protocol: Protocol, who: &str, path: &str, body: &str) -> Value {
    let token = match who {
        "page" => return json!({"body": page(member, path).await.contains(body)}),
        "nobody" | "peer" => None,
        "dead" => Some("AAAAAAAAAAAAAAAA.1".to_owned()),
        _ => {
            let body = &json!({"name": who, "password": "secret"}).to_string();
            let login = Call { token: None, path: "auth/authenticate", body, skipped: 0 };
            Some(login.by_json(member).await["body"]["token"].as_str().unwrap().to_owned())
        }
    };
    let (path, skipped) =
        path.split_once('+').map_or((path, 0), |(it, n)| (it, n.parse().unwrap()));
    let call = Call { token, path, body, skipped };
    let mut answer = if who == "peer" {
        let channel = Endpoint::from_shared(member.peer_url()).unwrap().connect_lazy();
        json!({"body": call.by_grpc(channel).await["body"].get("header").is_some()})
    } else if protocol == Protocol::Json {
        call.by_json(member).await
    } else {
        let answer = tokio::time::timeout(TIMEOUT, call.by_grpc(member.channel())).await;
        answer.unwrap_or_else(|_| panic!("{who} {path} {body}: no answer of {:?}", member.kind))
    };
    mask(&mut answer);
    answer
}

/// The comparison with one release.
struct Comparison {
    release: Version,
    /// The changes that have shown.
    seen: BTreeSet<&'static str>,
    wrong: Vec<String>,
}

impl Comparison {
    /// Takes out the two changes that show in every JSON error.
    fn align_errors(&mut self, ours: &mut Value, theirs: &mut Value) {
        if theirs["status"] == 412 {
            self.seen.insert("http-412");
            theirs["status"] = json!(400);
        }
        let (Some(ours), Some(theirs)) = (error_of(ours), error_of(theirs)) else { return };
        if theirs.contains_key("error") || theirs.contains_key("grpc_code") {
            self.seen.insert("json-errors");
        }
        ours.retain(|name, _| theirs.contains_key(name));
    }

    /// Returns what is wrong with two answers. `counted` is the change for which Quorate has
    /// counted a refusal.
    fn judge(
        &mut self,
        (ours, theirs): (&Value, &Value),
        counted: Option<&'static Change>,
        named: &[&'static Change],
    ) -> Option<&'static str> {
        let is_later = |change: &&'static Change| change.is_later_than(self.release);
        if let Some(change) = counted.filter(is_later) {
            self.seen.insert(change.id);
            return (ours == theirs || is_denial(theirs))
                .then_some("counted, but etcd refuses it too");
        }
        if let [change @ Change { decision: Decision::ServesBoth(_), .. }] = named {
            self.seen.extend(is_later(change).then_some(change.id));
            return (is_later(change) != (ours == theirs)).then_some("not the older answer");
        }
        if ours == theirs {
            return None;
        }
        let is_unknown = theirs["status"] == 404 || theirs["body"]["code"] == 12;
        if is_denial(ours) && !is_denial(theirs) && !is_unknown {
            return Some("refused, but not counted");
        }
        let later = Vec::from_iter(named.iter().copied().filter(is_later).map(|change| change.id));
        self.seen.extend(&later);
        later.is_empty().then_some("no change explains it")
    }

    async fn run(&mut self, program: &Path, protocol: Protocol, lines: &str) {
        let (ours, theirs) = tokio::join!(Member::start(Kind::Memory), Member::of_etcd(program));
        let mut before = BTreeSet::new();
        for line in lines.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (call, named) = line.split_once(" => ").unwrap_or((line, ""));
            let named = Vec::from_iter(named.split_whitespace().map(change));
            let [who, path, body] = Vec::from_iter(call.splitn(3, ' '))[..] else {
                panic!("{line}")
            };
            let callers =
                if who == "each" { vec!["nobody", "dead", "user", "root"] } else { vec![who] };
            for who in callers {
                let (mut we, mut they) = tokio::join!(
                    ask(&ours, protocol, who, path, body),
                    ask(&theirs, protocol, who, path, body)
                );
                self.align_errors(&mut we, &mut they);
                let now = counts(&ours).await;
                let counted =
                    now.difference(&before).next().and_then(|it| it.split('"').next()).map(change);
                before = now;
                if let Some(fault) = self.judge((&we, &they), counted, &named) {
                    self.wrong.push(format!("{protocol:?} {who} {path} {body}: {fault}\n  ours:   {we}\n  theirs: {they}"));
                }
            }
        }
    }
}

async fn compare_with(release: &str) {
    let Some(program) = etcd(release) else { return };
    let version = page(&Member::of_etcd(&program).await, "/version").await;
    let version: Value = serde_json::from_str(&version).unwrap();
    let release = Version::parse(version["etcdserver"].as_str().unwrap()).unwrap();
    let mut comparison = Comparison { release, seen: BTreeSet::new(), wrong: Vec::new() };
    let transcript =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/older/transcript.txt");
    for section in std::fs::read_to_string(transcript).unwrap().split("\n--- ").skip(1) {
        let (name, lines) = section.split_once('\n').unwrap();
        comparison.run(&program, Protocol::Json, lines).await;
        if name != "json" {
            comparison.run(&program, Protocol::Grpc, lines).await;
        }
    }
    assert!(comparison.wrong.is_empty(), "beside etcd {release}:\n{}", comparison.wrong.join("\n"));
    let later = CHANGES.iter().filter(|change| change.is_later_than(release));
    assert_eq!(comparison.seen, later.map(|change| change.id).collect(), "beside etcd {release}");
}

#[tokio::test]
async fn the_list_is_true_of_etcd_3_4() {
    needs::require!(Slow);
    compare_with("3.4").await;
}

#[tokio::test]
async fn the_list_is_true_of_etcd_3_5() {
    needs::require!(Slow);
    compare_with("3.5.18").await;
}

#[tokio::test]
async fn the_list_is_true_of_etcd_3_6() {
    needs::require!(Slow);
    compare_with("3.6.14").await;
}

#[tokio::test]
async fn the_list_is_true_of_etcd_3_7() {
    needs::require!(Slow);
    compare_with("3.7.5").await;
}
