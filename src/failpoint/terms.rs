//! Parses and evaluates the terms that a failpoint can be set to, in gofail's syntax.
//!
//! ```text
//! terms  = term *("->" term)                 the first term whose conditions hold is executed
//! term   = *(count "*" / percent "%") action
//! action = "off" / "panic" / "pause" / "print" / "return" [value] / "sleep" value
//! value  = "(" [number / quoted text / "true" / "false"] ")"
//! ```
//!
//! `sleep` takes milliseconds or a duration such as `"1m30s"`. `2*sleep(50)->panic` sleeps twice
//! and panics the third time. `pause`, which gofail lacks, blocks until the point is cleared.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// What a failpoint does when it fires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    Off,
    /// Passes this string to the failpoint's closure.
    Return(String),
    Sleep(Duration),
    Pause,
    Panic,
    Print,
}

#[derive(Clone, PartialEq, Debug)]
enum Condition {
    /// The term fires this many more times.
    Times(u64),
    /// The term fires with this probability, in per cent.
    Percent(f64),
}

impl Condition {
    fn holds(&mut self) -> bool {
        match self {
            Condition::Times(0) => false,
            Condition::Times(left) => {
                *left -= 1;
                true
            }
            // Each `RandomState` has different keys, so the hash serves as a random number.
            Condition::Percent(percent) => {
                (RandomState::new().hash_one(0) % 1_000_000) as f64 / 10_000.0 < *percent
            }
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
struct Term {
    conditions: Vec<Condition>,
    action: Action,
}

/// The terms of a failpoint, and how many times it has fired.
#[derive(Clone, PartialEq, Debug)]
pub struct Terms {
    text: String,
    chain: Vec<Term>,
    done: usize,
}

impl Terms {
    /// Parses a chain of terms.
    pub fn parse(text: &str) -> Result<Terms, String> {
        let chain = text.split("->").map(term).collect::<Result<_, _>>();
        let chain = chain.map_err(|what| format!("cannot read the terms {text:?}: {what}"))?;
        Ok(Terms { text: text.to_string(), chain, done: 0 })
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns how many times an action was taken.
    pub fn done(&self) -> usize {
        self.done
    }

    /// Returns the action of the first term whose conditions hold, and updates the counts.
    pub fn next(&mut self) -> Option<Action> {
        let mut chain = self.chain.iter_mut();
        let term = chain.find_map(|term| {
            let holds = term.conditions.iter_mut().all(Condition::holds);
            holds.then_some(&term.action)
        })?;
        self.done += 1;
        Some(term.clone())
    }
}

fn term(text: &str) -> Result<Term, String> {
    let mut rest = text.trim();
    let mut conditions = Vec::new();
    loop {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        if digits == 0 {
            break;
        }
        let (number, after) = rest.split_at(digits);
        let bad = || format!("{number:?} is neither a count before * nor a percentage before %");
        let (condition, after) = if let Some(after) = after.strip_prefix('*') {
            (Condition::Times(number.parse().map_err(|_| bad())?), after)
        } else {
            let after = after.strip_prefix('%').ok_or_else(bad)?;
            (Condition::Percent(number.parse().map_err(|_| bad())?), after)
        };
        conditions.push(condition);
        rest = after;
    }
    let (name, value) = match rest.split_once('(') {
        None => (rest, None),
        Some((name, value)) => {
            let value = value.strip_suffix(')').ok_or("a value without its end")?;
            (name, Some(value))
        }
    };
    let action = match (name, value) {
        ("off", _) => Action::Off,
        ("panic", _) => Action::Panic,
        ("pause", _) => Action::Pause,
        ("print", _) => Action::Print,
        ("return", value) => Action::Return(unquoted(value.unwrap_or_default()).to_string()),
        ("sleep", Some(value)) => Action::Sleep(match value.parse() {
            Ok(milliseconds) => Duration::from_millis(milliseconds),
            Err(_) => quorate_flags::value::duration(unquoted(value))?,
        }),
        _ => return Err(format!("{rest:?} is no action")),
    };
    Ok(Term { conditions, action })
}

fn unquoted(text: &str) -> &str {
    text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(text: &str, times: usize) -> Vec<Option<Action>> {
        let mut terms = Terms::parse(text).unwrap();
        (0..times).map(|_| terms.next()).collect()
    }

    fn sleep(milliseconds: u64) -> Option<Action> {
        Some(Action::Sleep(Duration::from_millis(milliseconds)))
    }

    #[test]
    fn actions_and_their_values() {
        let cases = [
            ("panic", Some(Action::Panic)),
            ("panic(\"why\")", Some(Action::Panic)),
            ("off", Some(Action::Off)),
            ("print", Some(Action::Print)),
            ("sleep(20)", sleep(20)),
            ("sleep(\"1m30.5s\")", sleep(90_500)),
            ("sleep(\"100ms\")", sleep(100)),
            ("return", Some(Action::Return(String::new()))),
            ("return()", Some(Action::Return(String::new()))),
            ("return(7)", Some(Action::Return("7".into()))),
            ("return(\"disk full (really)\")", Some(Action::Return("disk full (really)".into()))),
        ];
        for (text, expected) in cases {
            assert_eq!(actions(text, 1), [expected], "{text}");
        }
    }

    #[test]
    fn a_chain_goes_on_when_a_count_is_used_up() {
        let expected = [sleep(5), sleep(5), Some(Action::Panic), None, None];
        assert_eq!(actions("2*sleep(5)->1*panic", 5), expected);
        let mut terms = Terms::parse("1*off").unwrap();
        terms.next();
        terms.next();
        assert_eq!((terms.done(), terms.text()), (1, "1*off"));
    }

    #[test]
    fn a_percentage_is_a_chance() {
        let count = |text| actions(text, 1000).iter().flatten().count();
        assert_eq!((count("0%panic"), count("100.0%panic")), (0, 1000));
        assert!((300..700).contains(&count("50%panic")));
        assert_eq!(count("100%3*panic"), 3);
    }

    #[test]
    fn what_is_no_term_is_refused() {
        let wrong = [
            "",
            "sleep",
            "sleep()",
            "sleep(x)",
            "sleep(-1)",
            "sleep(5",
            "sleep(\"5\")x",
            "5panic",
            "1.5*panic",
            "panic->",
            "explode",
            "5",
        ];
        for text in wrong {
            assert!(Terms::parse(text).is_err(), "{text:?}");
        }
    }
}
