use std::time::Instant;

use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::queue::BACKLOG_MAX;
use super::*;

/// The maximum line length, as documented in docs/audit.md.
const LINE_MAX: usize = 128 << 10;

#[derive(Default)]
struct DiskState {
    bytes: Vec<u8>,
    capacity: usize,
    was_emptied: bool,
    appends: usize,
    fails_sync: bool,
    synced: usize,
}

/// A fake disk that accepts bytes up to its capacity.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<DiskState>>);

impl Output for Disk {
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut disk = self.0.lock();
        disk.appends += 1;
        let taken = bytes.len().min(disk.capacity - disk.bytes.len());
        disk.bytes.extend_from_slice(&bytes[..taken]);
        if taken == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(taken) }
    }

    fn prepare(&mut self) -> io::Result<bool> {
        Ok(std::mem::take(&mut self.0.lock().was_emptied))
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut disk = self.0.lock();
        if disk.fails_sync {
            return Err(io::Error::other("bad sector"));
        }
        disk.synced = disk.bytes.len();
        Ok(())
    }
}

struct Rig {
    log: Arc<AuditLog>,
    disk: Disk,
}

impl Rig {
    fn new(capacity: usize, strict: bool) -> Self {
        let (disk, mut settings) = (Disk::default(), Audit::default());
        disk.0.lock().capacity = capacity;
        settings.strict = strict;
        let metrics = Box::leak(Box::new(Metrics::new()));
        Rig { log: AuditLog::over(Box::new(disk.clone()), &settings, "m", metrics).unwrap(), disk }
    }

    fn record(&self, class: Class, keys: &[&[u8]]) -> Record {
        let mut subject = Subject::default();
        keys.iter().for_each(|key| subject.key(KeyOp::new(Action::Put, key, b"")));
        Record::new(&self.log, ("KV", "Put"), class, Client::default(), subject)
    }

    fn put(&self, key: &str) {
        self.record(Class::Always, &[key.as_bytes()]).finish(Outcome::Ok);
    }

    fn wait_until(&self, holds: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !holds(self) {
            assert!(started.elapsed() < launcher::TIMEOUT, "it never happened");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn admits(&self) -> bool {
        let mut record = self.record(Class::Always, &[b"probe"]);
        record.admit()
    }

    /// Removes the disk's capacity limit, flushes the log, and returns everything that was written.
    fn text(&self) -> String {
        self.disk.0.lock().capacity = usize::MAX;
        assert_eq!(self.log.queue.flush(launcher::TIMEOUT), 0);
        String::from_utf8(self.disk.0.lock().bytes.clone()).unwrap()
    }

    fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

fn first_keys(lines: &[Value]) -> Vec<&str> {
    lines.iter().filter_map(|line| line["keys"][0]["key"].as_str()).collect()
}

#[test]
fn many_lines_share_a_write() {
    let rig = Rig::new(usize::MAX, false);
    let started = Instant::now();
    (0..3000).for_each(|_| rig.put("k"));
    assert_eq!(rig.lines().len(), 3000);
    // Expect one write per batching interval, plus the chunks of the last batch.
    assert!(rig.disk.0.lock().appends as u128 <= 4 + started.elapsed().as_millis() / 100);
}

#[test]
fn a_line_that_a_full_disk_has_torn_is_completed() {
    let rig = Rig::new(150, false);
    ["a", "b", "c"].into_iter().for_each(|key| rig.put(key));
    rig.wait_until(|rig| rig.disk.0.lock().bytes.len() == 150);
    assert_eq!(first_keys(&rig.lines()), ["a", "b", "c"]);
}

#[test]
fn a_torn_line_starts_again_in_a_file_that_was_emptied() {
    let rig = Rig::new(20, false);
    rig.put("a");
    rig.wait_until(|rig| rig.disk.0.lock().appends >= 2);
    {
        let mut disk = rig.disk.0.lock();
        (disk.bytes, disk.capacity, disk.was_emptied) = (Vec::new(), 0, true);
    }
    rig.wait_until(|rig| !rig.disk.0.lock().was_emptied);
    assert_eq!(first_keys(&rig.lines()), ["a"]);
}

#[test]
fn a_strict_log_bounds_the_lines_that_it_cannot_refuse() {
    needs::require!(Slow);
    let (rig, key) = (Rig::new(0, true), [b'k'; 1000]);
    (0..500).for_each(|_| rig.record(Class::Always, &[&key[..]; 40]).finish(Outcome::Ok));
    assert!(rig.text().len().abs_diff(BACKLOG_MAX) < LINE_MAX);
}

#[test]
fn lines_beyond_the_backlog_are_counted_in_a_gap() {
    needs::require!(Slow);
    let (rig, key) = (Rig::new(0, false), [b'k'; 1000]);
    for _ in 0..500 {
        let mut record = rig.record(Class::Always, &[&key[..]; 40]);
        assert!(record.admit());
        record.finish(Outcome::Ok);
    }
    let lines = rig.lines();
    let (gap, kept) = lines.split_last().unwrap();
    assert_eq!((&gap["op"], &gap["dropped"]), (&json!("audit.Gap"), &json!(500 - kept.len())));
    assert!(rig.text().len().abs_diff(BACKLOG_MAX) < LINE_MAX);
}

#[test]
fn a_strict_log_refuses_new_requests_and_keeps_the_lines_of_all_others() {
    needs::require!(Slow);
    let (rig, key) = (Rig::new(0, true), [b'k'; 1000]);
    let mut under_way: Vec<_> =
        (0..500).map(|_| rig.record(Class::Always, &[&key[..]; 40])).collect();
    assert!(under_way.iter_mut().all(Record::admit));
    rig.put("first");
    rig.wait_until(|rig| !rig.admits());
    for class in [Class::Read, Class::Routine] {
        assert!(rig.record(class, &[]).admit(), "{class:?} needs no line");
    }
    under_way.iter_mut().for_each(|record| record.finish(Outcome::Ok));
    let lines = rig.lines();
    assert_eq!(lines.iter().filter(|line| line["result"] == "ok").count(), 501);
    let gap = lines.iter().find(|line| line["op"] == "audit.Gap").unwrap();
    assert_eq!((&gap["dropped"], &gap["refused"]), (&json!(0), &json!(1)));
    assert!(rig.admits());
}

#[tokio::test]
async fn a_strict_log_lets_a_change_be_acknowledged_only_after_its_sync() {
    let rig = Rig::new(usize::MAX, true);
    let end = |class, outcome| {
        let mut record = rig.record(class, &[&[b'k'; 1000][..]; 99]);
        assert!(record.admit());
        record.finish(outcome);
        record.unsynced()
    };
    assert!(end(Class::Always, Outcome::Ok).unwrap().wait().await);
    let synced = rig.disk.0.lock().synced;
    assert_eq!((synced, rig.lines().len()), (rig.text().len(), 3));
    assert!(end(Class::Read, Outcome::Ok).or(end(Class::Always, Outcome::Denied)).is_none());
    rig.text();
    rig.disk.0.lock().fails_sync = true;
    assert!(!end(Class::Always, Outcome::Ok).unwrap().wait().await);
}

#[test]
fn a_failed_sync_is_a_gap_and_stops_a_strict_log() {
    let rig = Rig::new(usize::MAX, true);
    rig.disk.0.lock().fails_sync = true;
    rig.put("a");
    rig.wait_until(|rig| !rig.admits());
    rig.disk.0.lock().fails_sync = false;
    assert!(rig.lines().iter().any(|line| line["dropped"].as_u64() > Some(0)));
    assert!(rig.admits());
}

#[test]
fn a_record_that_is_dropped_says_whether_its_request_had_begun() {
    let rig = Rig::new(usize::MAX, false);
    for has_begun in [false, true] {
        let mut record = rig.record(Class::Always, &[b"k"]);
        (record.has_begun, record.revision_before) = (has_begun, Some(7));
    }
    let lines = rig.lines();
    assert_eq!([&lines[0]["result"], &lines[1]["result"]], ["failed", "unknown"]);
    assert_eq!(lines[1]["revision_before"], 7);
}

#[test]
fn the_longest_line_is_within_the_bound_and_shows_changes_first() {
    let (rig, long) = (Rig::new(usize::MAX, false), "\0".repeat(5000));
    let client = Client { certificate: Some(long.as_str().into()), address: None };
    let mut subject = Subject::default();
    subject.path(long.as_bytes());
    ["target_user", "error"].into_iter().for_each(|name| subject.text(name, &long));
    ["grant", "revoke"].into_iter().for_each(|name| subject.list(name, [long.as_str(); 99]));
    for action in [Action::Get; 99].into_iter().chain([Action::Delete]) {
        subject.key(KeyOp::new(action, long.as_bytes(), long.as_bytes()));
    }
    let mut record = Record::new(&rig.log, ("KV", "Txn"), Class::Always, client, subject);
    record.user = Some(long);
    record.finish(Outcome::Ok);
    assert!(rig.text().lines().all(|line| line.len() < LINE_MAX));
    let lines = rig.lines();
    let keys: Vec<_> = lines.iter().flat_map(|line| line["keys"].as_array().unwrap()).collect();
    assert_eq!((&keys[0]["op"], &keys[0]["key_length"]), (&json!("delete"), &json!(5000)));
    assert_eq!(keys.len(), 100);
    for (part, line) in (1..).zip(&lines) {
        assert_eq!(line["part"], json!((part > 1).then_some(part)));
        assert_eq!(line["continued"], json!((part < lines.len()).then_some(true)));
        assert_eq!((&line["time"], &line["user"]), (&lines[0]["time"], &lines[0]["user"]));
    }
}

#[test]
fn the_keys_of_a_huge_lease_are_listed_up_to_a_bound_and_all_counted() {
    needs::require!(Slow);
    let rig = Rig::new(usize::MAX, false);
    let mut record = rig.record(Class::Always, &[]);
    record.subject.ended_lease(&vec![vec![b'k'; 1000].into(); 20_000]);
    record.finish(Outcome::Ok);
    let lines = rig.lines();
    let listed: usize = lines.iter().map(|line| line["keys"].as_array().unwrap().len()).sum();
    assert!(listed > 5000 && rig.text().len() < BACKLOG_MAX / 2);
    assert_eq!(lines.last().unwrap()["keys_omitted"], 20_000 - listed);
}

#[test]
fn a_revocation_without_an_answer_names_the_keys_that_it_may_have_deleted() {
    let (rig, id) = (Rig::new(usize::MAX, false), quorate_core::types::LeaseId(7));
    let mut leases = quorate_core::lease::LeaseTable::new(1);
    leases.grant(id, 60).unwrap();
    leases.attach(b"k", id).unwrap();
    for outcome in [Outcome::Denied, Outcome::Unknown] {
        let mut record = rig.record(Class::Always, &[]);
        record.subject.ending_lease(id, &leases);
        record.finish(outcome);
    }
    let keys: Vec<_> = rig.lines().iter().map(|line| line["keys"].clone()).collect();
    assert_eq!(keys, [json!(null), json!([{"op": "delete", "key": "k"}])]);
}

#[test]
fn a_text_that_is_cut_stays_a_text() {
    let rig = Rig::new(usize::MAX, false);
    rig.put(&"€".repeat(400));
    let expected = json!([{"op": "put", "key": "€".repeat(341), "key_length": 1200}]);
    assert_eq!(rig.lines()[0]["keys"], expected);
}

#[test]
fn any_key_and_name_come_back_from_one_printable_line() {
    use base64::Engine as _;
    use proptest::test_runner::TestRunner;

    let hostile = "[\"\\\\\n\r\u{0}\u{1b}\u{7f}\u{85}\u{9b}\u{2028}\u{202e}{}a€]{1,40}";
    let bytes = prop_oneof![any::<Vec<u8>>(), hostile.prop_map(String::into_bytes)];
    let rig = Rig::new(usize::MAX, false);
    let check = |(key, user): (Vec<u8>, String)| {
        rig.disk.0.lock().bytes.clear();
        let mut record = rig.record(Class::Always, &[&key]);
        record.user = Some(user.clone());
        record.finish(Outcome::Ok);
        let text = rig.text();
        let text = text.strip_suffix('\n').unwrap();
        let is_harmful = |c: char| c.is_control() || "\u{2028}\u{202e}".contains(c);
        prop_assert!(!text.contains(is_harmful));
        let line: Value = serde_json::from_str(text).unwrap();
        let shown = match (line["keys"][0]["key"].as_str(), line["keys"][0]["key_base64"].as_str())
        {
            (Some(text), None) => text.into(),
            (_, coded) => base64::engine::general_purpose::STANDARD.decode(coded.unwrap()).unwrap(),
        };
        prop_assert_eq!((shown, &line["user"]), (key, &json!(user)));
        Ok(())
    };
    TestRunner::deterministic().run(&(bytes, hostile), check).unwrap();
}
