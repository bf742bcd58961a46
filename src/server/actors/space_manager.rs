//! The space manager: the only actor that raises and disarms NOSPACE, and the one that writers ask
//! for disk space. `core/space/space_account/` makes its decisions.
//!
//! - in: `SpaceEvent`, from the disk monitor and from all writers (`state/shared/reservations.rs`)
//! - out: `Requests` to raft; `DropFiles` to the disk monitor
//!
//! It calls neither a disk nor the engine, so it works while they hang.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::command::Command;
use quorate_core::space::disk_space::Usage;
use quorate_core::space::quota::{Limit, Sizes};
use quorate_core::space::space_account::{
    FilesToRemove, Progress, Settings, SpaceAccount, SpaceDecision, SpaceInputs, Writer,
};
use quorate_core::types::{Index, MemberId};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_storage::volumes::Volume;
use quorate_telemetry::metrics::{Metrics, RequestKind};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actors::answer;
use crate::actors::disk_monitor::DropFiles;
use crate::actors::raft::{RaftActor, Requests};
use crate::state::shared::{ReservationHandle, Shared, SpaceEvent, SpaceReservation};

/// How often the manager looks for an alarm to disarm.
const DISARM_INTERVAL: Duration = Duration::from_secs(1);

pub struct Options {
    pub settings: Settings,
    /// The last raft log index at startup. Alarms raised at or before this index predate the
    /// restart.
    pub log_end: Index,
    pub request_timeout: Duration,
}

/// Owns the account of the disk space.
pub struct SpaceManager {
    shared: Arc<Shared>,
    raft: Addr<RaftActor>,
    disks: Recipient<DropFiles>,
    options: Options,
    metrics: &'static Metrics,
    account: SpaceAccount,
    reservations: BTreeMap<u64, ReservationHandle>,
    usage: Option<Usage>,
    /// The callers that wait for the alarm. `None` unless it is being proposed.
    raising: Option<Vec<oneshot::Sender<()>>>,
    is_disarming: bool,
    is_dropping: bool,
    was_waiting: bool,
}

impl SpaceManager {
    pub fn new(
        shared: Arc<Shared>,
        raft: Addr<RaftActor>,
        disks: Recipient<DropFiles>,
        options: Options,
    ) -> Self {
        SpaceManager {
            account: SpaceAccount::new(options.settings),
            shared,
            raft,
            disks,
            options,
            metrics: Metrics::global(),
            reservations: BTreeMap::new(),
            usage: None,
            raising: None,
            is_disarming: false,
            is_dropping: false,
            was_waiting: false,
        }
    }

    /// Ends the reservations that their writers have dropped, and calls `decide` with the current
    /// inputs.
    fn decide<T>(&mut self, decide: impl FnOnce(&mut SpaceAccount, SpaceInputs<'_>) -> T) -> T {
        let (shared, now) = (&self.shared, self.shared.now());
        for (reservation, _) in self.reservations.extract_if(.., |_, handle| handle.has_ended()) {
            self.account.end(reservation, now);
        }
        // Only these parts are kept, because the last holder of a state closes its engine.
        let (members, alarms) = {
            let state = shared.published.load();
            (state.members.clone(), state.alarms.clone())
        };
        let inputs = SpaceInputs {
            now,
            members: &members,
            alarms: &alarms,
            sizes: shared.sizes(),
            is_waiting: shared.disk.is_waiting(now),
            peer: &|id| shared.disk_of(id),
        };
        decide(&mut self.account, inputs)
    }

    fn judge(&mut self, ctx: &mut Context<Self>) {
        if self.shared.exit.failed() {
            return;
        }
        let decision = self.decide(|account, inputs| account.judge(inputs));
        let is_tight = self.usage.is_some_and(|it| it.data.free < self.shared.disk.stream_floor());
        if !decision.is_short && !is_tight {
            self.shared.disk.forget_ended_stream();
        }
        self.set_gauges(&decision);
        self.log_changes(decision.is_short);
        self.shared.disk.publish(&decision);
        for handle in
            decision.revoked.iter().filter_map(|reservation| self.reservations.get(reservation))
        {
            handle.revoke();
        }
        if decision.to_remove != FilesToRemove::default() {
            self.drop_files(Volume::Data, decision.to_remove, ctx);
        }
        if decision.raises {
            self.raise(Limit::Disk, None, ctx);
        }
    }

    fn set_gauges(&self, decision: &SpaceDecision) {
        let SpaceDecision { is_short, room, missing, copy_room, snapshot_room, .. } = *decision;
        let (metrics, known) =
            (self.metrics, |bytes: Option<u64>| bytes.map_or(-1.0, |it| it as f64));
        metrics.disk_short.set(f64::from(u8::from(is_short)));
        metrics.disk_room_bytes.set(known(room));
        metrics.disk_missing_bytes.set(missing as f64);
        metrics.disk_snapshot_room_bytes.set(known(snapshot_room));
        let rewrite = self.shared.rewrite_bytes();
        metrics.disk_copy_room_bytes.set(known(copy_room.map(|it| it.saturating_sub(rewrite))));
        let defrag = self.usage.unwrap_or_default().defrag;
        metrics.disk_returnable_bytes.set(known(defrag.returns(copy_room)));
        let ends_streams = self.shared.disk.has_ended_stream();
        metrics.disk_ends_snapshots.set(f64::from(u8::from(ends_streams)));
    }

    fn log_changes(&mut self, is_short: bool) {
        let reserve = self.options.settings.reserve;
        let Usage { data, wal, .. } = self.usage.unwrap_or_default();
        let (data_free, wal_free) = (data.free, wal.unwrap_or(data).free);
        match (self.shared.disk.notice().is_short, is_short) {
            (false, true) => tracing::warn!(
                "data-free-bytes" = data_free,
                "wal-free-bytes" = wal_free,
                "free-inodes" = wal.and_then(|it| it.inodes).into_iter().chain(data.inodes).min(),
                "disk-reserve-bytes" = reserve.0,
                advice = Limit::Disk.advice(),
                "this member is short of disk space; writes are refused once too few members have \
                 room"
            ),
            (true, false) => tracing::info!("this member has disk space again"),
            _ => {}
        }
        let is_waiting = self.shared.disk.is_waiting(self.shared.now());
        self.metrics.disk_waiting.set(f64::from(u8::from(is_waiting)));
        match (std::mem::replace(&mut self.was_waiting, is_waiting), is_waiting) {
            (false, true) => tracing::error!(
                "data-free-bytes" = data_free,
                "wal-free-bytes" = wal_free,
                advice =
                    "remove other files from the disk, or enlarge it: see docs/operations/space.md",
                "the disk is full, and this member waits for space"
            ),
            (true, false) => tracing::info!("this member no longer waits for disk space"),
            _ => {}
        }
    }

    /// Has the disk monitor remove files, unless it is still at that.
    fn drop_files(&mut self, volume: Volume, to_remove: FilesToRemove, ctx: &mut Context<Self>) {
        if !std::mem::replace(&mut self.is_dropping, true) {
            let dropped = self.disks.send(DropFiles(volume, to_remove)).into_actor(self);
            ctx.spawn(dropped.map(|_, this, _| this.is_dropping = false));
        }
    }

    fn reserve(
        &mut self,
        writer: Writer,
        bytes: u64,
        reply: oneshot::Sender<Result<SpaceReservation, u64>>,
        ctx: &mut Context<Self>,
    ) {
        let grant = match self.decide(|account, inputs| account.reserve(writer, bytes, inputs)) {
            Ok(grant) => grant,
            Err(room) => return answer(reply, Err(room)),
        };
        let reservation = SpaceReservation::default();
        self.reservations.insert(grant.reservation, reservation.handle());
        if grant.to_remove == FilesToRemove::default() {
            return answer(reply, Ok(reservation));
        }
        let dropped = self.disks.send(DropFiles(Volume::Data, grant.to_remove)).into_actor(self);
        ctx.spawn(dropped.map(move |_, _, _| answer(reply, Ok(reservation))));
    }

    fn raise(
        &mut self,
        exceeded: Limit,
        reply: Option<oneshot::Sender<()>>,
        ctx: &mut Context<Self>,
    ) {
        // Many writes may exceed the quota before the alarm is applied.
        if self.account.raising() {
            let Sizes { live, physical } = self.shared.sizes();
            tracing::warn!(
                %exceeded,
                "live-bytes" = live,
                "physical-bytes" = physical,
                advice = exceeded.advice(),
                "space quota is exceeded, raising alarm"
            );
        }
        if self.raising.is_none() {
            self.propose(AlarmAction::Activate, self.shared.member_id, ctx);
        }
        self.raising.get_or_insert_default().extend(reply);
    }

    fn disarm(&mut self, ctx: &mut Context<Self>) {
        self.judge(ctx);
        let (shared, sizes) = (self.shared.clone(), self.shared.sizes());
        if self.options.settings.quota.disarmed(sizes.live).is_none() {
            shared.set_disarmed(None);
        }
        let progress = Progress {
            committed: Index(shared.raft.committed.load(Ordering::Acquire)),
            measured: shared.measured(),
            is_replaying: shared.published.load().applied <= self.options.log_end,
            is_leading: shared.is_leading(),
        };
        let due = self.decide(|account, inputs| account.alarm_to_disarm(inputs, progress));
        let Some(member) = due.filter(|_| !self.is_disarming) else { return };
        if member == shared.member_id {
            tracing::info!(
                "live-bytes" = sizes.live,
                "physical-bytes" = sizes.physical,
                "space is back, disarming alarm"
            );
        } else if shared.published.load().members.get(member).is_some() {
            tracing::info!("member-id" = %member, "disarming NOSPACE alarm of an absent member");
        } else {
            tracing::info!("member-id" = %member, "disarming NOSPACE alarm of a former member");
        }
        self.is_disarming = true;
        self.propose(AlarmAction::Deactivate, member, ctx);
    }

    /// Proposes a change of an alarm. If that fails, a later write or check repeats it.
    fn propose(&mut self, action: AlarmAction, member: MemberId, ctx: &mut Context<Self>) {
        let alarm = pb::AlarmType::Nospace as i32;
        let request = pb::AlarmRequest { action: action as i32, member_id: member.0, alarm };
        let (request, done) = Requests::own(self.shared.next_id(), Command::Alarm(request));
        self.raft.do_send(request);
        // An entry that is lost in a leader change never gets a reply.
        let done = tokio::time::timeout(self.options.request_timeout, done);
        let asked = Instant::now();
        ctx.spawn(done.into_actor(self).map(move |done, this, _| {
            let is_applied = matches!(done, Ok(Ok(Ok(_))));
            this.metrics.request_seconds(RequestKind::Alarm, is_applied).record(asked.elapsed());
            let failure = if action == AlarmAction::Activate {
                this.raising.take().into_iter().flatten().for_each(|reply| answer(reply, ()));
                "failed to raise alarm"
            } else {
                this.is_disarming = false;
                "failed to disarm alarm"
            };
            if !is_applied {
                tracing::warn!("{failure}");
            }
        }));
    }
}

impl Actor for SpaceManager {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(DISARM_INTERVAL, Self::disarm);
    }
}

impl Handler<SpaceEvent> for SpaceManager {
    type Result = ();

    fn handle(&mut self, event: SpaceEvent, ctx: &mut Self::Context) {
        match event {
            SpaceEvent::Measured(usage) => {
                self.usage = usage;
                self.account.measured(usage);
                self.judge(ctx);
            }
            SpaceEvent::QuotaExceeded(limit, reply) => self.raise(limit, Some(reply), ctx),
            SpaceEvent::Reserve { writer, bytes, reply } => self.reserve(writer, bytes, reply, ctx),
            SpaceEvent::Spent(index, bytes) => self.account.spent(index, bytes),
            SpaceEvent::NeedsRoom(volume) => {
                // The reserve file goes last: the writer asks again if it still lacks room.
                let has_index = self.usage.is_some_and(|usage| usage.index_file > 0);
                let index_file = has_index && volume == Volume::Data;
                self.drop_files(
                    volume,
                    FilesToRemove { index_file, reserve_file: !index_file },
                    ctx,
                );
                self.judge(ctx);
            }
            SpaceEvent::Serving(alarms) => self.account.serving(self.shared.member_id, &alarms),
        }
    }
}
