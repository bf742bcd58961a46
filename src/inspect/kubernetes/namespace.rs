//! Finds the namespaces that a plan brings back without their objects.

use std::collections::HashSet;

use super::{is_opaque, type_meta};
use crate::Change;

/// Splits a key into its directory and its last part.
fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    memchr::memrchr(b'/', key).map(|at| (&key[..at], &key[at + 1..]))
}

/// Whether the value is a Namespace. One that cannot be read is known by its key alone.
pub fn is_namespace(key: &[u8], value: &[u8]) -> bool {
    split(key).is_some_and(|(directory, _)| directory.ends_with(b"/namespaces"))
        && (is_opaque(value) || type_meta(value).is_some_and(|it| it.kind == "Namespace"))
}

/// The namespaces in which a plan writes objects. The key of such an object ends in
/// `RESOURCE/NAMESPACE/NAME`.
pub(crate) struct Filled<'a>(HashSet<&'a [u8]>);

impl<'a> Filled<'a> {
    pub fn by(changes: &'a [Change]) -> Self {
        let created = changes.iter().filter(|it| it.before.is_none());
        Filled(created.filter_map(|it| Some(split(split(&it.key)?.0)?.1)).collect())
    }

    /// Takes the key of a Namespace.
    pub fn contains(&self, key: &[u8]) -> bool {
        split(key).is_some_and(|(_, name)| self.0.contains(name))
    }
}
