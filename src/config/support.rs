//! Lets other programs check whether this release supports an etcd setting. This release supports
//! every setting.

/// Whether this release refuses every value of this flag but the default.
pub fn refuses(_flag: &str) -> bool {
    false
}
