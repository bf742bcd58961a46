use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::types::{LeaseId, Uptime};
use fastrand::Rng;

fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

fn keys_of(table: &LeaseTable, id: i64) -> Vec<&str> {
    table.keys(LeaseId(id)).map(|k| std::str::from_utf8(k).unwrap()).collect()
}

#[test]
fn the_minimum_ttl_is_one_and_a_half_election_timeouts_rounded_up() {
    for (election_ms, seconds) in [
        (0, 1),
        (1, 1),
        (500, 1),
        (666, 1),
        (667, 2),
        (1000, 2),
        (1333, 2),
        (1334, 3),
        (50_000, 75),
    ] {
        assert_eq!(min_ttl(election_ms), seconds, "election timeout of {election_ms} ms");
    }
}

#[test]
fn grants_follow_the_rules_of_the_api() {
    let mut table = LeaseTable::new(2);
    assert_eq!(table.grant(LeaseId(1), 0), Ok(2));
    assert_eq!(table.grant(LeaseId(-9), -5), Ok(2));
    assert_eq!(table.grant(LeaseId(2), 60), Ok(60));
    assert_eq!(table.grant(LeaseId(3), TTL_MAX), Ok(TTL_MAX));
    assert_eq!(
        table.grant(LeaseId(4), TTL_MAX + 1),
        Err(LeaseError::TtlTooLarge { asked: 9_000_000_001 })
    );
    assert_eq!(table.grant(LeaseId(2), 60), Err(LeaseError::Exists(LeaseId(2))));
    assert_eq!(table.grant(LeaseId(0), 60), Err(LeaseError::NotFound(LeaseId(0))));
    let ids: Vec<i64> = table.iter().map(|(id, _)| id.0).collect();
    assert_eq!(ids, [-9, 1, 2, 3]);
}

#[test]
fn a_key_follows_its_last_put_and_a_revoke_takes_only_what_is_attached() {
    let mut table = LeaseTable::new(2);
    table.grant(LeaseId(1), 10).unwrap();
    table.grant(LeaseId(2), 10).unwrap();
    for name in ["c", "a", "b", "d"] {
        table.attach(&key(name), LeaseId(1)).unwrap();
    }
    table.attach(&key("a"), LeaseId(1)).unwrap(); // Attaching again changes nothing.
    assert_eq!(keys_of(&table, 1), ["a", "b", "c", "d"]);

    table.attach(&key("b"), LeaseId(2)).unwrap();
    table.attach(&key("c"), LeaseId(0)).unwrap();
    assert_eq!(table.detach(b"d"), Some(LeaseId(1)));
    assert_eq!(table.detach(b"d"), None);
    assert_eq!(
        table.attach(&key("b"), LeaseId(7)),
        Err(LeaseError::NotFound(LeaseId(7))),
        "an unknown lease"
    );
    assert_eq!(table.lease_of(b"b"), Some(LeaseId(2)), "a refused attachment changes nothing");

    let published = table.clone();
    assert_eq!(table.revoke(LeaseId(1)), Ok(vec![key("a")]));
    assert_eq!(table.revoke(LeaseId(1)), Err(LeaseError::NotFound(LeaseId(1))));
    assert_eq!(table.lease_of(b"a"), None);
    assert_eq!(keys_of(&table, 2), ["b"]);
    assert_eq!(keys_of(&published, 1), ["a"], "a published table is frozen");
}

#[test]
fn records_are_those_of_etcd_and_come_back() {
    let mut table = LeaseTable::new(2);
    table.grant(LeaseId(0x0102), 60).unwrap();
    table.grant(LeaseId(-1), 5).unwrap();
    assert!(table.checkpoint(LeaseId(0x0102), 40));
    assert!(!table.checkpoint(LeaseId(5), 40), "an unknown lease is passed over");
    assert_eq!(LeaseTable::record_key(LeaseId(0x0102)), key("\0\0\0\0\0\0\x01\x02"));
    assert_eq!(&table.record(LeaseId(0x0102)).unwrap()[..], b"\x08\x82\x02\x10\x3c\x18\x28");
    assert_eq!(LeaseTable::record_key(LeaseId(-1))[..], [0xff; 8]);

    let mut back = LeaseTable::new(10);
    for (id, _) in table.iter() {
        let value = table.record(id).unwrap();
        assert_eq!(back.restore(&LeaseTable::record_key(id), &value), Ok(id));
    }
    let read: Vec<_> = back.iter().map(|(id, l)| (id.0, l.ttl, l.remaining)).collect();
    assert_eq!(read, [(-1, 10, 0), (0x0102, 60, 40)], "the minimum holds for stored leases too");

    let bad: [(&[u8], &[u8], &str); 3] = [
        (b"1234567", b"", "lease key of 7 bytes, expected 8"),
        (b"\0\0\0\0\0\0\0\x03", b"\x08", "value of lease 3 is no lease message: "),
        (b"\0\0\0\0\0\0\0\x03", b"\x08\x04", "value under the key of lease 3 describes lease 4"),
    ];
    for (key, value, text) in bad {
        let error = back.restore(key, value).unwrap_err().to_string();
        assert!(error.starts_with(text), "{error}");
    }
    assert_eq!(back.len(), 2);
}

#[test]
fn attachments_agree_with_a_simple_twin() {
    for seed in 0..20 {
        let mut random = Rng::with_seed(seed);
        let mut table = LeaseTable::new(2);
        let mut twin: BTreeMap<i64, ()> = BTreeMap::new();
        let mut attached: BTreeMap<String, i64> = BTreeMap::new();
        for step in 0..2000 {
            let id = random.i64(0..6) + 1;
            let name = format!("k{:03}", random.u64(..120));
            let what = format!("seed {seed} step {step}");
            match random.u64(..40) {
                0..3 => {
                    assert_eq!(
                        table.grant(LeaseId(id), 5).is_ok(),
                        twin.insert(id, ()).is_none(),
                        "{what}"
                    );
                }
                3 => {
                    let known = twin.remove(&id).is_some();
                    let keys: Vec<Bytes> = attached
                        .iter()
                        .filter(|(_, lease)| **lease == id)
                        .map(|(k, _)| key(k))
                        .collect();
                    attached.retain(|_, lease| *lease != id);
                    let expect = known.then_some(keys).ok_or(LeaseError::NotFound(LeaseId(id)));
                    assert_eq!(table.revoke(LeaseId(id)), expect, "{what}");
                }
                4..9 => {
                    let before = attached.remove(&name).map(LeaseId);
                    assert_eq!(table.detach(name.as_bytes()), before, "{what}");
                }
                _ => {
                    let known = twin.contains_key(&id);
                    assert_eq!(table.attach(&key(&name), LeaseId(id)).is_ok(), known, "{what}");
                    if known {
                        attached.insert(name.clone(), id);
                    }
                }
            }
            assert_eq!(
                table.lease_of(name.as_bytes()),
                attached.get(&name).copied().map(LeaseId),
                "{what}"
            );
            let expect: Vec<&str> =
                attached.iter().filter(|(_, lease)| **lease == id).map(|(k, _)| &k[..]).collect();
            assert_eq!(keys_of(&table, id), expect, "{what}");
            let (from, to) = (name.as_str(), format!("k{:03}", random.u64(..120)));
            let within = |key: &str, to: Option<&str>| key >= from && to.is_none_or(|to| key < to);
            for to in [None, Some(&to[..])] {
                let bytes = to.map(str::as_bytes);
                if let Some(lease) = table.get(LeaseId(id)) {
                    assert_eq!(lease.key_count(), expect.len(), "{what}");
                    assert_eq!(
                        lease.has_key_in(from.as_bytes(), bytes),
                        expect.iter().any(|key| within(key, to)),
                        "{what}: {from} to {to:?}"
                    );
                }
                assert_eq!(
                    table.has_attached_in(from.as_bytes(), bytes),
                    attached.keys().any(|key| within(key, to)),
                    "{what}: {from} to {to:?}"
                );
            }
            assert_eq!(table.attached_count(), attached.len(), "{what}");
            assert!(table.attached().eq(attached.keys().map(String::as_bytes)), "{what}");
        }
    }
}

fn leader(options: LessorOptions) -> Lessor {
    let mut lessor = Lessor::new(options);
    lessor.promote(Uptime(0), 1000);
    lessor
}

fn at(seconds: u64) -> Uptime {
    Uptime(seconds * 1000)
}

#[test]
fn a_lease_runs_its_ttl_and_a_keep_alive_restarts_it() {
    let mut lessor = leader(LessorOptions::default());
    let id = LeaseId(1);
    assert_eq!(lessor.next_deadline(), None);
    lessor.granted(id, 10, 0, at(0));
    assert_eq!(lessor.remaining(id, Uptime(1)), Ok(9));
    assert_eq!(lessor.next_deadline(), Some(at(10)));
    assert_eq!(lessor.renew(id, at(9)), Renewal::Renewed { ttl: 10 });
    assert_eq!(lessor.renew(LeaseId(2), at(9)), Renewal::Unknown);
    assert_eq!(lessor.expired(at(10), 500), []);
    assert_eq!(lessor.next_deadline(), Some(at(19)));
    assert_eq!(lessor.expired(Uptime(18_999), 500), []);

    assert_eq!(lessor.renew(id, at(19)), Renewal::Expired, "not a moment longer");
    assert_eq!(lessor.expired(at(19), 500), [id]);
    assert_eq!(lessor.expired(at(19), 500), [], "handed out once");
    assert_eq!(lessor.remaining(id, at(20)), Ok(0), "-1 would mean that it is gone");
    assert_eq!(lessor.renew(id, at(20)), Renewal::Expired);
    assert_eq!(lessor.next_deadline(), Some(at(26)));
    assert_eq!(lessor.expired(at(26), 500), [id], "its revoke was lost");

    assert!(lessor.revoked(id));
    assert!(!lessor.revoked(id));
    assert_eq!(lessor.renew(id, at(27)), Renewal::Unknown);
    assert_eq!(lessor.remaining(id, at(27)), Err(LessorError::Unknown(id)));
    assert_eq!(lessor.next_deadline(), None);
}

#[test]
fn a_lease_does_not_expire_while_a_keep_alive_waits() {
    let mut lessor = leader(LessorOptions::default());
    let (renewed, given_up, late) = (LeaseId(1), LeaseId(2), LeaseId(3));
    for id in [renewed, given_up, late] {
        lessor.granted(id, 10, 0, at(0));
    }
    lessor.hold(renewed, at(9));
    lessor.hold(given_up, at(8));
    lessor.hold(given_up, at(9));
    lessor.hold(late, at(10));
    assert_eq!(lessor.expired(at(11), 500), [late]);

    assert_eq!(lessor.renew(renewed, at(12)), Renewal::Renewed { ttl: 10 });
    lessor.release(renewed, at(9));
    lessor.release(given_up, at(8));
    assert_eq!(lessor.expired(at(13), 500), [], "the second keep-alive still waits");
    lessor.release(given_up, at(9));
    assert_eq!(lessor.expired(at(14), 500), [given_up]);
    assert!(lessor.revoked(late) && lessor.revoked(given_up));
    assert_eq!(lessor.expired(at(22), 500), [renewed]);
}

#[test]
fn a_lease_granted_again_under_its_id_has_nothing_of_the_old_one() {
    let mut lessor = leader(LessorOptions::default());
    let id = LeaseId(1);
    lessor.granted(id, 10, 0, at(0));
    lessor.revoked(id);
    lessor.granted(id, 10, 0, at(0));
    assert_eq!(lessor.expired(at(10), 500), [id], "once, although two alarms were set");
    lessor.revoked(id);
    lessor.granted(id, 20, 0, at(10));
    assert_eq!(lessor.expired(at(29), 500), []);
    assert_eq!(lessor.expired(at(30), 500), [id]);
}

#[test]
fn a_tick_hands_out_what_ran_out_first_up_to_its_limit() {
    let mut lessor = leader(LessorOptions::default());
    for id in 1..=7 {
        lessor.granted(LeaseId(id), 20 - id, 0, at(0));
    }
    assert_eq!(lessor.list().first(), Some(&LeaseId(7)));
    let mut ids =
        |limit| -> Vec<i64> { lessor.expired(at(18), limit).into_iter().map(|id| id.0).collect() };
    assert_eq!(ids(3), [7, 6, 5]);
    assert_eq!(ids(2), [4, 3]);
    assert_eq!(ids(500), [2]);
    assert_eq!(ids(500), [0; 0]);
}

#[test]
fn only_a_leader_ends_leases_and_a_new_one_restarts_them() {
    let mut lessor = Lessor::new(LessorOptions::default());
    lessor.granted(LeaseId(1), 10, 0, at(0));
    lessor.granted(LeaseId(2), 60, 20, at(0));
    assert_eq!(lessor.expired(at(1000), 500), []);
    assert_eq!(lessor.next_deadline(), None);
    assert_eq!(lessor.renew(LeaseId(1), at(1)), Renewal::NotPrimary);
    assert_eq!(lessor.remaining(LeaseId(1), at(1)), Err(LessorError::NotPrimary));

    lessor.promote(at(1000), 1000);
    assert_eq!(lessor.remaining(LeaseId(1), at(1000)), Ok(11), "TTL and the election timeout");
    assert_eq!(lessor.remaining(LeaseId(2), at(1000)), Ok(21), "as a checkpoint left it");
    assert_eq!(lessor.renew(LeaseId(1), at(1000)), Renewal::Renewed { ttl: 10 });
    assert_eq!(lessor.next_deadline(), Some(at(1010)), "a renewal forgets the extension");
    assert_eq!(lessor.expired(at(1010), 500), [LeaseId(1)]);

    lessor.demote();
    assert_eq!(lessor.renew(LeaseId(1), at(1010)), Renewal::NotPrimary);
    lessor.promote(at(1020), 1000);
    assert_eq!(lessor.renew(LeaseId(1), at(1021)), Renewal::Renewed { ttl: 10 });

    lessor.restored([(LeaseId(5), 10, 0)]);
    assert!(!lessor.is_primary());
    assert_eq!(lessor.list(), [LeaseId(5)]);
}

#[test]
fn a_new_leader_spreads_a_crowd() {
    for (count, ttl_spread) in [(999, 1), (1000, 1), (20_000, 1), (20_000, 40)] {
        let mut random = Rng::with_seed(count as u64);
        let mut lessor = Lessor::new(LessorOptions::default());
        let mut due: BTreeMap<LeaseId, u64> = BTreeMap::new();
        for id in 1..=count {
            let ttl = 10 + random.u64(..ttl_spread) as i64;
            lessor.granted(LeaseId(id), ttl, 0, at(0));
            due.insert(LeaseId(id), 5000 + 1000 + ttl as u64 * 1000);
        }
        lessor.promote(at(5), 1000);
        let mut ends: Vec<u64> = Vec::new();
        while let Some(deadline) = lessor.next_deadline() {
            for id in lessor.expired(deadline, usize::MAX) {
                assert!(deadline.0 >= due[&id], "lease {id} ends before its time");
                ends.push(deadline.0);
                lessor.revoked(id);
            }
        }
        assert_eq!(ends.len(), count as usize);
        let crowded = ends.windows(751).any(|w| w[750] - w[0] < 1000);
        assert_eq!(crowded, count < 1000, "{count} leases over {ttl_spread} s");
        let last = due.values().max().unwrap();
        let needed = count as u64 * 1000 / 750;
        assert!(*ends.last().unwrap() <= last + needed, "put off no longer than it takes");
    }
}

#[test]
fn checkpoints_come_every_interval_and_a_renewal_withdraws_them_first() {
    let options = LessorOptions { checkpoint_interval_ms: Some(300_000), ..Default::default() };
    let mut lessor = leader(options);
    let id = LeaseId(1);
    lessor.granted(id, 1000, 0, at(0));
    lessor.granted(LeaseId(2), 300, 0, at(0)); // This TTL is too short for checkpoints.
    assert_eq!(lessor.next_deadline(), Some(at(300)));
    assert_eq!(lessor.checkpoints_due(at(299), 1000), []);
    assert_eq!(lessor.checkpoints_due(Uptime(300_001), 1000), [(id, 700)]);
    assert_eq!(lessor.checkpoints_due(at(301), 1000), []);
    lessor.checkpointed(id, 700, at(302));
    assert_eq!(lessor.checkpoints_due(at(601), 1000), []);
    assert_eq!(lessor.checkpoints_due(at(602), 1000), [(id, 398)]);
    lessor.checkpointed(id, 398, at(602));

    assert_eq!(lessor.renew(id, at(700)), Renewal::Checkpointed);
    lessor.checkpointed(id, 0, at(700));
    assert_eq!(lessor.renew(id, at(700)), Renewal::Renewed { ttl: 1000 });
    assert_eq!(lessor.checkpoints_due(at(999), 1000), []);
    assert_eq!(lessor.checkpoints_due(at(1000), 1000), [(id, 700)]);
    assert_eq!(lessor.checkpoints_due(at(1300), 1000), [(id, 400)], "the first was lost");

    lessor.revoked(id);
    assert_eq!(lessor.checkpoints_due(at(9000), 1000), []);
}

/// A checkpoint is committed some time after it is issued. A lease that is renewed in between would
/// expire early under the next leader, which knows only the raft log.
#[test]
fn a_renewal_withdraws_the_checkpoints_on_their_way() {
    let options = LessorOptions { checkpoint_interval_ms: Some(1000), ..Default::default() };
    let mut lessor = leader(options);
    let id = LeaseId(1);
    lessor.granted(id, 100, 0, at(0));
    assert_eq!(lessor.checkpoints_due(at(1), 1000), [(id, 99)]);
    assert_eq!(lessor.renew(id, at(1)), Renewal::Checkpointed);
    // No checkpoint may be proposed after the withdrawal.
    assert_eq!(lessor.checkpoints_due(at(5), 1000), []);
    lessor.checkpointed(id, 99, at(5));
    assert_eq!(lessor.checkpoints_due(at(9), 1000), []);
    lessor.checkpointed(id, 0, at(9));
    assert_eq!(lessor.renew(id, at(9)), Renewal::Renewed { ttl: 100 });
    assert_eq!(lessor.checkpoints_due(at(10), 1000), [(id, 99)]);
}

#[test]
fn a_lease_does_not_expire_while_its_checkpoint_is_withdrawn() {
    let mut lessor = leader(LessorOptions::default());
    let (renewed, given_up) = (LeaseId(1), LeaseId(2));
    for id in [renewed, given_up] {
        lessor.granted(id, 100, 10, at(0));
        assert_eq!(lessor.renew(id, at(9)), Renewal::Checkpointed);
    }
    assert_eq!(lessor.expired(at(11), 500), []);
    lessor.checkpointed(renewed, 0, at(12));
    assert_eq!(lessor.renew(renewed, at(12)), Renewal::Renewed { ttl: 100 });
    lessor.abandon_withdrawal(given_up);
    assert_eq!(lessor.expired(at(13), 500), [given_up]);
    lessor.revoked(given_up);
    assert_eq!(lessor.expired(at(112), 500), [renewed]);
}

/// A leader may be replaced before its checkpoint is committed. The next leader then renews the
/// lease without proposing an entry.
#[test]
fn a_lost_checkpoint_does_not_shorten_a_later_term() {
    let options = LessorOptions { checkpoint_interval_ms: Some(300_000), ..Default::default() };
    let mut lessor = leader(options);
    let id = LeaseId(1);
    lessor.granted(id, 310, 0, at(0));
    assert_eq!(lessor.checkpoints_due(at(300), 1000), [(id, 10)]);
    lessor.demote();
    lessor.promote(at(400), 1000);
    assert_eq!(lessor.remaining(id, at(400)), Ok(311), "TTL and the election timeout");
    assert_eq!(lessor.renew(id, at(400)), Renewal::Renewed { ttl: 310 });
}

/// Another member may still have a checkpoint in memory that the restored table lacks.
#[test]
fn the_first_renewal_after_a_restart_withdraws_forgotten_checkpoints() {
    let (long, short) = (LeaseId(1), LeaseId(2));
    for (checkpoint_interval_ms, first) in
        [(Some(300_000), Renewal::Checkpointed), (None, Renewal::Renewed { ttl: 310 })]
    {
        let mut lessor = Lessor::new(LessorOptions { checkpoint_interval_ms, ..<_>::default() });
        lessor.restored([(long, 310, 0), (short, 300, 0)]);
        lessor.promote(at(0), 1000);
        assert_eq!(lessor.renew(short, at(1)), Renewal::Renewed { ttl: 300 }, "it never had one");
        assert_eq!(lessor.renew(long, at(1)), first);
        lessor.checkpointed(long, 0, at(2));
        assert_eq!(lessor.renew(long, at(2)), Renewal::Renewed { ttl: 310 });
    }
}

#[test]
fn every_new_leader_goes_on_with_the_checkpoints() {
    let options = LessorOptions { checkpoint_interval_ms: Some(300_000), ..Default::default() };
    let mut lessor = Lessor::new(options);
    let id = LeaseId(1);
    lessor.granted(id, 2000, 0, at(0));
    let mut left = 2000;
    for term in 0..6 {
        let begun = term * 1000;
        lessor.promote(at(begun), 1000);
        assert_eq!(lessor.remaining(id, at(begun)), Ok(left + 1), "and the election timeout");
        assert_eq!(lessor.checkpoints_due(at(begun + 299), 1000), []);
        left -= 299;
        assert_eq!(lessor.checkpoints_due(at(begun + 300), 1000), [(id, left)], "term {term}");
        lessor.checkpointed(id, left, at(begun + 300));
        lessor.demote();
    }
}

#[test]
fn what_revoked_leases_leave_behind_is_bounded() {
    let options = LessorOptions { checkpoint_interval_ms: Some(1), ..Default::default() };
    let mut lessor = leader(options);
    for round in 0..10_000 {
        lessor.granted(LeaseId(round % 7 + 1), TTL_MAX, 0, Uptime(round as u64));
        lessor.revoked(LeaseId(round % 7 + 1));
    }
    assert!(lessor.is_empty());
    assert!(lessor.alarms.len() <= 64 && lessor.checkpoints.len() <= 64);
}

/// A naive model of the lessor, which scans every lease each time.
#[derive(Default)]
struct Twin {
    leases: BTreeMap<LeaseId, TwinLease>,
}

struct TwinLease {
    ttl: i64,
    /// The seconds of the last checkpoint that was applied, or 0.
    remaining: i64,
    /// Whether a checkpoint has been issued since the last applied one.
    noted: bool,
    expiry: u64,
    asked: Option<u64>,
    checkpoint: Option<u64>,
}

impl TwinLease {
    /// The milliseconds that a new leader lets the lease run.
    fn run_ms(&self) -> u64 {
        let seconds = if self.remaining > 0 { self.remaining } else { self.ttl };
        seconds as u64 * 1000
    }

    /// The time at which the lease is next reported as expired.
    fn alarm(&self) -> u64 {
        self.expiry.max(self.asked.unwrap_or(0))
    }

    fn checkpointed(&mut self, remaining: i64, now: u64, interval: Option<u64>) {
        self.remaining = remaining;
        self.noted = false;
        let interval = interval.filter(|interval| self.run_ms() > *interval);
        self.checkpoint = interval.map(|interval| now + interval);
    }
}

#[test]
fn deadlines_and_checkpoints_agree_with_a_simple_twin() {
    const RETRY: u64 = 7000;
    for seed in 0..30 {
        let mut random = Rng::with_seed(seed);
        let interval = (seed % 2 == 1).then_some(3000);
        let options = LessorOptions { retry_ms: RETRY, checkpoint_interval_ms: interval };
        let mut lessor = leader(options);
        let mut twin = Twin::default();
        let mut now = 0u64;
        let mut led = true;
        for step in 0..3000 {
            let what = format!("seed {seed} step {step} at {now} ms");
            let id = LeaseId(random.i64(0..40) + 1);
            match random.u64(..100) {
                0..25 => now += random.u64(..600),
                25 => now += random.u64(..30_000),
                26..40 => {
                    twin.leases.entry(id).or_insert_with(|| {
                        let ttl = random.i64(0..20) + 1;
                        lessor.granted(id, ttl, 0, Uptime(now));
                        let (expiry, asked) = (now + ttl as u64 * 1000, None);
                        let (remaining, noted, checkpoint) = (0, false, None);
                        let mut lease =
                            TwinLease { ttl, remaining, noted, expiry, asked, checkpoint };
                        lease.checkpointed(0, now, interval);
                        lease
                    });
                }
                40..45 => {
                    assert_eq!(lessor.revoked(id), twin.leases.remove(&id).is_some(), "{what}");
                }
                45 => {
                    led = !led;
                    if led {
                        lessor.promote(Uptime(now), 1000);
                        for lease in twin.leases.values_mut() {
                            lease.expiry = now + 1000 + lease.run_ms();
                            lease.asked = None;
                            lease.checkpointed(lease.remaining, now, interval);
                        }
                    } else {
                        lessor.demote();
                    }
                }
                46..72 => {
                    let expect = match twin.leases.get_mut(&id) {
                        _ if !led => Renewal::NotPrimary,
                        None => Renewal::Unknown,
                        Some(lease) if lease.expiry <= now => Renewal::Expired,
                        Some(lease) if lease.remaining > 0 || lease.noted => {
                            lease.checkpointed(0, now, interval);
                            Renewal::Checkpointed
                        }
                        Some(lease) => {
                            lease.expiry = now + lease.ttl as u64 * 1000;
                            Renewal::Renewed { ttl: lease.ttl }
                        }
                    };
                    assert_eq!(lessor.renew(id, Uptime(now)), expect, "{what}");
                    if expect == Renewal::Checkpointed {
                        lessor.checkpointed(id, 0, Uptime(now));
                        lessor.abandon_withdrawal(id);
                    }
                }
                72..82 => {
                    let limit = [1, 3, 1000][random.usize(..3)];
                    let set = twin.leases.iter().filter_map(|(id, l)| Some((l.checkpoint?, *id)));
                    let mut set: Vec<_> = set.filter(|(at, _)| led && *at <= now).collect();
                    set.sort_unstable();
                    let mut due = Vec::new();
                    for (_, id) in set {
                        if due.len() == limit {
                            break;
                        }
                        let lease = twin.leases.get_mut(&id).unwrap();
                        let left = lease.expiry.saturating_sub(now);
                        let seconds = left.div_ceil(1000) as i64;
                        if left > 0 && seconds < lease.ttl {
                            due.push((id, seconds));
                            lease.noted = true;
                        }
                        let next = interval.filter(|interval| left > *interval);
                        lease.checkpoint = next.map(|interval| now + interval);
                    }
                    assert_eq!(lessor.checkpoints_due(Uptime(now), limit), due, "{what}");
                    // Some of the proposed checkpoints are lost.
                    due.retain(|_| random.bool());
                    for (id, seconds) in due {
                        lessor.checkpointed(id, seconds, Uptime(now));
                        twin.leases.get_mut(&id).unwrap().checkpointed(seconds, now, interval);
                    }
                }
                _ => {
                    if led {
                        let alarms = twin.leases.values().map(TwinLease::alarm);
                        let checkpoints = twin.leases.values().filter_map(|l| l.checkpoint);
                        let next = alarms.chain(checkpoints).min();
                        assert_eq!(lessor.next_deadline(), next.map(Uptime), "{what}");
                    }
                    let limit = [1, 3, 500][random.usize(..3)];
                    let due = twin.leases.iter().map(|(id, lease)| (lease.alarm(), *id));
                    let mut due: Vec<_> = due.filter(|(at, _)| led && *at <= now).collect();
                    due.sort_unstable();
                    let due: Vec<LeaseId> = due.into_iter().map(|(_, id)| id).take(limit).collect();
                    assert_eq!(lessor.expired(Uptime(now), limit), due, "{what}");
                    for id in due {
                        twin.leases.get_mut(&id).unwrap().asked = Some(now + RETRY);
                    }
                }
            }
            let expect = twin.leases.get(&id).map(|l| l.expiry.saturating_sub(now) as i64 / 1000);
            if led {
                assert_eq!(lessor.remaining(id, Uptime(now)).ok(), expect, "{what}");
            }
            assert_eq!(lessor.len(), twin.leases.len(), "{what}");
        }
    }
}
