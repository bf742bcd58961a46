//! The settings of continuous backup. The crate `quorate-backup` parses the URL and the key.

use std::time::Duration;

use quorate_flags::value::with_days;

use super::Config;
use super::error::ConfigError;

/// `--backup-to`, and the settings that go with it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Backup {
    pub to: String,
    /// The durations are strings, so that a configuration file can say `7d` instead of nanoseconds.
    pub interval_text: String,
    pub retention_text: String,
    pub public_key: String,
    /// The memory limit for entries that wait to be shipped. With 0, the member chooses the limit.
    pub backlog_bytes: u64,
    pub interval: Duration,
    /// `None` keeps the backup for ever.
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

impl Config {
    /// Parses and checks the backup's durations.
    pub(super) fn validate_backup(&mut self) -> Result<(), ConfigError> {
        let refused = |flag, value: &str, what: &str| ConfigError::FlagValue {
            flag,
            value: value.to_owned(),
            what: what.to_owned(),
        };
        let (interval, retention) = (&self.backup.interval_text, &self.backup.retention_text);
        self.backup.interval = with_days(interval)
            .filter(|it| (Duration::from_millis(10)..=Duration::from_hours(1)).contains(it))
            .ok_or_else(|| {
                refused("backup-interval", interval, "want 10ms to 1h, with its unit")
            })?;
        let check = &self.backup_check_interval_text;
        self.backup_check_interval = with_days(check)
            .filter(|it| (Duration::from_millis(100)..=Duration::from_hours(1)).contains(it))
            .ok_or_else(|| {
                refused("backup-check-interval", check, "want 100ms to 1h, with its unit")
            })?;
        let what =
            "want at least 1s, with its unit, such as 36h, 7d, 4w or 1y; or 0 to delete nothing";
        let kept = with_days(retention).filter(|it| it.is_zero() || it.as_secs() > 0);
        let kept = kept.ok_or_else(|| refused("backup-retention", retention, what))?;
        self.backup.retention = Some(kept).filter(|kept| !kept.is_zero());
        // Keeping everything is safe, so the member need not refuse to start.
        if self.backup.retention.take_if(|_| may_mean_months(retention)).is_some() {
            self.warnings.push(format!("--backup-retention {retention} may mean minutes or months, so nothing expires: give it in s, h, d, w or y, such as 180d"));
        }
        Ok(())
    }
}

/// Whether a duration has the unit `M`, or has `m` together with years.
fn may_mean_months(text: &str) -> bool {
    let mut units = text.split(|char: char| !char.is_alphabetic());
    units.any(|unit| unit == "M" || (unit == "m" && text.contains(['y', 'Y'])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_days_and_need_a_unit() {
        for (text, hours) in [
            ("7d", 168),
            (" 1D12h", 36),
            ("0.5d", 12),
            ("36h", 36),
            ("0", 0),
            ("4w", 672),
            ("1y1w1d", 8952),
        ] {
            assert_eq!(with_days(text), Some(Duration::from_hours(hours)), "{text}");
        }
        for text in ["7", "", "d", "-1d", "1d1d", "7 days", "1d1w", "1mo"] {
            assert_eq!(with_days(text), None, "{text}");
        }
        let mut config = Config::default();
        config.validate_backup().unwrap();
        assert_eq!(config, Config::default());
    }
}
