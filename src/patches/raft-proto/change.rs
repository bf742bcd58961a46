//! A common view of conf changes for a single member and for several members.

use std::borrow::Cow;

use crate::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2};

/// Either kind of conf change.
pub trait ConfChangeI {
    /// The change in the form for any number of members.
    fn into_v2(self) -> ConfChangeV2;

    /// [`ConfChangeI::into_v2`] without taking the change.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// The change in the form for a single member, if it was made in this form.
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

/// A change of member `id`.
pub fn new_conf_change_single(id: u64, kind: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { node_id: id, change_type: kind.into() }
}
