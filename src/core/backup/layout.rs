//! The names of backup objects (docs/formats.md, "Continuous backup"). An object whose
//! name does not parse was not written by Quorate.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Point, UnixMs};

/// The folder of the records, beside those of the histories.
pub const RECORDS: &str = "records";

/// The folders of a history.
pub const LOG: &str = "log";
pub const MERGED: &str = "merged";
pub const SNAPSHOTS: &str = "snapshots";
pub const PARTS: &str = "parts";
pub const CHECKS: &str = "checks";
pub const CLOCKS: &str = "clocks";

/// The name of a history, such as `20261224-170000-1a2b3c4d`: the time in UTC when it was named,
/// and a random number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct HistoryId(String);

impl HistoryId {
    pub fn new(now: UnixMs, random: u32) -> Self {
        const YEAR_9999: i64 = 253_370_764_800;
        let at = jiff::Timestamp::from_second((now / 1000).clamp(0, YEAR_9999));
        let at = at.expect("the time is within the range of dates");
        HistoryId(format!("{}-{random:08x}", at.strftime("%Y%m%d-%H%M%S")))
    }
}

impl FromStr for HistoryId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let fits = |(byte, form): (u8, u8)| match form {
            b'9' => byte.is_ascii_digit(),
            b'f' => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
            _ => byte == form,
        };
        let form = "99999999-999999-ffffffff";
        match text.len() == form.len() && text.bytes().zip(form.bytes()).all(fits) {
            true => Ok(HistoryId(text.to_owned())),
            false => Err("want the ID of a history, such as 20261224-170000-1a2b3c4d".to_owned()),
        }
    }
}

impl TryFrom<String> for HistoryId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of an object that holds log entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogName {
    pub first: u64,
    /// Equals `first` for a segment. A segment's name cannot include its end, because all members
    /// that continue a history must race for the same name.
    pub last: u64,
    /// The merge level: 0 for a segment, and one higher with each merge.
    pub level: u8,
}

impl LogName {
    pub fn segment(first: u64) -> Self {
        LogName { first, last: first, level: 0 }
    }
}

/// The name of a complete snapshot. It holds everything needed for retention and for choosing a
/// restore point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotName {
    pub point: Point,
    /// Distinguishes snapshots that two members take at the same index.
    pub id: u32,
}

impl SnapshotName {
    /// A restore prefers the snapshot with the higher rank.
    pub fn rank(&self) -> (u64, UnixMs) {
        (self.point.index, self.point.time)
    }

    pub fn part(self, number: u32) -> Name {
        Name::Part { index: self.point.index, id: self.id, number }
    }
}

/// An object of a history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Name {
    Origin,
    Log(LogName),
    Snapshot(SnapshotName),
    Part { index: u64, id: u32, number: u32 },
    Check(u64),
    Clock(u64),
}

impl Name {
    /// Returns the object's full name in the object store.
    pub fn of(self, history: &HistoryId) -> String {
        format!("{history}/{self}")
    }

    /// Parses a name relative to its history.
    pub fn parse(text: &str) -> Option<Self> {
        let (folder, file) = text.split_once('/').unwrap_or((text, ""));
        let hex = |text| u32::from_str_radix(text, 16).ok();
        let name = match (folder, &file.split('-').collect::<Vec<_>>()[..]) {
            ("origin", _) => Name::Origin,
            (LOG, [first]) => Name::Log(LogName::segment(first.parse().ok()?)),
            (MERGED, [first, last, level]) => {
                let (first, last) = (first.parse().ok()?, last.parse().ok()?);
                Name::Log(LogName { first, last, level: level.parse().ok()? })
            }
            (SNAPSHOTS, [index, revision, time, id]) => {
                let (index, revision) = (index.parse().ok()?, revision.parse().ok()?);
                let point = Point { index, revision, time: time.parse().ok()? };
                Name::Snapshot(SnapshotName { point, id: hex(id)? })
            }
            (PARTS, [index, id, number]) => Name::Part {
                index: index.parse().ok()?,
                id: hex(id)?,
                number: number.parse().ok()?,
            },
            (CHECKS, [number]) => Name::Check(number.parse().ok()?),
            (CLOCKS, [number]) => Name::Clock(number.parse().ok()?),
            _ => return None,
        };
        let is_sound = !matches!(name, Name::Log(log) if !(1..=log.last).contains(&log.first));
        (is_sound && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Origin => f.write_str("origin"),
            Name::Clock(number) => write!(f, "{CLOCKS}/{number:020}"),
            Name::Check(number) => write!(f, "{CHECKS}/{number:020}"),
            Name::Log(LogName { first, level: 0, .. }) => write!(f, "{LOG}/{first:020}"),
            Name::Log(LogName { first, last, level }) => {
                write!(f, "{MERGED}/{first:020}-{last:020}-{level}")
            }
            Name::Snapshot(SnapshotName { point: Point { index, revision, time }, id }) => {
                write!(f, "{SNAPSHOTS}/{index:020}-{revision}-{time}-{id:08x}")
            }
            Name::Part { index, id, number } => {
                write!(f, "{PARTS}/{index:020}-{id:08x}-{number:06}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_names_parse() {
        let point = Point { index: 9, revision: 4, time: 1_798_131_600_000 };
        let snapshot = SnapshotName { point, id: 0xab };
        for (name, text) in [
            (Name::Origin, "origin"),
            (Name::Clock(4), "clocks/00000000000000000004"),
            (Name::Check(3), "checks/00000000000000000003"),
            (Name::Log(LogName::segment(7)), "log/00000000000000000007"),
            (
                Name::Log(LogName { first: 7, last: 9, level: 1 }),
                "merged/00000000000000000007-00000000000000000009-1",
            ),
            (Name::Snapshot(snapshot), "snapshots/00000000000000000009-4-1798131600000-000000ab"),
            (snapshot.part(2), "parts/00000000000000000009-000000ab-000002"),
        ] {
            assert_eq!((name.to_string().as_str(), Name::parse(text)), (text, Some(name)));
            assert_eq!(Name::parse(&format!("{text}.bak")), None);
        }
        let backwards = "merged/00000000000000000009-00000000000000000007-1";
        for text in ["", "origin/", "log/7", "log/00000000000000000000", "notes.txt", backwards] {
            assert_eq!(Name::parse(text), None, "{text}");
        }
    }

    #[test]
    fn the_id_of_a_history_shows_its_time() {
        let id = HistoryId::new(1_798_131_600_000, 0x1a2b_3c4d);
        assert_eq!("20261224-170000-1a2b3c4d".parse(), Ok(id));
        assert!("../61224-170000-1a2b3c4d".parse::<HistoryId>().is_err());
        for now in [i64::MIN, i64::MAX] {
            assert!(HistoryId::new(now, 0).to_string().parse::<HistoryId>().is_ok());
        }
    }
}
