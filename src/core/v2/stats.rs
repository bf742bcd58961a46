//! Counts this member's operations on its tree. The counts differ between members, and are included
//! in their snapshots.

use serde::{Deserialize, Serialize};

/// The counters of `/v2/stats/store`, in the order of that response.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct Stats {
    pub gets_success: u64,
    pub gets_fail: u64,
    pub sets_success: u64,
    pub sets_fail: u64,
    pub delete_success: u64,
    pub delete_fail: u64,
    pub update_success: u64,
    pub update_fail: u64,
    pub create_success: u64,
    pub create_fail: u64,
    pub compare_and_swap_success: u64,
    pub compare_and_swap_fail: u64,
    pub compare_and_delete_success: u64,
    pub compare_and_delete_fail: u64,
    pub expire_count: u64,
    /// The number of waiting watchers when the statistics were last read.
    pub watchers: u64,
}

impl Stats {
    /// The body of `/v2/stats/store`, which is also the form in a snapshot.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers have a JSON form")
    }
}

/// Counts an operation as succeeded or failed.
pub(super) fn count(is_done: bool, done: &mut u64, failed: &mut u64) {
    *if is_done { done } else { failed } += 1;
}
