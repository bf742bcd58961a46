//! A common interface to single-member (v1) and multi-member (v2) conf changes.

use std::borrow::Cow;

use crate::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2};

/// Either kind of conf change.
pub trait ConfChangeI {
    /// Converts the change to the multi-member form.
    fn into_v2(self) -> ConfChangeV2;

    /// Like [`ConfChangeI::into_v2`], but borrows the change.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// Returns the single-member form, or `None` if the change is a `ConfChangeV2`.
    fn as_v1(&self) -> Option<&ConfChange>;
}

impl ConfChangeI for ConfChange {
    fn into_v2(self) -> ConfChangeV2 {
        ConfChangeV2 {
            changes: vec![new_conf_change_single(self.node_id, self.change_type())],
            context: self.context,
            ..Default::default()
        }
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Owned(self.clone().into_v2())
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        Some(self)
    }
}

impl ConfChangeI for ConfChangeV2 {
    fn into_v2(self) -> ConfChangeV2 {
        self
    }

    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Borrowed(self)
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        None
    }
}

/// Returns a change of type `kind` for member `id`.
pub fn new_conf_change_single(id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { node_id: id, change_type: kind.into() }
}
