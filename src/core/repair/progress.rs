//! What members remember of each other, to detect a data directory that was rolled back.
//!
//! A reported entry is committed, and synced in the member's WAL. Neither a crash nor a leader can
//! remove the entry, and a repair installs a state that includes it. So if a member starts without
//! an entry that it has reported, the member has lost data.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::{Buf, BufMut};

use super::Finding;
use super::mounts::{Mount, Mounts};
use crate::types::{Index, MemberId, Term};

/// The last byte is the version.
const MAGIC: &[u8; 8] = b"qrtwitn\x01";

/// The position of a log entry, ordered by term and then by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Position {
    pub term: Term,
    pub index: Index,
}

impl Position {
    /// Whether a log that ends at this position can include `entry`. The term is compared too,
    /// because an old log may end in many entries that have since been overwritten.
    pub fn reaches(self, entry: Position) -> bool {
        self.index >= entry.index && self.term >= entry.term
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry {} of term {}", self.index, self.term)
    }
}

/// A member's report of its last entry that is both applied and synced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// A random number, new with each start of the member.
    pub run: u64,
    pub applied: Position,
}

impl Report {
    /// Checks this member's report from an earlier run, which `peer` has kept, against
    /// `log_end`, the end of its raft log at startup.
    ///
    /// # Errors
    /// If the raft log has lost the reported entry.
    pub fn check(self, peer: MemberId, log_end: Position) -> Result<(), Finding> {
        if log_end.reaches(self.applied) {
            return Ok(());
        }
        Err(Finding::rollback(format_args!(
            "member {peer} has recorded that this member applied {}, but the WAL ended at {log_end}",
            self.applied
        ))
        .in_term(self.applied.term))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.run, self.applied.term, self.applied.index)
    }
}

/// The error for a string that is not a valid [`Report`].
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("expected RUN-TERM-INDEX, in decimal")]
pub struct BadReport;

impl FromStr for Report {
    type Err = BadReport;

    fn from_str(text: &str) -> Result<Self, BadReport> {
        let mut parts = text.splitn(3, '-');
        let mut next = || parts.next().and_then(|part| part.parse::<u64>().ok()).ok_or(BadReport);
        Ok(Report {
            run: next()?,
            applied: Position { term: Term(next()?), index: Index(next()?) },
        })
    }
}

/// The reports that a member keeps (docs/formats.md, "Progress ledger").
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ProgressLedger {
    /// This member's own last applied entry. A raft log that does not reach it is new, or was
    /// rolled back.
    pub own: Position,
    pub reports: BTreeMap<MemberId, Report>,
    pub mounts: BTreeMap<MemberId, Mounts>,
}

/// The effect of a report on a [`ProgressLedger`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recorded {
    Nothing,
    Progress,
    /// The first report since the member restarted. It exposes a rollback to any copy that was
    /// taken while the member was stopped.
    NewRun,
}

impl ProgressLedger {
    /// Records a report from `member`, unless an equal or higher one is already known.
    pub fn record(&mut self, member: MemberId, report: Report) -> Recorded {
        let recorded = match self.reports.get(&member) {
            Some(known) if known.applied >= report.applied => return Recorded::Nothing,
            Some(known) if known.run == report.run => Recorded::Progress,
            _ => Recorded::NewRun,
        };
        self.reports.insert(member, report);
        recorded
    }

    /// The terms of all entries that the ledger names.
    pub fn terms(&self) -> impl Iterator<Item = Term> {
        self.reports.values().map(|report| report.applied.term).chain([self.own.term])
    }

    /// Encodes the ledger. The mounts follow the reports, with their own CRC, so that older
    /// releases ignore them.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.encode_reports();
        let start = bytes.len();
        bytes.put_u64_le(self.mounts.len() as u64);
        for (member, Mounts { data, wal }) in &self.mounts {
            bytes.put_u64_le(member.0);
            bytes.put_slice(&[*data as u8, *wal as u8]);
        }
        let crc = crc32c::crc32c(&bytes[start..]);
        bytes.put_u32_le(crc);
        bytes
    }

    fn encode_reports(&self) -> Vec<u8> {
        let head = [self.own.term.0, self.own.index.0, self.reports.len() as u64];
        let rows = self.reports.iter().flat_map(|(member, Report { run, applied })| {
            [member.0, *run, applied.term.0, applied.index.0]
        });
        let mut bytes = MAGIC.to_vec();
        head.into_iter().chain(rows).for_each(|number| bytes.put_u64_le(number));
        let crc = crc32c::crc32c(&bytes);
        bytes.put_u32_le(crc);
        bytes
    }

    /// Returns `None` if the bytes are damaged or have another version. Leftover bytes of a longer
    /// ledger may follow.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.strip_prefix(MAGIC)?;
        let mut next = || fields.try_get_u64_le().ok();
        let own = Position { term: Term(next()?), index: Index(next()?) };
        let mut ledger = ProgressLedger { own, ..ProgressLedger::default() };
        for _ in 0..next()? {
            let (member, run) = (MemberId(next()?), next()?);
            let applied = Position { term: Term(next()?), index: Index(next()?) };
            ledger.reports.insert(member, Report { run, applied });
        }
        let rest = bytes.strip_prefix(&ledger.encode_reports()[..])?;
        ledger.mounts = decode_mounts(rest).unwrap_or_default();
        if !bytes.starts_with(&ledger.encode()) {
            ledger.mounts.clear();
        }
        Some(ledger)
    }
}

fn decode_mounts(mut bytes: &[u8]) -> Option<BTreeMap<MemberId, Mounts>> {
    let count = bytes.try_get_u64_le().ok()?;
    let row = |_| {
        let member = MemberId(bytes.try_get_u64_le().ok()?);
        let mut mount = || Mount::ALL.get(usize::from(bytes.try_get_u8().ok()?)).copied();
        Some((member, Mounts { data: mount()?, wal: mount()? }))
    };
    (0..count).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> Position {
        Position { term: Term(term), index: Index(index) }
    }

    #[test]
    fn a_log_that_is_shorter_or_ends_in_an_older_term_has_lost_the_entry() {
        let report = Report { run: 1, applied: at(5, 100) };
        for sound in [at(5, 100), at(5, 101), at(6, 101)] {
            assert_eq!(report.check(MemberId(2), sound), Ok(()));
        }
        for lost in [at(0, 0), at(5, 99), at(4, 200), at(6, 99)] {
            assert!(report.check(MemberId(2), lost).unwrap_err().is_rollback());
        }
    }

    #[test]
    fn a_late_report_does_not_replace_a_higher_one() {
        let mut ledger = ProgressLedger::default();
        for (run, index, recorded) in [
            (1, 10, Recorded::NewRun),
            (1, 10, Recorded::Nothing),
            (1, 11, Recorded::Progress),
            (2, 20, Recorded::NewRun),
            (1, 12, Recorded::Nothing),
        ] {
            assert_eq!(ledger.record(MemberId(2), Report { run, applied: at(3, index) }), recorded);
        }
        assert_eq!(ledger.reports[&MemberId(2)], Report { run: 2, applied: at(3, 20) });
    }

    #[test]
    fn a_report_is_three_numbers() {
        let report = Report { run: u64::MAX, applied: at(5, 100) };
        assert_eq!(report.to_string().parse(), Ok(report));
        for bad in ["", "1-2", "1-2-3-4", "1-2-x", "1--3", "1-2-18446744073709551616"] {
            assert_eq!(bad.parse::<Report>(), Err(BadReport), "{bad}");
        }
    }

    #[test]
    fn a_ledger_that_is_cut_or_has_a_flipped_bit_is_ignored() {
        let reports = [2, 3].map(|id| (MemberId(id), Report { run: id, applied: at(4, 9) })).into();
        let older = ProgressLedger { own: at(4, 8), reports, ..ProgressLedger::default() };
        let mounts = [(MemberId(2), Mounts { data: Mount::Volume, wal: Mount::Bind })].into();
        let ledger = ProgressLedger { mounts, ..older.clone() };
        let sound = ledger.encode();
        assert_eq!(ProgressLedger::decode(&[&sound[..], &[7; 32]].concat()), Some(ledger));
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let left = (bit / 8 >= older.encode_reports().len()).then(|| older.clone());
            assert_eq!(ProgressLedger::decode(&bytes), left, "bit {bit}");
            assert_eq!(ProgressLedger::decode(&sound[..bit / 8]), left);
        }
    }
}
