//! The home of new settings.

/// Settings that the released structs have no field for. Other programs cannot construct this
/// struct, so it can grow without breaking them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Extra {
    /// Whether a member with an empty directory copies the data of a peer.
    pub auto_repair_empty: bool,
    /// Whether a repair goes ahead although a volume of the member seems not to be mounted.
    pub auto_repair_unmounted: bool,
}

impl Default for Extra {
    fn default() -> Self {
        Extra { auto_repair_empty: true, auto_repair_unmounted: false }
    }
}
