//! The past repairs of a data directory, and when to give up.

use std::fmt;

use super::DamageKind;

/// This many repairs within [`WINDOW_S`] indicate a failing disk, which another copy would not fix.
pub const REPAIRS_MAX: usize = 3;
pub const WINDOW_S: u64 = 3600;

/// The Unix time and the kind of each repair. The text form has one line per repair.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct History(pub Vec<(u64, DamageKind)>);

impl History {
    /// Parses the history, skipping damaged lines, because the file is on a disk that is known to
    /// be bad.
    pub fn parse(text: &str) -> Self {
        let repair = |line: &str| {
            let (time, name) = line.split_once(' ')?;
            let kind = DamageKind::ALL.into_iter().find(|kind| kind.name() == name)?;
            Some((time.parse().ok()?, kind))
        };
        History(text.lines().filter_map(repair).collect())
    }

    /// Whether no further repair may begin. Times far in the future do not count, because the clock
    /// may have been set back.
    pub fn is_exhausted(&self, now_s: u64) -> bool {
        self.0.iter().filter(|(time, _)| time.abs_diff(now_s) < WINDOW_S).count() >= REPAIRS_MAX
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(time, kind)| writeln!(f, "{time} {}", kind.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_repairs_count() {
        let history = History::parse("9000 wal\n9\0\0 wal\n\n9100 engine\n9200 diverged\n93");
        assert_eq!(history.to_string(), "9000 wal\n9100 engine\n9200 diverged\n");
        assert!(history.is_exhausted(9000 + WINDOW_S - 1));
        assert!(!history.is_exhausted(9000 + WINDOW_S));
        assert!(!history.is_exhausted(0));
    }
}
