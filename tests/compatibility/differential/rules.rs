//! The intended differences between etcd and the program under test. The comparison allows no
//! others. Each rule matches exactly the requests whose responses differ.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use quorate_proto::KeyValue;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpReply;
use quorate_proto::mvccpb::event::EventType;
use tonic::Code;

use crate::compatibility::differential::call::{Answer, Call, Reply};
use crate::compatibility::differential::step::{Act, ROOT, Step, Who};
use crate::compatibility::differential::world::{Change, Watcher, World};
use crate::kit::login::REVOKE_FIRST;
use crate::kit::server::{Kind, error, kv};

/// The members that get a call, and the treatment of the answer.
#[allow(clippy::large_enum_variant, reason = "one at a time, and it is moved once")]
pub enum Treatment {
    Both,
    /// etcd gets this call instead, which means the same.
    Reworded(Call),
    /// Only the program under test gets the call, and must answer this.
    Alone(Answer),
    Neither,
}

pub enum Rule {
    /// Asked of neither: etcd ends, or changes something else from then on.
    Neither(fn(&Step, &World) -> bool),
    /// Only the program under test gets the call. This is the expected answer.
    Alone(fn(&Step, &World) -> Option<Answer>),
    /// etcd answers the call wrongly, so it gets the returned call, which means the same.
    Reword(fn(&Call) -> Option<Call>),
    /// Both members get the call. The function turns etcd's answer into that of the program under
    /// test, and returns whether it changed anything.
    Mend(fn(&Step, &World, &mut Answer) -> bool),
    /// Like `Mend`, for the first response of a watcher that starts in the past.
    MendFirst(fn(&Watcher, &World, &mut pb::WatchResponse) -> bool),
}

use Rule::{Alone, Mend, MendFirst, Neither, Reword};

/// Rules, and the reason of each.
pub type Rules = &'static [(&'static str, Rule)];

/// Differences from the release that Quorate follows.
const RULES: Rules = &[
    ("the parts of an alarm's text have one or two spaces between them", Mend(alarm_text)),
    (
        "a put that keeps what the same transaction deleted ends the process",
        Neither(keeps_what_is_gone),
    ),
    (
        "callers without a name are refused before space, alarms, size and users are looked at, as nothing of them \
         is written into the log",
        Mend(nameless),
    ),
    (
        "after a compaction at revision 0, the newest revision has the hash that it had then",
        Neither(hashes_after_compacting_nothing),
    ),
    (
        "the hashes of compactions are remembered until the process ends, and only the program under test is killed",
        Neither(hashes_forgotten),
    ),
    (
        "the services for locks and elections give an invalid token the code Unknown",
        Mend(token_code),
    ),
    ("a range of keys only has no leases, unless it is sorted by value", Mend(leases_of_keys)),
    ("a grant may leave a wider permission for its range in force", Alone(leaves_wider)),
    (
        "with a sort target but no order, only the first keys are sorted, or those of each chunk",
        Reword(names_the_order),
    ),
    (
        "in a rare race, a watcher sends past events before it is noted that `prev_kv` is wanted",
        MendFirst(late_prev_kv),
    ),
];

/// The rules for a comparison with `other`.
fn rules(other: Kind) -> impl Iterator<Item = &'static (&'static str, Rule)> {
    if other == Kind::Etcd { RULES } else { &[] }.iter()
}

/// The number of times that each rule was needed, by its reason.
static NEEDED: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

fn is_needed(reason: &'static str) {
    *NEEDED.lock().unwrap().entry(reason).or_default() += 1;
}

/// The number of times that each rule for `other` was needed. A rule that is never needed can go.
pub fn needed(other: Kind) -> Vec<(&'static str, u64)> {
    let needed = NEEDED.lock().unwrap();
    rules(other).map(|(reason, _)| (*reason, needed.get(reason).copied().unwrap_or(0))).collect()
}

pub fn treatment(other: Kind, step: &Step, world: &World) -> Treatment {
    for (reason, rule) in rules(other) {
        let treatment = match rule {
            Neither(applies) if applies(step, world) => Treatment::Neither,
            Alone(answer) => match answer(step, world) {
                Some(answer) => Treatment::Alone(answer),
                None => continue,
            },
            Reword(reword) => {
                match if let Act::Call(call) = &step.act { reword(call) } else { None } {
                    Some(call) => Treatment::Reworded(call),
                    None => continue,
                }
            }
            Neither(_) | Mend(_) | MendFirst(_) => continue,
        };
        is_needed(reason);
        return treatment;
    }
    Treatment::Both
}

/// Turns the answer of `other` into that of the program under test.
pub fn rewrite(other: Kind, step: &Step, world: &World, answer: &mut Answer) {
    for (reason, rule) in rules(other) {
        if let Mend(rewrite) = rule
            && rewrite(step, world, answer)
        {
            is_needed(reason);
        }
    }
}

/// Turns the next response of a watcher of `other` into that of the program under test.
pub fn rewrite_first_events(
    other: Kind,
    watcher: &Watcher,
    world: &World,
    response: &mut pb::WatchResponse,
) {
    for (reason, rule) in rules(other).filter(|_| watcher.past && !watcher.told) {
        if let MendFirst(rewrite) = rule
            && rewrite(watcher, world, response)
        {
            is_needed(reason);
        }
    }
}

/// A stream that is asked how far it is answers only if it has watchers, and all of them have
/// begun.
pub fn progress_is_told(world: &World, stream: usize) -> bool {
    let mut watchers = world.watchers.iter().filter(|watcher| watcher.stream == stream).peekable();
    watchers.peek().is_some()
        && watchers.all(|watcher| watcher.request.start_revision <= world.revision)
}

/// The race leaves a whole response without previous versions, so any other gap is a difference.
fn late_prev_kv(watcher: &Watcher, world: &World, response: &mut pb::WatchResponse) -> bool {
    if !watcher.request.prev_kv || response.events.iter().any(|event| event.prev_kv.is_some()) {
        return false;
    }
    for event in &mut response.events {
        let pair = kv(event.kv.as_ref().expect("an event has a key"));
        let deletes = event.r#type() == EventType::Delete;
        let is_same = |change: &&Change| {
            (change.revision, &change.key, change.deletes)
                == (pair.mod_revision, &pair.key, deletes)
        };
        if pair.mod_revision > world.compacted {
            event.prev_kv = world.history.iter().find(is_same).and_then(|it| it.prev_kv.clone());
        }
    }
    response.events.iter().any(|event| event.prev_kv.is_some())
}

fn leases_of_keys(step: &Step, world: &World, answer: &mut Answer) -> bool {
    let mut leases = Leases { world, put: BTreeMap::new() };
    match (&step.act, answer) {
        (Act::Call(Call::Range(request)), Ok(Reply::Range(reply)))
        | (Act::Call(Call::RangeStream(request)), Ok(Reply::RangeStream(reply))) => {
            leases.add_to_range(request, reply)
        }
        (Act::Call(Call::Txn(request)), Ok(Reply::Txn(reply))) => leases.add_to_txn(request, reply),
        _ => false,
    }
}

/// The lease of each version of a key, by the events that both members have sent.
struct Leases<'a> {
    world: &'a World,
    /// The leases of the keys that the transaction under way has put.
    put: BTreeMap<Bytes, i64>,
}

impl Leases<'_> {
    fn of(&self, pair: &KeyValue) -> i64 {
        if pair.mod_revision > self.world.revision {
            return self.put[&pair.key];
        }
        let changes = self.world.history.iter().rev().filter(|change| change.key == pair.key);
        let past = changes.filter_map(|change| change.prev_kv.as_ref().map(kv));
        let mut versions = self.world.live.get(&pair.key).cloned().into_iter().chain(past);
        versions.find(|it| it.mod_revision == pair.mod_revision).map_or(0, |it| it.lease)
    }

    fn add_to_range(&self, request: &pb::RangeRequest, reply: &mut pb::RangeResponse) -> bool {
        let mut differs = false;
        if request.keys_only && request.sort_target() != pb::range_request::SortTarget::Value {
            for row in &mut reply.kvs {
                let pair = kv(row);
                let lease = self.of(&pair);
                differs |= lease != pair.lease;
                *row = (&KeyValue { lease, ..pair }).into();
            }
        }
        differs
    }

    fn add_to_txn(&mut self, request: &pb::TxnRequest, reply: &mut pb::TxnResponse) -> bool {
        let ops = if reply.succeeded { &request.success } else { &request.failure };
        let mut differs = false;
        for (op, reply) in ops.iter().zip(&mut reply.responses) {
            match (&op.request, &mut reply.response) {
                (Some(Op::RequestRange(request)), Some(OpReply::ResponseRange(reply))) => {
                    differs |= self.add_to_range(request, reply);
                }
                (Some(Op::RequestTxn(request)), Some(OpReply::ResponseTxn(reply))) => {
                    differs |= self.add_to_txn(request, reply);
                }
                (Some(Op::RequestPut(put)), _) => {
                    let kept = self.world.live.get(&put.key).filter(|_| put.ignore_lease);
                    self.put.insert(put.key.clone(), kept.map_or(put.lease, |kept| kept.lease));
                }
                _ => {}
            }
        }
        differs
    }
}

fn alarm_text(_: &Step, _: &World, answer: &mut Answer) -> bool {
    let Ok(Reply::Status(reply)) = answer else { return false };
    let mut differs = false;
    for text in &mut reply.errors {
        let even = text.split_whitespace().collect::<Vec<_>>().join(" ");
        differs |= *text != even;
        *text = even;
    }
    differs
}

pub fn all_ops(txn: &pb::TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// The check for keys that are written twice misses a deletion of everything from a key on.
fn keeps_what_is_gone(step: &Step, _: &World) -> bool {
    fn any(txn: &pb::TxnRequest, what: &impl Fn(&Op) -> bool) -> bool {
        all_ops(txn).any(|op| match op {
            Op::RequestTxn(txn) => any(txn, what),
            op => what(op),
        })
    }
    let Act::Call(Call::Txn(txn)) = &step.act else { return false };
    any(txn, &|op| matches!(op, Op::RequestDeleteRange(delete) if delete.range_end == "\0"))
        && any(txn, &|op| matches!(op, Op::RequestPut(put) if put.ignore_value || put.ignore_lease))
}

fn nameless(step: &Step, world: &World, answer: &mut Answer) -> bool {
    const OTHERWISE: [&str; 4] = [
        "etcdserver: mvcc: database space exceeded",
        "etcdserver: corrupt cluster",
        "etcdserver: request is too large",
        "etcdserver: user name not found",
    ];
    let nameless = world.secured && world.caller(step.who) == Who::Nobody;
    let told = matches!(answer, Err((_, text)) if OTHERWISE.contains(&text.as_str()));
    if nameless && told {
        *answer = Err(error(Code::InvalidArgument, "etcdserver: user name is empty"));
    }
    nameless && told
}

fn token_code(step: &Step, _: &World, answer: &mut Answer) -> bool {
    const TEXT: &str = "etcdserver: invalid auth token";
    let differs = matches!(&step.act, Act::Call(call) if call.locks() || matches!(call, Call::Leader(_)))
        && matches!(answer, Err((Code::Unknown, text)) if text == TEXT);
    if differs {
        *answer = Err(error(Code::Unauthenticated, TEXT));
    }
    differs
}

fn hashes_after_compacting_nothing(step: &Step, world: &World) -> bool {
    matches!(&step.act, Act::Call(Call::HashKv(request)) if request.revision == 0)
        && world.compactions.contains(&0)
}

fn hashes_forgotten(step: &Step, world: &World) -> bool {
    matches!(&step.act, Act::Call(Call::HashKv(request))
        if request.revision <= world.forgotten && world.compactions.contains(&request.revision))
}

/// etcd sorts all keys if the order is named, if there is a filter, or if nothing limits them. Its
/// streams take no order, so it is asked for the range in one piece.
fn names_the_order(call: &Call) -> Option<Call> {
    fn is_misread(range: &pb::RangeRequest) -> bool {
        let pb::RangeRequest { min_mod_revision: a, max_mod_revision: b, .. } = *range;
        let pb::RangeRequest { min_create_revision: c, max_create_revision: d, .. } = *range;
        range.sort_order == 0 && (1..=4).contains(&range.sort_target) && [a, b, c, d] == [0; 4]
    }
    fn in_range(range: &mut pb::RangeRequest) {
        if is_misread(range) && range.limit > 0 {
            range.sort_order = 1;
        }
    }
    fn in_txn(txn: &mut pb::TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Op::RequestRange(range)) => in_range(range),
                Some(Op::RequestTxn(txn)) => in_txn(txn),
                _ => {}
            }
        }
    }
    let mut reworded = call.clone();
    match &mut reworded {
        Call::RangeStream(range) if is_misread(range) => {
            return Some(Call::Range(pb::RangeRequest { sort_order: 1, ..range.clone() }));
        }
        Call::Range(range) => in_range(range),
        Call::Txn(txn) => in_txn(txn),
        _ => {}
    }
    (reworded != *call).then_some(reworded)
}

fn leaves_wider(step: &Step, world: &World) -> Option<Answer> {
    let Act::Call(Call::RoleGrantPermission(request)) = &step.act else { return None };
    let given = request.perm.as_ref().filter(|given| given.perm_type() != Type::Readwrite)?;
    let held = world.permissions.get(&(request.name.clone(), given.key.clone()))?;
    let stays = held.iter().skip(1).any(|held| held.range_end == given.range_end && held != given);
    let may = !world.secured || world.caller(step.who) == ROOT;
    (stays && may).then(|| Err(error(Code::FailedPrecondition, REVOKE_FIRST)))
}
