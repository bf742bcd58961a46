//! Reads sizes, counts and rates as people type them: `512Mi`, `1.5 GB`, `25%`, `10k`, `600/min`.
//!
//! A notation whose meaning depends on the locale is refused rather than guessed.

use super::Measure;

/// An `f64` represents integers exactly up to this value.
const AMOUNT_MAX: f64 = (1_u64 << 53) as f64;
const SPACES: [char; 4] = [' ', '\u{a0}', '\u{2009}', '\u{202f}'];

/// Parses the value of a limit: a number of bytes, keys or watches, or a rate per second. A
/// percentage is relative to `quota`. The error describes what is wrong with `text`.
pub(super) fn parse(measure: Measure, text: &str, quota: Option<u64>) -> Result<f64, String> {
    let lower = text.trim().to_lowercase();
    let (amount, seconds) = split_period(measure, &lower)?;
    let is_digit = |c: char| c.is_ascii_digit() || "._,'".contains(c) || SPACES.contains(&c);
    let (digits, unit) = amount.split_at(amount.find(|c| !is_digit(c)).unwrap_or(amount.len()));
    let digits = digits.trim();
    if !digits.contains(|c: char| c.is_ascii_digit()) {
        return Err(format!("it has to be a number of 0 or more, such as {}", example(measure)));
    }
    let is_whole = !measure.is_rate() && unit.is_empty();
    // Programs write large numbers with an exponent, and never with a separator.
    let number = match amount.parse::<f64>() {
        Ok(number) if unit.starts_with('e') => return finished(measure, number / seconds, true),
        _ => number(digits, is_whole)?,
    };
    match unit {
        "%" => percent(measure, number, quota),
        _ => finished(measure, number * scale(measure, unit)? / seconds, is_whole),
    }
}

/// Parses a number of bytes, such as `512MiB` or `1.5 GB`.
pub fn size(text: &str) -> Option<u64> {
    parse(Measure::Bytes, text, None).ok().map(|bytes| bytes as u64)
}

/// Checks the range of `value`, and rounds it unless it is a rate. If `is_whole` is set, a value
/// that would need rounding is an error.
fn finished(measure: Measure, value: f64, is_whole: bool) -> Result<f64, String> {
    if value > AMOUNT_MAX {
        return Err("it is too large; leave the limit out instead".to_owned());
    }
    let rounded = if measure.is_rate() { value } else { value.round() };
    if (is_whole && rounded != value) || (rounded == 0.0 && value > 0.0) {
        return Err(format!("it has to be a whole number, such as {}", example(measure)));
    }
    Ok(rounded)
}

fn example(measure: Measure) -> &'static str {
    match measure {
        Measure::Bytes | Measure::History => "512Mi, 1.5 GB or 25%",
        Measure::Keys | Measure::Watches => "1000 or 50k",
        Measure::Reads | Measure::Writes => "200, 0.5 or 600/min",
        Measure::ReadBytes | Measure::WriteBytes => "10Mi or 1.5 MB/s",
    }
}

/// Splits `600/min` into the amount and the seconds of its period.
fn split_period(measure: Measure, text: &str) -> Result<(&str, f64), String> {
    let Some((amount, period)) = text.split_once('/').or_else(|| text.split_once(" per ")) else {
        return Ok((text, 1.0));
    };
    if !measure.is_rate() {
        return Err(format!("it is no rate; write it as {}", example(measure)));
    }
    let seconds = match period.trim() {
        "s" | "sec" | "second" => 1.0,
        "m" | "min" | "minute" => 60.0,
        "h" | "hr" | "hour" => 3600.0,
        _ => return Err("its period has to be /s, /min or /h".to_owned()),
    };
    Ok((amount.trim_end(), seconds))
}

/// Parses a number with optional thousands separators. If `is_whole` is set, a comma can only
/// separate thousands.
fn number(digits: &str, is_whole: bool) -> Result<f64, String> {
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let is_first_group = |text: &str| (1..=3).contains(&text.len()) && !text.starts_with('0');
    if is_first_group(whole) && fraction.len() == 3 {
        return Err(format!(
            "its point could separate thousands or decimals; write {whole}{fraction} or {digits}0"
        ));
    }
    let groups = Vec::from_iter(whole.split(|c| c == ',' || c == '\'' || SPACES.contains(&c)));
    let are_thousands = is_first_group(groups[0]) && groups[1..].iter().all(|it| it.len() == 3);
    let is_ambiguous = whole.contains(',') && groups.len() == 2 && !is_whole;
    let unclear = || "write decimals with a point, and thousands without a separator".to_owned();
    if groups.len() > 1 && (!are_thousands || is_ambiguous) {
        return Err(unclear());
    }
    format!("0{}.{fraction}0", groups.concat()).replace('_', "").parse().map_err(|_| unclear())
}

fn percent(measure: Measure, number: f64, quota: Option<u64>) -> Result<f64, String> {
    match quota {
        _ if !matches!(measure, Measure::Bytes | Measure::History) => {
            Err("only max-bytes and max-history-bytes can be a percentage".to_owned())
        }
        _ if number > 100.0 => Err("it is more than the whole quota".to_owned()),
        None => Err("--quota-backend-bytes is switched off; write a size instead".to_owned()),
        Some(quota) => Ok((quota as f64 * number / 100.0).floor()),
    }
}

/// Returns the multiplier for `unit`. As in Kubernetes, `M` is 1000², and `Mi` is 1024².
fn scale(measure: Measure, unit: &str) -> Result<f64, String> {
    let endings: &[&str] = if measure.is_bytes() { &["bytes", "byte", "b"] } else { &[] };
    let prefix = endings.iter().find_map(|ending| unit.strip_suffix(ending)).unwrap_or(unit);
    let (letter, base) = match prefix.strip_suffix('i') {
        Some(letter) if !letter.is_empty() => (letter, 1024_f64),
        _ => (prefix, 1000_f64),
    };
    // After a request rate, `m` could also mean a thousandth or a minute.
    let is_unclear = letter == "m" && measure.is_rate() && !measure.is_bytes();
    match ["", "k", "m", "g", "t"].iter().position(|known| *known == letter) {
        Some(power) if !is_unclear => Ok(base.powi(power as i32)),
        _ => Err(format!("its unit is unknown; write it as {}", example(measure))),
    }
}
