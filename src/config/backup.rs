//! The settings of continuous backup. The crate `quorate-backup` reads the URL and the key.

use std::time::Duration;

use super::error::ConfigError;

/// `--backup-to`, and the settings that go with it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Backup {
    pub to: String,
    /// Texts, so that a file can have `7d` instead of nanoseconds.
    pub interval_text: String,
    pub retention_text: String,
    pub public_key: String,
    /// 0: the member chooses.
    pub backlog_bytes: u64,
    pub interval: Duration,
    /// `None`: for ever.
    pub retention: Option<Duration>,
}

impl Default for Backup {
    fn default() -> Self {
        Backup {
            to: String::new(),
            interval_text: "500ms".to_owned(),
            retention_text: "7d".to_owned(),
            public_key: String::new(),
            backlog_bytes: 0,
            interval: Duration::from_millis(500),
            retention: Some(Duration::from_hours(7 * 24)),
        }
    }
}

impl Backup {
    /// Reads the texts.
    pub(super) fn validate(&mut self) -> Result<(), ConfigError> {
        let refused = |flag, value: &str, what: &str| ConfigError::FlagValue {
            flag,
            value: value.to_owned(),
            what: what.to_owned(),
        };
        let (interval, retention) = (&self.interval_text, &self.retention_text);
        self.interval = with_days(interval)
            .filter(|it| (Duration::from_millis(10)..=Duration::from_hours(1)).contains(it))
            .ok_or_else(|| {
                refused("backup-interval", interval, "want 10ms to 1h, with its unit")
            })?;
        let what = "want at least 1s, with its unit, such as 36h or 7d; or 0 to delete nothing";
        let kept = with_days(retention).filter(|it| it.is_zero() || it.as_secs() > 0);
        let kept = kept.ok_or_else(|| refused("backup-retention", retention, what))?;
        self.retention = Some(kept).filter(|kept| !kept.is_zero());
        Ok(())
    }
}

/// One of Go's durations, which may begin with days.
fn with_days(text: &str) -> Option<Duration> {
    let text = text.trim().to_lowercase();
    let go = |text: &str| quorate_flags::value::duration(text).ok();
    match text.split_once('d') {
        None => go(&text),
        Some((days, "")) => go(&format!("{days}h"))?.checked_mul(24),
        Some((days, rest)) => with_days(&format!("{days}d"))?.checked_add(go(rest)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_days_and_need_a_unit() {
        for (text, hours) in [("7d", 168), (" 1D12h", 36), ("0.5d", 12), ("36h", 36), ("0", 0)] {
            assert_eq!(with_days(text), Some(Duration::from_hours(hours)), "{text}");
        }
        for text in ["7", "", "d", "-1d", "1d1d", "7 days"] {
            assert_eq!(with_days(text), None, "{text}");
        }
        let mut backup = Backup::default();
        backup.validate().unwrap();
        assert_eq!(backup, Backup::default());
    }
}
