//! Finds the fields in which two decoded objects differ.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

/// The fields that tools write for themselves. They are long, and repeat the other changes.
const BOOKKEEPING: [&str; 2] = [
    "metadata.managedFields",
    r#"metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"]"#,
];
/// The fields by which Kubernetes identifies the items of most lists.
const ITEM_NAMES: [&str; 2] = ["name", "type"];

/// A field in two states. A side is `None` if the field does not exist in that state.
#[derive(Debug)]
pub struct FieldChange<'a> {
    /// Such as `spec.containers[name=web].ports[0]`, or `metadata.labels["a.io/b"]`.
    pub path: String,
    pub before: Option<&'a Value>,
    pub after: Option<&'a Value>,
}

impl FieldChange<'_> {
    pub fn is_bookkeeping(&self) -> bool {
        BOOKKEEPING.contains(&&*self.path)
    }
}

/// Returns the fields that differ: first those of `spec` and the like, then `status` and
/// `metadata`, and the bookkeeping last.
pub fn changed_fields<'a>(before: &'a Value, after: &'a Value) -> Vec<FieldChange<'a>> {
    let mut changes = Vec::new();
    compare(&mut String::new(), Some(before), Some(after), &mut changes);
    changes.sort_by_key(|it| {
        (it.is_bookkeeping(), it.path.starts_with("metadata"), it.path.starts_with("status"))
    });
    changes
}

/// Returns the names of a list's items, if each has its own.
fn names<'a>(items: &'a [Value], by: &str) -> Option<Vec<&'a str>> {
    let names: Vec<&str> = items.iter().map(|it| it.get(by)?.as_str()).collect::<Option<_>>()?;
    (BTreeSet::from_iter(&names).len() == names.len()).then_some(names)
}

/// A step of a path, and what it leads to in both states.
type Child<'a> = (String, Option<&'a Value>, Option<&'a Value>);

/// Pairs items by name, so that an insertion does not show as a change of all later items. Returns
/// `None` if they have no names or were reordered, which only their positions can show.
fn paired<'a>(before: &'a [Value], after: &'a [Value], by: &str) -> Option<Vec<Child<'a>>> {
    let (old_names, new_names) = (names(before, by)?, names(after, by)?);
    let old: HashMap<_, _> = old_names.iter().copied().zip(before).collect();
    let new: HashMap<_, _> = new_names.iter().copied().zip(after).collect();
    let kept = old_names.iter().filter(|it| new.contains_key(*it));
    if !kept.eq(new_names.iter().filter(|it| old.contains_key(*it))) {
        return None;
    }
    let all = old_names.iter().chain(new_names.iter().filter(|it| !old.contains_key(*it)));
    let child = |it| (format!("[{by}={it}]"), old.get(it).copied(), new.get(it).copied());
    Some(all.map(child).collect())
}

/// Returns the parts of two maps or two lists. A map that only one side has counts as empty on the
/// other, so that each of its fields gets a path.
fn children<'a>(before: Option<&'a Value>, after: Option<&'a Value>) -> Vec<Child<'a>> {
    match (before, after) {
        (Some(Value::Object(_)) | None, Some(Value::Object(_)) | None) => {
            let maps = [before, after].into_iter().flatten().filter_map(Value::as_object);
            let child = |name: &String| {
                let is_word =
                    name.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it));
                let step = if is_word { format!(".{name}") } else { format!("[\"{name}\"]") };
                (step, before.and_then(|it| it.get(name)), after.and_then(|it| it.get(name)))
            };
            BTreeSet::from_iter(maps.flat_map(|it| it.keys())).into_iter().map(child).collect()
        }
        (Some(Value::Array(before)), Some(Value::Array(after))) => {
            ITEM_NAMES.iter().find_map(|by| paired(before, after, by)).unwrap_or_else(|| {
                let child = |at| (format!("[{at}]"), before.get(at), after.get(at));
                (0..before.len().max(after.len())).map(child).collect()
            })
        }
        _ => Vec::new(),
    }
}

fn compare<'a>(
    path: &mut String,
    before: Option<&'a Value>,
    after: Option<&'a Value>,
    changes: &mut Vec<FieldChange<'a>>,
) {
    /// A deeper field is shown whole. Each change has a copy of its path, so without a limit, many
    /// fields below a long name would take memory with the square of the object's size.
    const PATH_MAX: usize = 512;
    if before == after {
        return;
    }
    // An item that was added or removed reads better on one line than as all its fields.
    let is_whole_item =
        (before.is_none() || after.is_none()) && path.ends_with(']') && !path.ends_with("\"]");
    let is_whole = is_whole_item || path.len() > PATH_MAX || BOOKKEEPING.contains(&path.as_str());
    let children = if is_whole { Vec::new() } else { children(before, after) };
    if children.is_empty() {
        changes.push(FieldChange { path: path.clone(), before, after });
    }
    let length = path.len();
    for (step, before, after) in children {
        path.push_str(if length == 0 { step.trim_start_matches('.') } else { &step });
        compare(path, before, after, changes);
        path.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn paths(before: Value, after: Value) -> Vec<String> {
        changed_fields(&before, &after).into_iter().map(|it| it.path).collect()
    }

    #[test]
    fn the_spec_comes_first_and_the_bookkeeping_last() {
        let object = |n: u32| {
            let metadata = json!({"managedFields": [{"a": n}], "labels": {"a.io/b": n, "c": 0}});
            json!({"metadata": metadata, "spec": {"replicas": n}, "status": {"ready": n}})
        };
        assert_eq!(
            paths(object(1), object(2)),
            ["spec.replicas", "status.ready", r#"metadata.labels["a.io/b"]"#, BOOKKEEPING[0]]
        );
        assert_eq!(paths(object(1), object(1)), [""; 0]);
        assert_eq!(paths(json!({}), json!({"a": {"b": 1, "c": {}}})), ["a.b", "a.c"]);
    }

    #[test]
    fn items_are_paired_by_name_unless_that_would_hide_a_change() {
        let env = |items: &[(&str, u32)]| {
            let items = items.iter().map(|(name, value)| json!({"name": name, "value": value}));
            json!({"env": Value::from_iter(items)})
        };
        let old = || env(&[("a", 1), ("b", 1)]);
        assert_eq!(
            paths(old(), env(&[("new", 1), ("a", 1), ("b", 2)])),
            ["env[name=b].value", "env[name=new]"]
        );
        assert_eq!(paths(old(), env(&[("b", 1), ("a", 1)])), ["env[0].name", "env[1].name"]);
        assert_eq!(paths(old(), env(&[("a", 1), ("b", 1), ("a", 2)])), ["env[2]"]);
    }
}
