//! The changed fields of a Kubernetes object, or of any other JSON value, as text.

use quorate_inspect::Value;
use quorate_inspect::kubernetes::{FieldChange, changed_fields, decode, is_secret};
use serde_json::Value as Json;

use super::text::{
    BRIEF_LINES, Detail, DiffWriter, MASKED, counterpart, escaped, escaped_letters, line_diff,
    shortened,
};

pub struct ObjectChange {
    writer: DiffWriter,
    /// The kind of a Kubernetes object.
    kind: Option<String>,
    /// Whether only the names of fields are shown.
    is_masked: bool,
    /// Each line with its diff sign.
    lines: Vec<(char, String)>,
}

pub fn has_secret(key: &[u8], sides: [Option<&Value>; 2]) -> bool {
    sides.iter().flatten().any(|it| is_secret(key, &it.value))
}

/// Formats a value on one line.
fn shown(value: &Json) -> String {
    match value {
        Json::String(text) => format!("\"{}\"", escaped_letters(text.as_bytes(), false)),
        other => escaped(other.to_string().as_bytes(), false),
    }
}

/// Whether parsing may have rounded a number, so that a comparison could miss a change.
fn may_be_rounded(text: &[u8], value: &Json) -> bool {
    /// A float holds this many decimal digits exactly.
    const DIGITS_MAX: usize = 15;
    fn has_float(value: &Json) -> bool {
        match value {
            Json::Array(items) => items.iter().any(has_float),
            Json::Object(fields) => fields.values().any(has_float),
            other => other.is_f64(),
        }
    }
    let mut numbers = text.split(|byte| !byte.is_ascii_digit() && *byte != b'.');
    has_float(value) && numbers.any(|number| number.len() > DIGITS_MAX)
}

/// Parses a value that is a JSON object or array.
fn structured(side: Option<&Value>) -> Option<Json> {
    let text = &side?.value;
    let value: Json = serde_json::from_slice(text).ok()?;
    ((value.is_object() || value.is_array()) && !may_be_rounded(text, &value)).then_some(value)
}

impl ObjectChange {
    /// Compares a key's value before and after. Returns `None` if its text shows more.
    pub fn of(key: &[u8], sides: [Option<&Value>; 2], writer: DiffWriter) -> Option<Self> {
        if writer.hex {
            return None;
        }
        Self::of_kubernetes(key, sides, writer).or_else(|| Self::of_json(key, sides, writer))
    }

    /// Returns `None` unless both sides are JSON, and differ in more than their layout.
    fn of_json(key: &[u8], sides: [Option<&Value>; 2], writer: DiffWriter) -> Option<Self> {
        let (before, after) = (structured(sides[0])?, structured(sides[1])?);
        let is_masked = !writer.show_secrets && has_secret(key, sides);
        let mut change = ObjectChange { writer, kind: None, is_masked, lines: Vec::new() };
        changed_fields(&before, &after).iter().for_each(|field| change.add(field));
        (!change.lines.is_empty() && before.is_array() == after.is_array()).then_some(change)
    }

    /// Returns `None` unless each side that exists can be decoded.
    fn of_kubernetes(key: &[u8], sides: [Option<&Value>; 2], writer: DiffWriter) -> Option<Self> {
        let decoded = |side: Option<&Value>| match side {
            Some(side) => decode(key, &side.value),
            None => Some(Json::Object(Default::default())),
        };
        let (before, after) = (decoded(sides[0])?, decoded(sides[1])?);
        let kind = escaped(after.get("kind").or(before.get("kind"))?.as_str()?.as_bytes(), false);
        let has_secret = has_secret(key, sides);
        let is_masked = has_secret && !writer.show_secrets;
        let mut change = ObjectChange { writer, kind: Some(kind), is_masked, lines: Vec::new() };
        // All fields of an added or deleted object would bury the other changes. Those of a Secret
        // were asked for.
        if !sides.contains(&None) || has_secret && writer.show_secrets {
            changed_fields(&before, &after).iter().for_each(|field| change.add(field));
            // A write can change only the encoding or the lease.
            if change.lines.is_empty() {
                change.lines.push((' ', "no field differs".into()));
            }
        }
        Some(change)
    }

    fn add(&mut self, field: &FieldChange) {
        let is_brief = self.writer.detail == Detail::Brief;
        let cut = |line: &str, other: Option<&str>| match is_brief {
            true => shortened(line, other),
            false => line.to_owned(),
        };
        let path = escaped(field.path.as_bytes(), false);
        let sign = match (field.before, field.after) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        };
        match (field.before, field.after) {
            _ if self.is_masked || field.is_bookkeeping() => self.lines.push((sign, path)),
            // Such as a file in a ConfigMap.
            (Some(Json::String(before)), Some(Json::String(after)))
                if before.contains('\n') || after.contains('\n') =>
            {
                self.lines.push((sign, format!("{path}:")));
                let lines = line_diff(before, after);
                for (at, (sign, line)) in lines.iter().enumerate() {
                    // A brief diff shows no later line, and the search for a counterpart is slow.
                    let other = (at < BRIEF_LINES).then(|| counterpart(&lines, at)).flatten();
                    self.lines.push((*sign, format!("  {}", cut(line, other))));
                }
            }
            (before, after) => {
                let [before, after] = [before, after].map(|side| side.map(shown));
                let values = [(&before, &after), (&after, &before)]
                    .map(|(own, other)| own.as_deref().map(|own| cut(own, other.as_deref())));
                let values = Vec::from_iter(values.into_iter().flatten()).join(" -> ");
                self.lines.push((sign, format!("{path}: {values}")));
            }
        }
    }

    /// Returns the kind of a Kubernetes object, or how to see a Secret.
    pub fn label(&self) -> Option<&str> {
        if self.is_masked { Some(MASKED) } else { self.kind.as_deref() }
    }

    pub fn write(&self, to: &mut String, indent: &str) {
        let limit = if self.writer.detail == Detail::Brief { BRIEF_LINES } else { usize::MAX };
        for (sign, line) in self.lines.iter().take(limit) {
            self.writer.line(to, *sign, format!("{indent}{sign}{line}"));
        }
        if self.lines.len() > limit {
            self.writer.line(to, ' ', format!("{indent}..."));
        }
    }
}
