//! Lists the fields of a JSON value in the format of json.txt and console.txt.

use std::collections::BTreeSet;

use serde_json::Value;

/// Paths with types, such as `.kvs[].key:text`. Each path also has the type `any`, which is listed
/// for a field that may be null.
#[derive(Default, Debug)]
pub struct Fields(BTreeSet<String>);

impl Fields {
    pub fn add(&mut self, value: &Value) {
        self.add_at("", value);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_at(&mut self, path: &str, value: &Value) {
        let kind = match value {
            Value::Null => "any",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "text",
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_at(&format!("{path}[]"), item));
                "list"
            }
            Value::Object(map) => {
                map.iter().for_each(|(name, item)| self.add_at(&format!("{path}.{name}"), item));
                "object"
            }
        };
        self.0.extend([kind, "any"].map(|kind| format!("{path}:{kind}")));
    }

    /// Returns the numbers, texts and booleans whose paths `released` lacks.
    pub fn beyond(&self, released: &str) -> Vec<String> {
        let paths = released.split_whitespace().filter_map(|field| Some(field.rsplit_once(':')?.0));
        let paths = BTreeSet::from_iter(paths);
        let is_new = |field: &&String| {
            let (path, kind) = field.rsplit_once(':').expect("a field has a type");
            ["number", "text", "bool"].contains(&kind) && !paths.contains(path)
        };
        self.0.iter().filter(is_new).cloned().collect()
    }

    /// Returns the words of `released` that no added value has, but for those that end in `?`.
    pub fn lacks<'a>(&self, released: &'a str) -> Vec<&'a str> {
        let is_there = |field: &&str| field.ends_with('?') || self.0.contains(*field);
        released.split_whitespace().filter(|field| !is_there(field)).collect()
    }
}
