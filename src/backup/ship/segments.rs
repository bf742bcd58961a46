//! Ships the next entries as a segment.

use std::time::Duration;

use prost::Message;
use quorate_core::backup::Head;
use quorate_core::backup::check::Reading;
use quorate_core::backup::digest::StateDigests;
use quorate_core::backup::layout::{LogName, Name};
use quorate_core::backup::succession::End;
use tokio::time::Instant;

use super::{Shipper, StateAt};
use crate::catalog::{Tail, if_sound};
use crate::error::BackupError;
use crate::frame::{Content, Segment};
use crate::payload::{Entries, Entry};
use crate::store::StoreError;

/// Digests take about 0.1 us per item, so this pause limits them to a thousandth of a CPU.
const DIGEST_PAUSE_PER_ITEM_US: u64 = 100;

/// The result of an attempt to ship a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shipped {
    All,
    /// More entries are waiting, or the head has to be read again.
    Part,
    /// Another member wrote the segment first.
    ByAnother,
}

impl Shipper {
    /// Appends a segment to the attached history, if any entries are due.
    pub(super) async fn ship_segment(&self) -> Result<Shipped, BackupError> {
        self.prepare_upload().await?;
        let attached = self.attached().expect("the caller has attached");
        let (id, before) = (&attached.id, attached.head());
        let (state, limit) = (self.source.state(), self.options.thresholds.object_bytes);
        let entries = {
            let backlog = self.tap.backlog();
            if !backlog.is_due() && self.wanted_index.get() <= before.entry.index {
                return Ok(Shipped::All);
            }
            backlog.between(before.entry.index, state.index, limit).unwrap_or_default()
        };
        let Some(last) = entries.last() else {
            // The entries are not published yet, or the backlog's size limit has just evicted them.
            tokio::time::sleep(Duration::from_millis(1)).await;
            return Ok(Shipped::Part);
        };
        let cost: usize = entries.iter().map(|applied| applied.cost()).sum();
        let log_bytes = before.log_bytes.saturating_add(cost as u64);
        let is_all = last.entry.index == state.index;
        let (revision, time, keys) = (last.revision, last.time, is_all.then_some(state.keys));
        let head = Head { entry: last.id(), revision, time, log_bytes, keys };
        let payload = Entries {
            entries: entries.iter().map(Entry::of).collect(),
            digests: if is_all { self.digests(state) } else { StateDigests::new() },
            learners_max: self.options.learners_max,
        };
        let segment = Segment { member: self.options.member, after: before.entry, head };
        let object = self.encoder(id).frame(Content::Segment(segment), &payload.encode_to_vec());
        drop((entries, payload));

        // If the response is lost, the retry finds the name taken and reads the stored segment.
        let (name, asked) = (LogName::segment(before.entry.index + 1), Instant::now());
        let bytes = object.len() as u64;
        let newest = async || {
            let listed = self.history(id).segments_after(before.entry.index).await;
            listed.map(|mut listed| listed.pop().map(|(name, _)| name))
        };
        if !self.create(&*self.store, id, Name::Log(name), object).await? {
            self.update(|attached| attached.confirmed = None);
            let winner = if_sound(self.history(id).last_segment(name).await)?;
            if winner.is_none() && newest().await?.is_none() {
                return Err(StoreError::refused_in_vain(&Name::Log(name).of(id)).into());
            }
            return Ok(match winner {
                Some(it) if it.member != self.options.member && !it.is_seal() => Shipped::ByAnother,
                _ => Shipped::Part,
            });
        }
        // If this member was stalled, others may have shipped and merged this segment, which frees
        // its name again.
        let is_recent = attached.confirmed.is_some_and(|at| at.elapsed() < self.merge_interval());
        if !is_recent {
            self.update(|attached| attached.confirmed = None);
            if newest().await? != Some(name) {
                return Ok(Shipped::Part);
            }
        }
        let tail = Tail { end: End { head, is_sealed: false }, object: Some((name, bytes)) };
        self.update(|attached| (attached.tail, attached.confirmed) = (tail, Some(asked)));
        let entries = Some((before.entry, head.entry));
        let reading = Reading { bytes, time: self.source.now(), entries };
        self.written.borrow_mut().insert(Name::Log(name).to_string(), reading);
        Ok(if is_all { Shipped::All } else { Shipped::Part })
    }

    fn digests(&self, state: StateAt) -> StateDigests {
        let pause = Duration::from_micros(state.items.saturating_mul(DIGEST_PAUSE_PER_ITEM_US));
        if self.digested.get().is_some_and(|at| at.elapsed() < pause) {
            return StateDigests::new();
        }
        self.digested.set(Some(Instant::now()));
        (state.digests)()
    }
}
