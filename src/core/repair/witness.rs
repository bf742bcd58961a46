//! What members remember of each other, to detect a data directory that was rolled back.
//!
//! An applied entry is committed, and synced in the member's WAL. No crash and no leader removes it, and a repair brings
//! a state that includes it. So a member that starts without an entry that it has reported has lost data.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::{Buf, BufMut};

use super::{DamageKind, Finding};
use crate::types::{Index, MemberId, Term};

/// The last byte is the version.
const MAGIC: &[u8; 8] = b"qrtwitn\x01";

/// The position of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Position {
    pub term: Term,
    pub index: Index,
}

impl Position {
    /// Whether a log that ends here can include the entry at `entry`. The term counts, because an old log may end in
    /// many entries that were overwritten since.
    pub fn reaches(self, entry: Position) -> bool {
        self.index >= entry.index && self.term >= entry.term
    }
}

/// A member's statement of its last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// A random number, new with each start of the member.
    pub run: u64,
    pub applied: Position,
}

impl Report {
    /// Compares this member's report of an earlier run, which `witness` has kept, with the log that it started with.
    ///
    /// # Errors
    /// The log has lost the reported entry.
    pub fn check(self, witness: MemberId, log_end: Position) -> Result<(), Finding> {
        if log_end.reaches(self.applied) {
            return Ok(());
        }
        let cause = format!(
            "the data directory was rolled back or wiped: member {witness} has witnessed that this member applied \
             entry {} of term {}, but the WAL ended at entry {} of term {}",
            self.applied.index, self.applied.term, log_end.index, log_end.term
        );
        Err(Finding::new(DamageKind::Wal, cause))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.run, self.applied.term, self.applied.index)
    }
}

/// A text is no [`Report`].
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

/// The reports that a member keeps (docs/formats.md, "Witness file").
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Ledger {
    /// This member's own last applied entry. A restored or refounded cluster has the same IDs, but a log that does not
    /// reach it.
    pub own: Position,
    pub reports: BTreeMap<MemberId, Report>,
}

/// The effect of a report on a [`Ledger`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recorded {
    Nothing,
    Progress,
    /// The first report since the member's start. It outdates every copy of the stopped member.
    NewRun,
}

impl Ledger {
    /// Keeps the highest report of `member`.
    pub fn record(&mut self, member: MemberId, report: Report) -> Recorded {
        let recorded = match self.reports.get(&member) {
            Some(known) if known.applied.index >= report.applied.index => return Recorded::Nothing,
            Some(known) if known.run == report.run => Recorded::Progress,
            _ => Recorded::NewRun,
        };
        self.reports.insert(member, report);
        recorded
    }

    pub fn encode(&self) -> Vec<u8> {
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

    /// `None` if the bytes are damaged or of another version. The rest of a longer ledger may follow them.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.strip_prefix(MAGIC)?;
        let mut next = || fields.try_get_u64_le().ok();
        let own = Position { term: Term(next()?), index: Index(next()?) };
        let mut ledger = Ledger { own, reports: BTreeMap::new() };
        for _ in 0..next()? {
            let (member, run) = (MemberId(next()?), next()?);
            let applied = Position { term: Term(next()?), index: Index(next()?) };
            ledger.reports.insert(member, Report { run, applied });
        }
        bytes.starts_with(&ledger.encode()).then_some(ledger)
    }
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
            assert_eq!(report.check(MemberId(2), lost).unwrap_err().kind, DamageKind::Wal);
        }
    }

    #[test]
    fn a_late_report_does_not_replace_a_higher_one() {
        let mut ledger = Ledger::default();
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
        let ledger = Ledger { own: at(4, 8), reports };
        let sound = ledger.encode();
        assert_eq!(Ledger::decode(&[&sound[..], &[7; 32]].concat()), Some(ledger));
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Ledger::decode(&bytes), None, "bit {bit}");
            assert_eq!(Ledger::decode(&sound[..bit / 8]), None);
        }
    }
}
