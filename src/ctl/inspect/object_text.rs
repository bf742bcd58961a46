//! The changed fields of a Kubernetes object as text.

use quorate_inspect::Value;
use quorate_inspect::kubernetes::{FieldChange, changed_fields, decode, is_secret};
use serde_json::Value as Json;

use super::text::{
    BRIEF_LINES, Detail, DiffWriter, MASKED, counterpart, escaped, escaped_letters, line_diff,
    shortened,
};

pub struct ObjectChange {
    writer: DiffWriter,
    kind: String,
    /// Whether only the names of fields are shown.
    is_masked: bool,
    /// Each line with its diff sign.
    lines: Vec<(char, String)>,
}

/// Formats a value on one line.
fn shown(value: &Json) -> String {
    match value {
        Json::String(text) => format!("\"{}\"", escaped_letters(text.as_bytes(), false)),
        other => escaped(other.to_string().as_bytes(), false),
    }
}

impl ObjectChange {
    /// Compares a key's value before and after. Returns `None` unless each side that exists can be
    /// decoded.
    pub fn of(key: &[u8], sides: [Option<&Value>; 2], writer: DiffWriter) -> Option<Self> {
        if writer.hex {
            return None;
        }
        let decoded = |side: Option<&Value>| match side {
            Some(side) => decode(key, &side.value),
            None => Some(Json::Object(Default::default())),
        };
        let (before, after) = (decoded(sides[0])?, decoded(sides[1])?);
        let kind = escaped(after.get("kind").or(before.get("kind"))?.as_str()?.as_bytes(), false);
        let has_secret = sides.iter().flatten().any(|it| is_secret(key, &it.value));
        let is_masked = has_secret && !writer.show_secrets;
        let mut change = ObjectChange { writer, kind, is_masked, lines: Vec::new() };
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

    /// Returns the object's kind, or how to see a Secret.
    pub fn label(&self) -> &str {
        if self.is_masked { MASKED } else { &self.kind }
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
