//! The settings of continuous backup. The crate `quorate-backup` parses the URL and the key.

use std::time::Duration;

use quorate_flags::value::with_days;

use super::Config;
use super::error::ConfigError;
use super::units::may_mean_months;

/// `--backup-to`, and the settings that go with it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Backup {
    pub to: String,
    /// The durations are strings, so that a flag can say `7d` too.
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

fn refused(flag: &'static str, value: &str, what: &str) -> ConfigError {
    ConfigError::FlagValue { flag, value: value.to_owned(), what: what.to_owned() }
}

/// Parses an interval from `least` to an hour.
fn within_an_hour(flag: &'static str, text: &str, least: u64) -> Result<Duration, ConfigError> {
    let allowed = Duration::from_millis(least)..=Duration::from_hours(1);
    let interval = with_days(text).filter(|it| allowed.contains(it));
    interval.ok_or_else(|| refused(flag, text, &format!("want {least}ms to 1h, with its unit")))
}

pub(super) fn interval(config: &mut Config) -> Result<(), ConfigError> {
    config.backup.interval = within_an_hour("backup-interval", &config.backup.interval_text, 10)?;
    Ok(())
}

pub(super) fn check_interval(config: &mut Config) -> Result<(), ConfigError> {
    let text = &config.backup_check_interval_text;
    config.backup_check_interval = within_an_hour("backup-check-interval", text, 100)?;
    Ok(())
}

pub(super) fn retention(config: &mut Config) -> Result<(), ConfigError> {
    let text = &config.backup.retention_text;
    let what = "want at least 1s, with its unit, such as 36h, 7d, 4w or 1y; or 0 to delete nothing";
    let kept = with_days(text).filter(|it| it.is_zero() || it.as_secs() > 0);
    let kept = kept.ok_or_else(|| refused("backup-retention", text, what))?;
    config.backup.retention = Some(kept).filter(|kept| !kept.is_zero());
    // Keeping everything is safe, so the member need not refuse to start.
    if config.backup.retention.take_if(|_| may_mean_months(text)).is_some() {
        config.warnings.push(format!("--backup-retention {text} may mean minutes or months, so nothing expires: give it in s, h, d, w or y, such as 180d"));
    }
    Ok(())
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
        [interval, check_interval, retention].iter().for_each(|rule| rule(&mut config).unwrap());
        assert_eq!(config, Config::default());
    }
}
