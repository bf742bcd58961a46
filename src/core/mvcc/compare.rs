//! Evaluates the compares of a transaction.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::mvccpb::KeyValue;

use super::cursor::{Cursor, Keys, Meter};
use super::{ReadError, Snapshot, ValueReader};

/// Whether `compare` holds at the current revision for its key, or for every key of its range.
pub(crate) fn holds(
    now: &Snapshot,
    values: &ValueReader<'_>,
    compare: &pb::Compare,
) -> Result<bool, ReadError> {
    let meter = &mut Meter::unlimited();
    Ok(CompareScan::default().step(now, values, compare, now.revision, meter)? == Some(true))
}

/// The progress of a comparison.
#[derive(Default)]
pub(super) struct CompareScan {
    cursor: Cursor,
    /// Whether the comparison has held for all keys so far. `None` before the first key.
    holds: Option<bool>,
}

impl CompareScan {
    /// Returns whether the comparison holds at main revision `at`, or `None` if the budget in
    /// `meter` ran out first.
    pub fn step(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
        compare: &pb::Compare,
        at: i64,
        meter: &mut Meter,
    ) -> Result<Option<bool>, ReadError> {
        let target = CompareTarget::try_from(compare.target);
        let keys = Keys { store, key: &compare.key, range_end: &compare.range_end, at };
        let is_complete = self.cursor.visit(keys, meter, |_, found, meter| {
            let kv = match target {
                Ok(CompareTarget::Value | CompareTarget::Lease) => {
                    let stored = store.value(values, found.modified)?;
                    meter.add_row(stored.0.len());
                    stored.parse().map_err(|_| ReadError::Damaged(found.modified))?
                }
                _ => KeyValue {
                    create_revision: found.created,
                    mod_revision: found.modified.main,
                    version: found.version,
                    ..Default::default()
                },
            };
            Ok(*self.holds.insert(satisfied(compare, &kv)))
        })?;
        // For a missing key, a value comparison fails, and all other fields compare as 0.
        let without_key =
            || target != Ok(CompareTarget::Value) && satisfied(compare, &KeyValue::default());
        Ok(is_complete.then(|| self.holds.unwrap_or_else(without_key)))
    }
}

fn satisfied(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let number = |mine: i64, pick: fn(&TargetUnion) -> Option<i64>| {
        mine.cmp(&compare.target_union.as_ref().and_then(pick).unwrap_or(0))
    };
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => number(kv.version, |u| match u {
            TargetUnion::Version(n) => Some(*n),
            _ => None,
        }),
        Ok(CompareTarget::Create) => number(kv.create_revision, |u| match u {
            TargetUnion::CreateRevision(n) => Some(*n),
            _ => None,
        }),
        Ok(CompareTarget::Mod) => number(kv.mod_revision, |u| match u {
            TargetUnion::ModRevision(n) => Some(*n),
            _ => None,
        }),
        Ok(CompareTarget::Lease) => number(kv.lease, |u| match u {
            TargetUnion::Lease(n) => Some(*n),
            _ => None,
        }),
        Ok(CompareTarget::Value) => match &compare.target_union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(&Bytes::new()),
        },
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
