//! Tests each fault in each file, on stopped and on running members. `table.rs` explains how to run
//! the full matrix.

use std::path::PathBuf;
use std::{fmt, fs};

use quorate_core::mvcc::save_schedule::CHANGES_MIN;

use self::Fault::*;
use self::Harm::*;
use self::Target::*;
use super::faults::{self, engine_files, find, wal_files};
use super::table::{self, ENGINES, Row, Subject, put_key};
use super::{A, B, DAMAGED, ctl, direct, fill, restart_with, utl_check};
use crate::kit::process::snapshot_files;
use crate::kit::rig::cluster::{Cluster, Initial};
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::server::op;

const SCRUBBED: &str = "finished scrub";
const REPAIRED_LOCALLY: &str = "repaired damaged files locally";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Harm {
    Bit,
    Zeros,
    Cut,
    Missing,
    ReadError,
}

/// A place in a file.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Target {
    SmallValue,
    Key,
    LongValue,
    FirstEngineBlock,
    /// After a defragmentation, fjall has its rows in tables, and no longer in its journal.
    FjallTable,
    /// lmdb's `head` and fjall's `mark`.
    Head,
    /// The first record in the file beside bbolt's database.
    PageChecksums,
    MiddleEntry,
    LastEntry,
    Snapshot,
    /// The snapshot that the WAL begins with, and its copy.
    OnlySnapshot,
    SavedIndex,
    /// A start with a saved index does not read this row.
    ValueBehindSavedIndex,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    At(Target, Harm),
    AppliedIndexBit,
    LeaseTtlBit,
    AuthEnabledBit,
    Wiped(Initial),
    RolledBack,
}

/// Snapshots come first, while the WAL is whole. The saved index comes last, because it needs many
/// keys.
fn all_faults() -> Vec<Fault> {
    let at =
        |target, harms: &[Harm]| harms.iter().map(|&harm| At(target, harm)).collect::<Vec<_>>();
    let all = [Bit, Zeros, Cut, Missing, ReadError];
    [
        at(Snapshot, &all),
        at(SmallValue, &all),
        at(Key, &[Bit]),
        at(LongValue, &all),
        vec![AppliedIndexBit, LeaseTtlBit, AuthEnabledBit],
        at(FirstEngineBlock, &[Zeros]),
        at(FjallTable, &all),
        at(Head, &all),
        at(MiddleEntry, &all),
        at(LastEntry, &[Bit, Zeros, Cut]),
        vec![Wiped(Initial::New), Wiped(Initial::Existing), RolledBack],
        at(OnlySnapshot, &[Bit]),
        at(PageChecksums, &all),
        at(SavedIndex, &all),
        at(ValueBehindSavedIndex, &[Bit]),
    ]
    .concat()
}

/// The state of the member when the fault comes. A leader that stops in order is a follower by
/// then.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Moment {
    Stopped,
    KilledFollower,
    RunningLeader,
    KilledLeader,
    RunningFollower,
}

const MOMENTS: [Moment; 5] = [
    Moment::Stopped,
    Moment::KilledFollower,
    Moment::RunningLeader,
    Moment::KilledLeader,
    Moment::RunningFollower,
];

#[derive(Clone, Copy, PartialEq)]
enum Expected {
    /// Without any help.
    Repair,
    /// A running member still has the file open, or has its content in memory.
    RepairByNextStart,
    /// The member may have a second copy, or write the place again.
    RightData,
    NoRepair,
}

struct Case {
    /// The position of the fault in [`all_faults`].
    number: usize,
    fault: Fault,
    moment: Moment,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fault {
            At(target, harm) => write!(f, "{target:?} {harm:?}, {:?}", self.moment),
            fault => write!(f, "{fault:?}, {:?}", self.moment),
        }
    }
}

fn saved_index(subject: &Subject) -> PathBuf {
    subject.victim().data.join(format!("member/engine-{}.index", subject.engine))
}

impl Target {
    fn places(self, subject: &Subject) -> Vec<(PathBuf, usize)> {
        let member = subject.victim();
        let in_engine = |text: &[u8], skip| -> Vec<_> {
            find(&engine_files(member), text)
                .into_iter()
                .map(|(path, at)| (path, at + skip))
                .collect()
        };
        let entry = |back| find(&wal_files(member), put_key(subject.puts - back).as_bytes());
        let middle = |path: PathBuf| (path.clone(), faults::length(&path) / 2);
        let snapshot = || middle(snapshot_files(&member.data.join("member/snap")).pop().unwrap());
        match self {
            SmallValue | FjallTable | ValueBehindSavedIndex => in_engine(b"value-0150", 9),
            Key => in_engine(b"key-0150", 7),
            LongValue => in_engine(b"value-0100", 9000),
            FirstEngineBlock => {
                SmallValue.places(subject).into_iter().map(|(path, _)| (path, 0)).collect()
            }
            Head => {
                let files = engine_files(member).into_iter();
                files
                    .filter(|path| path.ends_with("head") || path.ends_with("mark"))
                    .map(|path| (path, 16))
                    .collect()
            }
            PageChecksums => vec![(member.data.join("member/snap/db.tmp.checksums"), 100)],
            MiddleEntry => entry(30),
            LastEntry => entry(1),
            Snapshot => vec![snapshot()],
            OnlySnapshot => vec![snapshot(), middle(member.data.join("member/snap.copy"))],
            SavedIndex => vec![middle(saved_index(subject))],
        }
    }
}

impl Case {
    fn is_running(&self) -> bool {
        matches!(self.moment, Moment::RunningFollower | Moment::RunningLeader)
    }

    fn expected(&self, engine: &str) -> Expected {
        match (self.fault, self.is_running()) {
            (At(SavedIndex, _) | At(PageChecksums, Missing), _) => Expected::NoRepair,
            (At(PageChecksums, _), true) => Expected::RightData,
            (At(SmallValue | LongValue | Head, Missing), true) if engine != "fjall" => {
                Expected::Repair
            }
            (At(Snapshot | Head | FirstEngineBlock, _), _) => Expected::RightData,
            (AppliedIndexBit | At(OnlySnapshot, _) | At(LastEntry, _), true) => Expected::RightData,
            (At(_, Missing) | Wiped(_), true) => Expected::RepairByNextStart,
            // The shim cannot fail the reads of a mapped file. A cut file does that.
            (At(SmallValue, ReadError), true) if engine == "lmdb" => Expected::RepairByNextStart,
            // Only a start reads fjall's journal.
            (At(SmallValue | Key | LongValue, _) | LeaseTtlBit | AuthEnabledBit, true)
                if engine == "fjall" =>
            {
                Expected::RepairByNextStart
            }
            _ => Expected::Repair,
        }
    }

    /// Lets the files have what the fault is about.
    async fn prepare(&self, subject: &mut Subject) {
        match self.fault {
            At(FjallTable, _) => drop(subject.defragment().unwrap()),
            At(OnlySnapshot, _) => {
                restart_with(&mut subject.cluster, B, faults::wipe).await;
                subject.wait_repaired().await;
            }
            At(SavedIndex | ValueBehindSavedIndex, _) => {
                subject.cluster.wait_serving(B).await;
                if subject.cluster.client(B).get("0").await.unwrap().is_none() {
                    for first in (0..CHANGES_MIN).step_by(5000) {
                        subject
                            .put_all(
                                (first..first + 5000)
                                    .map(|n| op::put(&n.to_string(), ""))
                                    .collect(),
                            )
                            .await;
                    }
                    subject.flush().await;
                }
                // A stop saves the index if it is due.
                restart_with(&mut subject.cluster, B, |_| ()).await;
            }
            RolledBack => restart_with(&mut subject.cluster, B, faults::keep_copy).await,
            _ => {}
        }
        let leads = matches!(self.moment, Moment::KilledLeader | Moment::RunningLeader);
        subject.cluster.wait_serving(B).await;
        subject.cluster.let_lead(if leads { B } else { A }).await;
        subject.flush().await;
        // After a kill, only the WAL has these puts.
        subject.put_more().await;
        subject.cluster.wait_serving(B).await;
        subject.cluster.wait_synced(B).await;
        subject.forget();
    }

    fn inject(&self, subject: &mut Subject) {
        let member = subject.victim();
        match self.fault {
            At(target, harm) => {
                let mut places = target.places(subject);
                assert!(!places.is_empty(), "no file has the target");
                if !matches!(harm, Bit | Zeros) {
                    places.dedup_by(|later, first| later.0 == first.0);
                }
                for (path, at) in places {
                    match harm {
                        Bit => faults::flip(&path, at),
                        Zeros => faults::zero(&path, at),
                        Cut => faults::cut(&path, at),
                        Missing => fs::remove_file(path).unwrap(),
                        ReadError => faults::fail_reads(member, &path),
                    }
                }
            }
            // fjall leaves out the prefix that a key shares with the one before.
            AppliedIndexBit => faults::flip_row(member, b"sistent_index", &[0; 6], 7),
            LeaseTtlBit => faults::flip_ttl(member),
            AuthEnabledBit => faults::flip_row(member, b"authEnabled", &[0], 0),
            RolledBack => faults::roll_back(member),
            Wiped(state) => {
                // A running member may create a file meanwhile.
                crate::kit::process::wait_for("the wipe", || {
                    fs::remove_dir_all(&member.data).map_err(|error| error.to_string())
                });
                subject.cluster.members[B].initial = state;
            }
        }
    }

    /// Runs `utl check` on the stopped member and starts it. The two have to agree.
    async fn check_and_start(&self, subject: &mut Subject, expected: Expected) -> String {
        let (code, report) = utl_check(subject.victim());
        assert!(matches!(code, Some(0 | 1)) && !report.contains("panicked"), "{code:?}: {report}");

        subject.cluster.run(B);

        assert!(settles(subject, 1).await, "the member has ended");
        // Only a peer can tell of a rollback.
        subject.cluster.wait_serving(B).await;
        let verdict = if code == Some(0) { "in order" } else { "damaged" };
        // A repaired member answers a moment before it logs that it is ready.
        if !subject.log().contains(super::REPAIRED) {
            assert!(
                matches!(expected, Expected::RightData | Expected::NoRepair),
                "it is not detected"
            );
            return format!("heals; check: {verdict}");
        }
        assert!(expected != Expected::NoRepair, "a needless repair");
        assert!(code == Some(1) || self.fault == RolledBack, "the check has missed it: {report}");
        format!("{}; check: {verdict}", subject.wait_repaired().await)
    }
}

/// Reads until the member is repaired, or this many further scrubs have found nothing. Returns
/// false if it ends.
async fn settles(subject: &mut Subject, scrubs: usize) -> bool {
    let scrubs = subject.log().matches(SCRUBBED).count() + scrubs;
    let is_clean = |log: String| !log.contains(DAMAGED) && log.matches(SCRUBBED).count() >= scrubs;
    subject.read_until(|it| it.repaired_in().is_some() || is_clean(it.log())).await
}

impl Row for Case {
    async fn cluster(engine: &str) -> Cluster {
        let options = direct(engine).with(&["--bcrypt-cost=4", "--max-txn-ops=5000"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
        cluster.members[B].args = vec!["--snapshot-count=10".to_owned()];
        cluster.heal();
        cluster.wait_ready().await;
        // Only this writes the row `authEnabled`.
        for (command, repeated) in [
            ("user add root:secret", "already exists"),
            ("auth enable", "user name is empty"),
            ("auth disable --user=root:secret", "not enabled"),
        ] {
            let words: Vec<_> = command.split(' ').collect();
            wait_for(command, || async {
                ctl(&cluster.members[A], &words)
                    .or_else(|said| if said.contains(repeated) { Ok(said) } else { Err(said) })
            })
            .await;
        }
        fill(&cluster).await;
        cluster.wait_logged(B, 0, "saved snapshot to disk").await;
        cluster.members[B].args = vec!["--scrub-interval=300ms".to_owned()];
        faults::allow_read_errors(&mut cluster.members[B]);
        restart_with(&mut cluster, B, |_| ()).await;
        cluster
    }

    fn applies_to(&self, engine: &str) -> bool {
        match self.fault {
            // A static program loads no shim.
            At(_, ReadError) if crate::kit::process::is_given() => false,
            // Only redb has a file for long values.
            At(LongValue, Cut | Missing | ReadError) => engine == "redb",
            At(PageChecksums, _) => engine == "bbolt",
            At(FjallTable, _) => engine == "fjall",
            At(Head, _) => engine == "lmdb" || engine == "fjall",
            // Only a start reads the saved index.
            At(SavedIndex, _) => engine != "bbolt" && self.moment == Moment::Stopped,
            At(ValueBehindSavedIndex, _) => engine != "bbolt" && !self.is_running(),
            RolledBack => !self.is_running(),
            _ => true,
        }
    }

    fn is_sampled(&self, engine: &str) -> bool {
        if matches!(self.fault, At(SavedIndex | ValueBehindSavedIndex, _) | RolledBack) {
            return engine == "lmdb" && self.moment == Moment::Stopped;
        }
        // LMDB rereads this block with each transaction.
        if matches!(self.fault, At(FirstEngineBlock, Zeros)) && engine == "lmdb" {
            return self.moment == Moment::RunningFollower;
        }
        let mut engines = ENGINES.into_iter().filter(|engine| self.applies_to(engine)).cycle();
        // The quotient keeps each harm from always meeting the same moment.
        let moment = MOMENTS[(self.number + self.number / MOMENTS.len()) % MOMENTS.len()];
        self.moment == moment && engines.nth(self.number) == Some(engine)
    }

    async fn run(&self, subject: &mut Subject) -> String {
        let expected = self.expected(subject.engine);
        self.prepare(subject).await;
        match self.moment {
            Moment::Stopped => drop(subject.cluster.terminate(B).await),
            Moment::KilledFollower | Moment::KilledLeader => subject.cluster.kill(B),
            Moment::RunningFollower | Moment::RunningLeader => {}
        }
        self.inject(subject);
        if !self.is_running() {
            return self.check_and_start(subject, expected).await;
        }
        // The first scrub may have begun before the fault.
        if !settles(subject, 2).await {
            // A write may miss its file before a scrub does, and a failed write ends a member.
            assert!(matches!(self.fault, At(_, Missing) | Wiped(_)), "the member has ended");
            assert!(subject.log().contains("`quorate utl check DIR` says what to do"));
            return format!(
                "exits with advice; next start: {}",
                self.check_and_start(subject, expected).await
            );
        }
        if subject.repaired_in().is_some() {
            return subject.wait_repaired().await;
        }
        subject.cluster.kill(B);
        if subject.log().contains(REPAIRED_LOCALLY) {
            assert_eq!(
                self.check_and_start(subject, Expected::NoRepair).await,
                "heals; check: in order"
            );
            return "repaired locally".to_owned();
        }
        assert!(expected != Expected::Repair, "the scrub has missed it");
        format!("serves; next start: {}", self.check_and_start(subject, expected).await)
    }
}

#[test]
fn no_fault_gives_a_wrong_answer_or_needs_an_operator() {
    needs::require!(Slow, Program("rustc"));
    let cases = |(number, fault)| MOMENTS.map(|moment| Case { number, fault, moment });
    table::run(&all_faults().into_iter().enumerate().flat_map(cases).collect::<Vec<_>>());
}
