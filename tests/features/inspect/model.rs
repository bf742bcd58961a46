//! Tests that the inspection library's results on a random store match plain range reads, however
//! they are paginated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_client::methods;
use quorate_inspect::span::Span;
use quorate_inspect::*;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;

use super::{User, both, numbered, start};
use crate::features::proxy::Front;
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;

/// Few letters, so that keys share prefixes. They are the edges of ranges.
fn word(random: &mut fastrand::Rng, lengths: std::ops::Range<usize>) -> Bytes {
    (0..random.usize(lengths)).map(|_| b"\0//aA\xff"[random.usize(..6)]).collect()
}

/// The first directory of `key` behind `prefix`.
fn directory(key: &Bytes, prefix: &[u8], delimiter: &[u8]) -> Option<Bytes> {
    let at = (prefix.len()..key.len())
        .find(|&at| !delimiter.is_empty() && key[at..].starts_with(delimiter));
    Some(key.slice(..at? + delimiter.len()))
}

fn info(pair: &KeyValue) -> KeyInfo {
    let KeyValue { create_revision, mod_revision, version, lease, .. } = *pair;
    let (key, value_bytes) = (pair.key.clone(), pair.value.len() as u64);
    KeyInfo { key, value_bytes, create_revision, mod_revision, version, lease }
}

async fn check_list(inspector: &Inspector, state: &[KeyValue], mut request: ListRequest) {
    let mut wanted = BTreeMap::new();
    for pair in state.iter().filter(|pair| pair.key.starts_with(&request.prefix)) {
        let mut folded = directory(&pair.key, &request.prefix, &request.delimiter);
        if let Some(Search { text, within, ignore_case }) = &request.search {
            let is_in = |bytes: &Bytes| {
                bytes
                    .windows(text.len())
                    .any(|it| it == text || *ignore_case && it.eq_ignore_ascii_case(text))
            };
            if !(*within != Within::Values && is_in(&pair.key)
                || *within != Within::Keys && is_in(&pair.value))
            {
                continue;
            }
            folded = None;
        }
        let entry =
            folded.map_or(Entry::Key(info(pair)), |prefix| Entry::Directory { prefix, keys: 0 });
        if let Entry::Directory { keys, .. } = wanted.entry(entry.name().clone()).or_insert(entry) {
            *keys += 1;
        }
    }
    let mut entries = Vec::new();
    loop {
        let page = inspector.list(&request).await.unwrap();
        assert!(page.entries.len() <= request.limit as usize && !page.restricted);
        entries.extend(page.entries);
        let Some(next) = page.next else { break };
        request.start = next;
    }
    assert_eq!(entries, Vec::from_iter(wanted.into_values()), "{request:?}");
}

fn tree(state: &[KeyValue], prefix: &Bytes, request: &UsageRequest, depth: u32) -> Directory {
    let below: Vec<_> = state.iter().filter(|pair| pair.key.starts_with(prefix)).cloned().collect();
    let names = below
        .iter()
        .filter(|_| depth > 0)
        .filter_map(|it| directory(&it.key, prefix, &request.delimiter));
    let names: BTreeSet<Bytes> = names.collect();
    let mut children: Vec<_> =
        names.iter().map(|name| tree(&below, name, request, depth - 1)).collect();
    children.sort_by_key(|child| Reverse(child.bytes));
    children.truncate(request.limit as usize);
    Directory {
        prefix: prefix.clone(),
        keys: below.len() as u64,
        bytes: below.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum(),
        omitted: (names.len() - children.len()) as u64,
        children,
    }
}

async fn check_usage(inspector: &Inspector, state: &[KeyValue], request: UsageRequest) {
    let (Keys::Key(prefix) | Keys::Prefix(prefix)) = &request.keys;
    let usage = inspector.usage(&request).await.unwrap();
    assert_eq!(usage.total, tree(state, prefix, &request, request.depth), "{request:?}");
    let mut largest: Vec<_> =
        state.iter().filter(|it| it.key.starts_with(prefix)).map(info).collect();
    largest.sort_by_key(|it| Reverse(it.key.len() as u64 + it.value_bytes));
    largest.truncate(request.limit as usize);
    assert_eq!(usage.largest, largest, "{request:?}");
}

/// The keys of `keys` in either state, with their pairs in both.
fn joined<'s>(
    states: [&'s [KeyValue]; 2],
    keys: &Keys,
) -> BTreeMap<Bytes, [Option<&'s KeyValue>; 2]> {
    let mut joined = BTreeMap::<_, [_; 2]>::new();
    for (side, state) in states.into_iter().enumerate() {
        for pair in state {
            if matches!(keys, Keys::Key(key) if pair.key == key)
                || matches!(keys, Keys::Prefix(prefix) if pair.key.starts_with(prefix))
            {
                joined.entry(pair.key.clone()).or_default()[side] = Some(pair);
            }
        }
    }
    joined
}

async fn check_diff(inspector: &Inspector, states: &[Vec<KeyValue>], request: DiffRequest) {
    let [old, new] = [request.from, request.to].map(|revision| &states[revision as usize][..]);
    let values = joined([old, new], &request.keys).into_iter();
    let values =
        values.map(|(key, sides)| (key, sides.map(|side| side.map(|it| it.value.clone()))));
    let wanted: Vec<_> = values.filter(|(_, [before, after])| before != after).collect();
    // A backup has its own revisions, any order, and more keys.
    let saved =
        Saved::new(old.iter().rev().map(|it| KeyValue { mod_revision: 7, ..it.clone() }).collect());
    for saved in [None, Some(&saved)] {
        let (mut request, mut changes) = (request.clone(), Vec::new());
        loop {
            let page = inspector.diff(&request, saved).await.unwrap();
            for Change { key, before, after } in page.changes {
                changes.push((key, [before, after].map(|side| side.map(|it| it.value))));
            }
            let Some(next) = page.next else { break };
            request.start = next;
        }
        assert_eq!(changes, wanted, "{request:?}");
    }
}

async fn check_history(
    inspector: &Inspector,
    states: &[Vec<KeyValue>],
    mut request: HistoryRequest,
) {
    let mut wanted = Vec::new();
    for revision in (2..=request.revision).rev() {
        let keys =
            joined([revision - 1, revision].map(|at| &states[at as usize][..]), &request.keys);
        let puts =
            keys.values().filter(|[before, after]| after.is_some() && before != after).count();
        let deletes = keys.values().filter(|[_, after]| after.is_none()).count();
        wanted.extend((puts + deletes > 0).then_some((revision, puts as u64, deletes as u64)));
    }
    let mut revisions = Vec::new();
    while request.revision != 0 {
        let page = inspector.history(&request).await.unwrap();
        revisions.extend(page.revisions.iter().map(|it| (it.revision, it.puts, it.deletes)));
        request.revision = page.next;
    }
    assert_eq!(revisions, wanted, "{request:?}");
}

async fn check_random_store(user: &User) {
    let mut random = fastrand::Rng::with_seed(61);
    // By revision.
    let mut states = vec![Vec::new(), Vec::new()];
    while states.len() < 30 {
        if random.u8(..3) == 0 {
            let span = Span::prefix(&word(&mut random, 1..3));
            let delete = pb::DeleteRangeRequest {
                range_end: span.range_end(),
                key: span.from,
                prev_kv: false,
            };
            if user.client.call(methods::DELETE_RANGE, &delete).await.unwrap().deleted == 0 {
                continue;
            }
        } else {
            let pairs: BTreeMap<_, _> =
                (0..40).map(|_| (word(&mut random, 1..6), word(&mut random, 0..4))).collect();
            user.put_all(&Vec::from_iter(pairs), 128).await;
        }
        states.push(user.state(0).await);
    }
    let inspector = Inspector::new(user.client.clone());
    for round in 0..20 {
        let [revision, from] = [(); 2].map(|()| random.i64(1..states.len() as i64));
        let (state, prefix) = (&states[revision as usize], word(&mut random, 0..3));
        let delimiter = Bytes::from(["/", "/", "//", ""][random.usize(..4)]);
        let (limit, depth) = ([3, 10, 1000][random.usize(..3)], random.u32(..4));
        let within = [Within::Keys, Within::Values, Within::Both][random.usize(..3)];
        let search = Search { text: word(&mut random, 1..3), within, ignore_case: random.bool() };
        let (search, start) = ((round % 3 == 0).then_some(search), Bytes::new());
        let list = ListRequest {
            prefix: prefix.clone(),
            delimiter: delimiter.clone(),
            revision,
            start,
            limit,
            search,
        };
        check_list(&inspector, state, list).await;
        let keys = Keys::Prefix(prefix);
        let usage =
            UsageRequest { keys: keys.clone(), delimiter, revision, depth, limit, kinds: false };
        check_usage(&inspector, state, usage).await;
        let keys = if random.bool() { keys } else { Keys::Key(word(&mut random, 1..3)) };
        let diff =
            DiffRequest { keys: keys.clone(), from, to: revision, limit, ..Default::default() };
        check_diff(&inspector, &states, diff).await;
        // etcd begins a watch in the past only every 100 ms.
        if round < 10 {
            check_history(&inspector, &states, HistoryRequest { keys, revision, limit }).await;
        }
    }
}

#[test]
fn results_equal_those_of_plain_ranges() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            check_random_store(&User::of(&cluster)).await;
        }
    });
}

#[test]
fn a_namespace_of_the_proxy_hides_all_other_keys() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let endpoints = format!("--endpoints=127.0.0.1:{}", cluster.members[0].client_port);
        let plain = Front::start(&["grpc-proxy", "start", &endpoints]).await;
        let inner = Front::start(&["grpc-proxy", "start", &endpoints, "--namespace=ns/"]).await;
        let [plain, inner] = [&plain, &inner].map(|front| User::at(front.address.port()));
        check_random_store(&inner).await;
        plain.put(b"outside", b"").await;
        assert_eq!(plain.ok("ls"), "ns/\noutside\n");
        assert_eq!(inner.ok("ls --search outside"), "");
        for (user, server_side) in [(plain, true), (inner, false)] {
            assert_eq!(
                Inspector::new(user.client).revisions().await.unwrap().server_side,
                server_side
            );
        }
    });
}

/// More keys than a slice has, more directories than a page has, and more revisions than the first
/// watch has.
#[test]
fn scans_go_on_over_slices_and_pages() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in
            both(Options::default().with(&["--max-txn-ops=2000", "--unsafe-no-fsync"])).await
        {
            let user = User::of(&cluster);
            let first = user.put(b"/early/k", b"").await;
            let mut pairs = numbered("/a/", 22_000, 20);
            pairs.extend((0..6000).map(|n| (format!("/b/{n}/k").into(), "needle".into())));
            user.put_all(&pairs, 2000).await;
            // A count of the past has to look at each key that was created since.
            let revision = user.put_all(&numbered("/large/", 5, 300_000), 1).await;
            user.put_all(&numbered("/a/0", 2000, 0), 2000).await;
            let spread: Vec<_> = pairs
                .iter()
                .step_by(20)
                .map(|(key, _)| ([key, &b"x"[..]].concat().into(), Bytes::new()))
                .collect();
            user.put_all(&spread, 1).await;
            let (state, inspector) =
                (user.state(revision).await, Inspector::new(user.client.clone()));

            let level = ListRequest {
                prefix: "/".into(),
                delimiter: "/".into(),
                revision,
                limit: 2,
                ..Default::default()
            };
            check_list(&inspector, &state, level.clone()).await;
            for within in [Within::Keys, Within::Values] {
                let search = Some(Search { text: "1999".into(), within, ignore_case: false });
                check_list(
                    &inspector,
                    &state,
                    ListRequest { search, limit: 1000, ..level.clone() },
                )
                .await;
            }
            let usage = UsageRequest {
                delimiter: "/".into(),
                revision,
                depth: 3,
                limit: 2,
                ..Default::default()
            };
            let total = inspector.usage(&usage).await.unwrap().total;
            assert_eq!(
                (total.keys, total.bytes),
                (28_006, tree(&state, &Bytes::new(), &usage, 0).bytes)
            );
            let [large, a] = &total.children[0].children[..] else { panic!("{total:?}") };
            assert_eq!((large.keys, a.keys, total.children[0].omitted), (5, 22_000, 2));
            let early = user.json("history /early/ --prefix");
            assert_eq!(early["revisions"][0]["revision"], first.to_string());
            assert_eq!(user.json(&format!("diff / --prefix --rev {revision}"))["added"], 3400);
        }
    });
}
