//! The limits file: a YAML list of rules (docs/limits.md).
//!
//! It is parsed more strictly than the configuration file, which has to be as lenient as etcd's.
//! Every value stays a string, so `user: no` and `user: 007` are names, and no key or document is
//! silently dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use granit_parser::{Event, Parser};
use quorate_core::limits::{RULES_MAX, Rule};

use crate::yaml;

const FILE_BYTES_MAX: usize = 1 << 20;
const FORM: &str = "the file has to be a list of rules, each of which begins with `- name:`";

/// An error in a limits file.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum LimitsError {
    #[error("{0}")]
    File(String),
    #[error("line {line}: {what}")]
    Line { line: usize, what: String },
    #[error("line {line}, rule {rule}: {what}")]
    Rule { line: usize, rule: String, what: String },
}

/// Reads a file up to one byte past the size limit, so that [`parse`] can reject an oversized one.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Parses the rules in a file's bytes. Percentages are relative to `quota`.
pub fn parse(bytes: &[u8], quota: Option<u64>) -> Result<Vec<Rule>, LimitsError> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(LimitsError::File("it is larger than 1 MiB".to_owned()));
    }
    let text = yaml::decode(bytes).map_err(|error| LimitsError::File(error.to_string()))?;
    if text.contains('\0') {
        let what = "it is binary, or UTF-16 without a byte-order mark: save it as UTF-8";
        return Err(LimitsError::File(what.to_owned()));
    }
    // Files that were joined with `cat` have byte-order marks in the middle.
    let text = text.replace("\n\u{feff}", "\n");
    if let Some(index) = text.lines().position(has_no_break_space) {
        let what = "it has a no-break space (U+00A0); type a plain space".to_owned();
        return Err(LimitsError::Line { line: index + 1, what });
    }
    let mut reader = Reader { quota, ..Reader::default() };
    for event in Parser::new_from_str(&text) {
        let (event, span) = event.map_err(|error| {
            let (line, what) = (error.marker().line(), format!("it is not YAML: {}", error.info()));
            // For a tab, the parser reports the line of the preceding value.
            let mut later = text.lines().skip(line.saturating_sub(1));
            let tab = later.position(|it| it.contains('\t')).filter(|_| what.ends_with("a tab"));
            LimitsError::Line { line: line + tab.unwrap_or(0), what }
        })?;
        reader.take(event, span.start.line())?;
    }
    Ok(reader.rules)
}

/// Whether a line has a no-break space where YAML needs a plain one, as in text copied from a web
/// page. Inside a value, as in `1.5 GB`, such spaces are harmless.
fn has_no_break_space(line: &str) -> bool {
    let line = line.split('#').next().unwrap_or_default().trim_start_matches([' ', '-']);
    line.starts_with('\u{a0}') || line.contains(":\u{a0}")
}

/// Where in a document the reader is.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Place {
    #[default]
    Top,
    /// In a map around the list, before its key.
    Wrapper,
    /// After the key `rules` or `limits` of that map.
    WrapperValue,
    List,
    Rule,
}

/// Turns the events of the parser into rules.
#[derive(Default)]
struct Reader {
    quota: Option<u64>,
    place: Place,
    is_wrapped: bool,
    anchors: BTreeMap<usize, String>,
    /// The state of the current rule: its first line, its settings and their lines, and the key
    /// that awaits a value.
    first_line: usize,
    settings: Vec<(String, String)>,
    lines: Vec<usize>,
    key: Option<String>,
    rules: Vec<Rule>,
    names: BTreeSet<String>,
}

impl Reader {
    fn take(&mut self, event: Event<'_>, line: usize) -> Result<(), LimitsError> {
        let outside = if self.is_wrapped { Place::Wrapper } else { Place::Top };
        self.place = match (self.place, event) {
            (_, Event::Scalar { tag: Some(_), .. }) => {
                return Err(self.error(line, "a value that begins with ! needs quotes"));
            }
            (place, Event::Scalar { value, style, anchor_id, .. }) => {
                let is_null =
                    style.is_plain() && matches!(&*value, "" | "~" | "null" | "Null" | "NULL");
                if anchor_id != 0 && !is_null {
                    self.anchors.insert(anchor_id, value.to_string());
                }
                match place {
                    Place::Rule => return self.scalar((!is_null).then_some(&value), line),
                    Place::Top | Place::List if is_null => place,
                    Place::WrapperValue if is_null => Place::Wrapper,
                    Place::Wrapper if matches!(&*value.to_lowercase(), "rules" | "limits") => {
                        Place::WrapperValue
                    }
                    _ => return Err(self.error(line, FORM)),
                }
            }
            (Place::Rule, Event::Alias { anchor_id, .. })
                if self.anchors.contains_key(&anchor_id) =>
            {
                return self.scalar(self.anchors.get(&anchor_id).cloned().as_deref(), line);
            }
            (Place::Top, Event::MappingStart { .. }) => {
                self.is_wrapped = true;
                Place::Wrapper
            }
            (Place::Wrapper, Event::MappingEnd { .. }) => {
                self.is_wrapped = false;
                Place::Top
            }
            (Place::Top | Place::WrapperValue, Event::SequenceStart { .. }) => Place::List,
            (Place::List, Event::SequenceEnd { .. }) => outside,
            (Place::List, Event::MappingStart { .. }) => {
                self.first_line = line;
                Place::Rule
            }
            (Place::Rule, Event::MappingEnd { .. }) => {
                self.end_rule()?;
                Place::List
            }
            (
                place,
                Event::Alias { .. } | Event::MappingStart { .. } | Event::SequenceStart { .. },
            ) => {
                let single = "each setting takes a single value; write a rule for each";
                return Err(self.error(line, if place == Place::Rule { single } else { FORM }));
            }
            (place, _) => place,
        };
        Ok(())
    }

    fn scalar(&mut self, text: Option<&str>, line: usize) -> Result<(), LimitsError> {
        match (self.key.take(), text) {
            (None, key) => {
                self.key = Some(key.unwrap_or_default().to_owned());
                self.lines.push(line);
            }
            (Some(key), Some(value)) => self.settings.push((key, value.to_owned())),
            (Some(key), None) => {
                let line = self.lines.last().copied().unwrap_or(line);
                return Err(self.error(line, &format!("{key:?} has no value")));
            }
        }
        Ok(())
    }

    fn end_rule(&mut self) -> Result<(), LimitsError> {
        let rule = Rule::parse(&self.settings, self.quota).map_err(|error| {
            self.error(error.setting.map_or(self.first_line, |at| self.lines[at]), &error.what)
        })?;
        if self.rules.len() == RULES_MAX {
            let what =
                format!("a file takes at most {RULES_MAX} rules; `each` lets one cover many");
            return Err(self.error(self.first_line, &what));
        }
        if !self.names.insert(rule.name.clone()) {
            return Err(self.error(self.first_line, "an earlier rule has the same name"));
        }
        self.rules.push(rule);
        self.settings.clear();
        self.lines.clear();
        Ok(())
    }

    fn error(&self, line: usize, what: &str) -> LimitsError {
        let what = what.to_owned();
        if self.place != Place::Rule {
            return LimitsError::Line { line, what };
        }
        let name = self.settings.iter().find(|(key, _)| key.eq_ignore_ascii_case("name"));
        let rule = match name {
            Some((_, name)) => format!("{:?}", String::from_iter(name.chars().take(80))),
            None => format!("number {}", self.rules.len() + 1),
        };
        LimitsError::Rule { line, rule, what }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::limits::{Measure, digest};

    use super::*;

    const CLEAN: &str = "- name: a\n  prefix: /größe/\n  max-bytes: 25%\n- name: b\n  user: no\n  max-watches: 010\n";

    fn rules(text: impl AsRef<[u8]>) -> Result<Vec<Rule>, String> {
        parse(text.as_ref(), Some(1000)).map_err(|error| error.to_string())
    }

    #[test]
    fn values_stay_text() {
        let [a, b] = &rules(CLEAN).unwrap()[..] else { panic!("two rules") };
        assert_eq!((a.prefix.as_deref(), a.max(Measure::Bytes)), (Some("/größe/"), Some(250.0)));
        assert_eq!((b.user.as_deref(), b.max(Measure::Watches)), (Some("no"), Some(10.0)));
    }

    #[test]
    fn a_file_means_the_same_however_it_was_saved() {
        let utf16 = [0xfeff].into_iter().chain(CLEAN.encode_utf16()).flat_map(u16::to_le_bytes);
        let json = r#"[{"name": "b", "user": "no", "max_watches": 10},
            {"Name": "a", "prefix": "/größe/", "maxBytes": "25 %"}]"#;
        let variants = [
            CLEAN.replace('\n', "\r\n").into_bytes(),
            format!("\u{feff}# Limits\n\n{}", CLEAN.trim_end()).into_bytes(),
            CLEAN.replace("- name: b", "\u{feff}- name: b").into_bytes(),
            CLEAN.replace("- name: b", "---\n- name: b").into_bytes(),
            format!("rules:\n{CLEAN}").into_bytes(),
            utf16.collect(),
            json.into(),
        ];
        let clean = digest(rules(CLEAN).unwrap().iter());
        for variant in variants {
            assert_eq!(
                digest(rules(&variant).unwrap().iter()),
                clean,
                "{}",
                variant.escape_ascii()
            );
        }
        for empty in ["", "# none\n", "[]", "rules:\n", "---\n"] {
            assert_eq!(rules(empty), Ok(Vec::new()), "{empty:?}");
        }
    }

    #[test]
    fn an_error_names_the_line_and_the_rule() {
        let many =
            String::from_iter((0..101).map(|n| format!("- {{name: r{n}, max-watches: 1}}\n")));
        for (text, wanted) in [
            (&*CLEAN.replace("25%", "lots"), "line 3, rule \"a\": max-bytes cannot be \"lots\""),
            (&CLEAN.replace("user:", "usr:"), "line 5, rule \"b\": \"usr\" is no setting"),
            (&CLEAN.replace("- name: b", "  name: b"), "line 4, rule \"a\": name is set twice"),
            (&CLEAN.replace("name: b", "name: a"), "line 4, rule \"a\": an earlier rule has"),
            (&CLEAN.replace(" no", ""), "line 5, rule \"b\": \"user\" has no value"),
            (&CLEAN.replace(" no", " [x, y]"), "line 5, rule \"b\": each setting takes a single"),
            (&CLEAN.replace(" no", " !root"), "line 5, rule \"b\": a value that begins with !"),
            ("- max-watches: 1\n", "line 1, rule number 1: it needs a name"),
            ("name: a\nmax-watches: 1\n", "line 1: the file has to be a list"),
            ("- name: a\n\tuser: b\n", "line 2: it is not YAML"),
            ("# \u{a0}\n- name:\u{a0}a\n", "line 2: it has a no-break space"),
            ("-\0 \0", "it is binary, or UTF-16"),
            (&many, "line 101, rule \"r100\": a file takes at most 100 rules"),
            (&"#".repeat(FILE_BYTES_MAX + 1), "it is larger than 1 MiB"),
        ] {
            let error = rules(text).unwrap_err();
            assert!(error.starts_with(wanted), "{error}");
        }
    }
}
