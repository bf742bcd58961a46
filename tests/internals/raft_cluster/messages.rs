//! Tests the handling of invalid raft messages.

use super::*;

#[test]
fn bad_messages_are_named() {
    let mut cluster = Cluster::new(3, 18);
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    let term = cluster.node(leader).term().0;
    let last = cluster.node(leader).last_index().0;
    let to = |to, kind| Message { r#type: kind, from: 3, to, term, ..Default::default() };
    let message = |kind| Message { from: leader, ..to(follower, kind) };
    let entry = |index, term| Entry { index, term, ..Default::default() };
    let append = |entries| Message { index: last, log_term: term, entries, ..message(APP) };
    let mut refused = |message: Message| {
        let at = message.to.clamp(1, 3);
        cluster.node(at).step(message).expect_err("refused").to_string()
    };
    assert_eq!(refused(message(19)), "unknown message type 19");
    assert_eq!(refused(message(13)), "message type 13 never travels between members");
    assert!(
        refused(Message { to: 9, ..message(HEARTBEAT) })
            .starts_with("message for member 9 reached")
    );
    assert_eq!(
        refused(Message { from: 0, ..message(HEARTBEAT) }),
        "message of type 8 from member 0, which cannot be its sender"
    );
    assert_eq!(refused(Message { term: 0, ..message(HEARTBEAT) }), "message of type 8 with term 0");
    assert_eq!(
        refused(Message { commit: last + 1, ..message(HEARTBEAT) }),
        format!(
            "commit index {} is beyond the last entry {last}: this member's log was truncated or lost",
            last + 1
        )
    );
    assert_eq!(
        refused(Message { index: 5, log_term: 0, ..message(APP) }),
        "message of type 3: log term is 0"
    );
    assert_eq!(
        refused(append(vec![entry(last + 2, term)])),
        format!("entry {}: does not follow the one before", last + 2)
    );
    assert_eq!(
        refused(append(vec![entry(last + 1, term + 1)])),
        format!("entry {}: its term is above the current one", last + 1)
    );
    assert_eq!(
        refused(append(vec![entry(last + 1, 1)])),
        format!("entry {}: its term is below that of the one before", last + 1)
    );
    let joint = Entry { r#type: 2, ..entry(last + 1, term) };
    assert_eq!(
        refused(append(vec![joint])),
        format!("entry {}: joint conf changes are not supported", last + 1)
    );
    assert_eq!(
        refused(Message { term: 0, ..message(READ_INDEX) }),
        "message of type 15 with 0 entries"
    );
    assert_eq!(refused(message(SNAP)), "snapshot at 0: no metadata");
    let ack = Message { from: follower, index: last + 1, ..to(leader, APP_RESP) };
    assert_eq!(
        refused(ack),
        format!("member {follower:x} acknowledges entry {}, the last one is {last}", last + 1)
    );
    assert_eq!(
        refused(Message { from: 9, ..to(leader, HEARTBEAT_RESP) }),
        "response from member 9, which is not in the cluster"
    );
}

fn random_entry(random: &mut Random, index: u64, term: u64) -> Entry {
    let data = match random.index(4) {
        0 => confchange::encode(&ConfChange {
            id: random.draw(),
            r#type: random.index(6) as i32,
            node_id: random.index(5) as u64,
            context: Bytes::new(),
        }),
        1 => Bytes::from(random.draw().to_be_bytes().to_vec()),
        _ => Bytes::new(),
    };
    Entry { r#type: if random.percent(70) { 0 } else { random.index(4) as i32 }, term, index, data }
}

fn random_number(random: &mut Random, near: u64) -> u64 {
    match random.index(12) {
        0 => 0,
        1 => random.draw(),
        2 => u64::MAX - random.index(3) as u64,
        3 => (u64::MAX >> 1) - random.index(3) as u64,
        4..=6 => near,
        7 | 8 => near.saturating_add(random.index(3) as u64),
        _ => near.saturating_sub(random.index(4) as u64),
    }
}

/// A message that any member could have sent, close enough to the member's state to get far.
fn random_message(random: &mut Random, node: &Node) -> Message {
    let (term, last, commit) = (node.term().0, node.last_index().0, node.committed().0);
    // Most terms stay close. Otherwise the term would soon be so high that the member refuses every
    // message.
    let near = if random.percent(3) { term + 1 } else { term };
    let term = if random.percent(3) { random_number(random, term) } else { near };
    let kind = random.index(21) as u32;
    let position = if random.percent(50) { last } else { commit };
    let index = if random.percent(70) { position } else { random_number(random, position) };
    let log_term = match node.term_at(Index(index)) {
        Some(term) if random.percent(80) => term.0,
        _ => random_number(random, term),
    };
    let count = if random.percent(50) {
        random.index(4) as u64
    } else {
        u64::from(matches!(kind, 2 | 15 | 16))
    };
    let mut entries = Vec::new();
    for at in 1..=count {
        let index = index.wrapping_add(at);
        let index = if random.percent(95) { index } else { random_number(random, last) };
        let term = if random.percent(90) { term } else { random_number(random, term) };
        entries.push(random_entry(random, index, term));
    }
    let member = |random: &mut Random| random.index(5) as u64;
    let snapshot = random.percent(60).then(|| Snapshot {
        data: Bytes::new(),
        metadata: random.percent(95).then(|| SnapshotMetadata {
            conf_state: random.percent(95).then(|| ConfState {
                voters: if random.percent(50) {
                    vec![1, 2, 3]
                } else {
                    (0..random.index(4)).map(|_| member(random)).collect()
                },
                learners: (0..random.index(2)).map(|_| member(random)).collect(),
                voters_outgoing: if random.percent(95) { vec![] } else { vec![1] },
                learners_next: vec![],
                auto_leave: random.percent(2),
            }),
            index: random_number(random, last),
            term: random_number(random, term),
        }),
    });
    Message {
        r#type: kind,
        to: if random.percent(97) { 1 } else { member(random) },
        from: member(random),
        term: if matches!(kind, 2 | 15) && random.percent(90) { 0 } else { term },
        log_term,
        index,
        entries,
        commit: if random.percent(60) { commit } else { random_number(random, last) },
        snapshot,
        reject: random.percent(30),
        reject_hint: random_number(random, last),
        context: if random.percent(20) {
            Bytes::from_static(b"CampaignTransfer")
        } else {
            Bytes::new()
        },
    }
}

/// 100,000 messages, invented or mutated, some to a member with a slow disk. The member accepts or
/// refuses each message, and no message ends the process.
#[test]
fn no_message_ends_the_process() {
    let (mut taken, mut led) = (0, 0);
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut cluster = Cluster::new(3, seed);
        cluster.members.retain(|id, _| *id == 1);
        for _ in 0..1000 {
            let mut message = random_message(&mut random, cluster.node(1));
            if random.percent(10) {
                let mut bytes = message.encode_to_vec();
                for _ in 0..=random.index(3) {
                    let at = random.index(bytes.len());
                    bytes[at] = random.draw() as u8;
                }
                match Message::decode(Bytes::from(bytes)) {
                    Ok(mutated) => message = mutated,
                    Err(_) => continue,
                }
            }
            taken += usize::from(cluster.node(1).step(message).is_ok());
            led += usize::from(cluster.node(1).is_leader());
            let node = cluster.node(1);
            match random.index(12) {
                0 => node.advance_ticks(1 + random.index(30)),
                1 => node.campaign(),
                2 => drop(node.propose(Bytes::from_static(b"x"))),
                3 => node.report_unreachable(MemberId(2)),
                4 => node.report_snapshot(MemberId(3), random.percent(50)),
                5 => node.transfer_leader(MemberId(1 + random.index(4) as u64)),
                6 => node.read_index(random.draw()),
                7 => node.compact(node.last_applied()),
                8 if random.percent(10) => (0..25).for_each(|_| node.tick()),
                _ => {}
            }
            if random.percent(60) {
                // Entries that a stranger has made the member commit are applied without any
                // comparison.
                while cluster.node(1).has_output() {
                    let output = cluster.node(1).output();
                    let member = cluster.member(1);
                    member.committed.extend(output.committed);
                    let snapshot = output.snapshot.map(|s| s.metadata.expect("metadata"));
                    if let Some(number) = output.number {
                        member.writes.push_back(Write {
                            number,
                            snapshot,
                            entries: vec![],
                            hard_state: None,
                        });
                    }
                }
            }
            let member = cluster.member(1);
            for _ in 0..random.index(4) {
                let Some(write) = member.writes.pop_front() else { break };
                member.node().persisted(write.number);
                if let Some(snapshot) = write.snapshot {
                    member.node().applied(Index(snapshot.index));
                }
            }
            for _ in 0..random.index(4) {
                let Some(entry) = member.committed.pop_front() else { break };
                if entry.index <= member.node().last_applied().0 {
                    continue;
                }
                if entry.r#type == EntryType::EntryConfChange as i32 {
                    let change = confchange::decode(&entry.data).expect("checked on its way in");
                    // Removing the last voter is an error, not a panic.
                    let _ = member.node().apply_conf_change(Index(entry.index), Some(&change));
                }
                member.node().applied(Index(entry.index));
            }
        }
    }
    assert!(taken > 10_000, "only {taken} got past the checks");
    assert!(led > 1000, "led for {led} messages only");
}
