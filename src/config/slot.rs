//! Typed references to the fields of the configuration, and the parsing of text or YAML into them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

pub use quorate_flags::value::{OUT_OF_RANGE, parse_bool};
use quorate_flags::value::{list, parse_int, parse_uint};
use serde_json::Value;

use super::duration::{self, GoDuration};
use super::gates::FeatureGates;
use super::number::write_number;
use super::types::Origins;
use super::url::{self, Url};

/// A reference to a field of [`Config`](super::Config), tagged with the syntax of its value.
pub enum Slot<'a> {
    Bool(&'a mut bool),
    Uint(&'a mut u64),
    Uint32(&'a mut u32),
    Int(&'a mut i64),
    /// A non-negative duration. Flags use Go's syntax, and a plain number in a file is nanoseconds.
    Duration(&'a mut Duration),
    Text(&'a mut String),
    Path(&'a mut PathBuf),
    /// One of the listed words. A value from a file is validated later.
    Choice(&'a mut String, &'static [&'static str]),
    /// One or more of the listed words, separated by commas.
    Choices(&'a mut String, &'static [&'static str]),
    Urls(&'a mut Vec<Url>),
    Origins(&'a mut Origins),
    /// A sorted list without duplicates. In a file, it is a single string with commas.
    Set(&'a mut BTreeSet<String>),
    /// A sorted list without duplicates. In a file, it is an array that is used unchanged.
    UniqueList(&'a mut Vec<String>),
    /// A list in the given order. In a file, it is an array.
    List(&'a mut Vec<String>),
    Gates(&'a mut FeatureGates),
    /// Comma-separated `name=value` pairs. A file may also use a map.
    Options(&'a mut BTreeMap<String, String>),
}

/// Why a value was refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The value is malformed.
    Form(String),
    /// The value is a well-formed but negative duration.
    Negative(GoDuration),
}

impl From<String> for Refusal {
    fn from(what: String) -> Self {
        Refusal::Form(what)
    }
}

impl Slot<'_> {
    /// Whether the flag may be given without a value, and takes one only after `=`.
    pub fn is_bool(&self) -> bool {
        matches!(self, Slot::Bool(_))
    }

    /// The kind of value in the flag's `--help` line. Empty for a boolean flag.
    pub fn value_name(&self) -> &'static str {
        match self {
            Slot::Bool(_) => "",
            Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => "<number>",
            Slot::Duration(_) => "<duration>",
            Slot::Text(_) => "<text>",
            Slot::Path(_) => "<path>",
            Slot::Choice(..) => "<word>",
            Slot::Choices(..) => "<words>",
            Slot::Urls(_) => "<URLs>",
            Slot::Origins(_) | Slot::Set(_) | Slot::UniqueList(_) | Slot::List(_) => "<list>",
            Slot::Gates(_) | Slot::Options(_) => "<name=value,...>",
        }
    }

    /// Describes the expected format, for an error message. `None` if the error already includes
    /// it.
    pub fn wanted(&self) -> Option<String> {
        match self {
            Slot::Bool(_) => Some("true or false".to_owned()),
            Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => Some("a whole number".to_owned()),
            Slot::Duration(_) => Some("a duration like 10s or 1h30m".to_owned()),
            Slot::Choice(_, words) => Some(words.join(" or ")),
            _ => None,
        }
    }

    /// Formats the value in the flag's syntax.
    pub fn print(&self) -> String {
        match self {
            Slot::Bool(value) => value.to_string(),
            Slot::Uint(value) => value.to_string(),
            Slot::Uint32(value) => value.to_string(),
            Slot::Int(value) => value.to_string(),
            Slot::Duration(value) => GoDuration::from(**value).to_string(),
            Slot::Text(value) | Slot::Choice(value, _) | Slot::Choices(value, _) => {
                (*value).clone()
            }
            Slot::Path(value) => value.display().to_string(),
            Slot::Urls(urls) => url::join(urls),
            Slot::Origins(Origins::Any) => "*".to_owned(),
            Slot::Origins(Origins::Only(origins)) => comma(origins),
            Slot::Set(values) => comma(values.iter()),
            Slot::UniqueList(values) | Slot::List(values) => values.join(","),
            Slot::Gates(gates) => gates.to_string(),
            Slot::Options(options) => comma(options.iter().map(|(k, v)| format!("{k}={v}"))),
        }
    }

    /// Sets the field from the value of a flag or an environment variable.
    ///
    /// # Errors
    /// [`Refusal`], with Go's message where etcd uses Go's parser.
    pub fn set_text(&mut self, text: &str) -> Result<(), Refusal> {
        match self {
            Slot::Bool(value) => **value = parse_bool(text).ok_or("parse error".to_owned())?,
            Slot::Uint(value) => **value = parse_uint(text)?,
            Slot::Uint32(value) => {
                **value = u32::try_from(parse_uint(text)?).map_err(|_| OUT_OF_RANGE.to_owned())?;
            }
            Slot::Int(value) => **value = parse_int(text)?,
            Slot::Duration(value) => {
                let given = duration::parse(text).map_err(|_| "parse error".to_owned())?;
                **value = given.to_std().ok_or(Refusal::Negative(given))?;
            }
            Slot::Text(value) => **value = text.to_owned(),
            Slot::Path(value) => **value = PathBuf::from(text),
            Slot::Choice(value, words) => {
                if !words.contains(&text) {
                    return Err(Refusal::Form("invalid value".to_owned()));
                }
                **value = text.to_owned();
            }
            Slot::Choices(value, words) => {
                if let Some(bad) = text.split(',').find(|word| !words.contains(word)) {
                    return Err(Refusal::Form(format!("invalid value {bad:?}")));
                }
                **value = text.to_owned();
            }
            // An empty text leaves the URLs unchanged.
            Slot::Urls(_) if text.is_empty() => {}
            Slot::Urls(urls) => **urls = Url::parse_list(text).map_err(|e| e.to_string())?,
            Slot::Origins(origins) => {
                **origins = match text {
                    "*" => Origins::Any,
                    _ => {
                        let urls = Url::parse_list(text).map_err(|e| e.to_string())?;
                        Origins::Only(urls.iter().map(Url::to_string).collect())
                    }
                };
            }
            // These are allowlists. An empty entry is kept, or an unset variable would admit
            // everybody.
            Slot::Set(values) => **values = text.split(',').map(str::to_owned).collect(),
            Slot::UniqueList(values) => {
                let unique: BTreeSet<String> = list(text).map(str::to_owned).collect();
                // An unset variable must not turn discovery off, or each member would bootstrap its
                // own cluster.
                **values = match unique.is_empty() {
                    true => vec![String::new()],
                    false => unique.into_iter().collect(),
                };
            }
            Slot::List(values) => **values = text.split(',').map(str::to_owned).collect(),
            Slot::Gates(gates) => gates.set_text(text)?,
            Slot::Options(options) => **options = parse_options(text)?,
        }
        Ok(())
    }

    /// Sets the field from a value in a configuration file, as leniently as etcd does. Null leaves
    /// the field unchanged. A number or a boolean is accepted as a string, and an integer may be
    /// written as a float.
    ///
    /// # Errors
    /// [`Refusal`], with the expected format and the actual value.
    pub fn set_value(&mut self, value: &Value) -> Result<(), Refusal> {
        if value.is_null() {
            return Ok(());
        }
        match self {
            Slot::Bool(slot) => {
                **slot = value.as_bool().ok_or_else(|| wanted("true or false", value))?;
            }
            Slot::Uint(slot) => {
                **slot = whole(value)
                    .and_then(|number| u64::try_from(number).ok())
                    .ok_or_else(|| wanted("a whole number, 0 or more", value))?;
            }
            Slot::Uint32(slot) => {
                **slot = whole(value)
                    .and_then(|number| u32::try_from(number).ok())
                    .ok_or_else(|| wanted("a whole number from 0 to 4294967295", value))?;
            }
            Slot::Int(slot) => {
                **slot = whole(value)
                    .and_then(|number| i64::try_from(number).ok())
                    .ok_or_else(|| wanted("a whole number", value))?;
            }
            Slot::Duration(slot) => {
                let given = whole(value)
                    .and_then(|number| i64::try_from(number).ok())
                    .map(GoDuration)
                    .ok_or_else(|| wanted("a duration with its unit, such as 30s", value))?;
                **slot = given.to_std().ok_or(Refusal::Negative(given))?;
            }
            Slot::Text(slot) | Slot::Choice(slot, _) | Slot::Choices(slot, _) => {
                **slot = text(value)?;
            }
            Slot::Path(slot) => **slot = PathBuf::from(text(value)?),
            Slot::Urls(_) | Slot::Origins(_) | Slot::Set(_) | Slot::Gates(_) => {
                let text = text(value)?;
                if !text.is_empty() {
                    self.set_text(&text)?;
                }
            }
            Slot::UniqueList(slot) | Slot::List(slot) => {
                let items = value.as_array().ok_or_else(|| wanted("an array of texts", value))?;
                **slot = items.iter().map(text).collect::<Result<_, _>>()?;
            }
            Slot::Options(slot) => match value {
                Value::Object(map) => {
                    **slot = map
                        .iter()
                        .map(|(name, value)| Ok((name.clone(), text(value)?)))
                        .collect::<Result<_, Refusal>>()?;
                }
                _ => **slot = parse_options(&text(value)?)?,
            },
        }
        Ok(())
    }
}

fn comma<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let mut joined = String::new();
    for item in items {
        if !joined.is_empty() {
            joined.push(',');
        }
        joined.push_str(item.as_ref());
    }
    joined
}

fn wanted(what: &str, found: &Value) -> Refusal {
    Refusal::Form(format!("want {what}, found {found}"))
}

pub(crate) fn text(value: &Value) -> Result<String, Refusal> {
    match value {
        Value::String(text) => Ok(text.clone()),
        // A name or token must come out the same as on etcd members, where `3.0` becomes `3`.
        Value::Number(number) if number.is_f64() => {
            let mut text = String::new();
            write_number(&mut text, number.as_f64().unwrap_or_default());
            Ok(text)
        }
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(wanted("a text", value)),
    }
}

/// Returns a JSON number as an integer, or `None` if it is not one.
fn whole(value: &Value) -> Option<i128> {
    let number = match value {
        Value::Number(number) => number,
        _ => return None,
    };
    if let Some(number) = number.as_i64() {
        return Some(number.into());
    }
    if let Some(number) = number.as_u64() {
        return Some(number.into());
    }
    let float = number.as_f64()?;
    // Beyond 2^53, a float cannot distinguish adjacent integers.
    (float.fract() == 0.0 && float.abs() < 9_007_199_254_740_992.0).then_some(float as i128)
}

/// Reads `name=value,...`.
pub fn parse_options(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut options = BTreeMap::new();
    for item in list(text) {
        let (name, value) = item
            .split_once('=')
            .ok_or_else(|| format!("option {item:?} has not the form name=value"))?;
        if options.insert(name.trim().to_owned(), value.trim().to_owned()).is_some() {
            return Err(format!("option {:?} is given twice", name.trim()));
        }
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_write_values_loosely() {
        let (mut number, mut text, mut flag) = (7_u64, "old".to_owned(), true);
        Slot::Uint(&mut number).set_value(&Value::Null).unwrap();
        assert_eq!(number, 7);
        Slot::Uint(&mut number).set_value(&serde_json::json!(1000.0)).unwrap();
        assert_eq!(number, 1000);
        Slot::Text(&mut text).set_value(&serde_json::json!(12)).unwrap();
        assert_eq!(text, "12");
        Slot::Text(&mut text).set_value(&serde_json::json!(true)).unwrap();
        assert_eq!(text, "true");
        for (number, written) in [(3.0, "3"), (0.25, "0.25"), (7e10, "7e+10")] {
            Slot::Text(&mut text).set_value(&serde_json::json!(number)).unwrap();
            assert_eq!(text, written);
        }
        let refused = Slot::Bool(&mut flag).set_value(&serde_json::json!("true"));
        assert_eq!(refused, Err(Refusal::Form("want true or false, found \"true\"".to_owned())));
        let mut wait = Duration::ZERO;
        let refused = Slot::Duration(&mut wait).set_value(&serde_json::json!(0.5));
        assert!(matches!(refused, Err(Refusal::Form(what)) if what.contains("its unit")));
        let refused = Slot::Duration(&mut wait).set_value(&serde_json::json!(-5));
        assert_eq!(refused, Err(Refusal::Negative(GoDuration(-5))));
    }
}
