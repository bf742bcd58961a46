use super::*;
use crate::cluster::membership::MemberRecord;
use crate::space::copy_size::Defrag;
use crate::space::disk_space::{FreePages, Notice, Space};
use crate::types::ClusterId;

const MIB: u64 = 1 << 20;

/// Member 1 of a cluster, with a store of 500 MiB on a disk of 1000.
struct Member {
    account: SpaceAccount,
    world: World,
}

struct World {
    now: Uptime,
    members: Membership,
    alarms: Alarms,
    is_waiting: bool,
    /// The size of the engine's files, in MiB.
    size: u64,
    peers: BTreeMap<u64, Peer>,
}

impl World {
    fn with_inputs<T>(&self, decide: impl FnOnce(SpaceInputs<'_>) -> T) -> T {
        let World { now, ref members, ref alarms, is_waiting, .. } = *self;
        let peer = &|id: MemberId| self.peers.get(&id.0).copied().unwrap_or_default();
        let sizes = Sizes { live: 500 * MIB, physical: self.size * MIB };
        decide(SpaceInputs { now, members, alarms, sizes, is_waiting, peer })
    }
}

fn usage(free: u64) -> Usage {
    let data = Space { free: free * MIB, size: 1000 * MIB, ..Space::default() };
    Usage { data, reserve_file: 32 * MIB, ..Usage::default() }
}

fn with_pages(usage: Usage, mib: u64) -> Usage {
    let defrag = Defrag { free_bytes: mib * MIB, ..Defrag::default() };
    Usage { pages: FreePages { bytes: mib * MIB, value_file: None }, defrag, ..usage }
}

impl Member {
    fn of(voters: u64) -> Self {
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        members.restore((1..=voters).map(|id| MemberRecord { id, ..Default::default() }), []);
        let silent = Peer { notice: None, connected_since: Some(Uptime(0)) };
        let peers = (2..=voters).map(|id| (id, silent)).collect();
        let world = World {
            now: Uptime(60_000),
            members,
            alarms: Alarms::default(),
            is_waiting: false,
            size: 500,
            peers,
        };
        let reserve = Reserve(64 * MIB);
        let settings =
            Settings { reserve, quota: Quota::OFF, auto_disarm: true, has_engine_files: true };
        let mut account = SpaceAccount::new(settings);
        world.with_inputs(|inputs| account.serving(inputs.members.local, inputs.alarms));
        Member { account, world }
    }

    fn measure(&mut self, usage: Usage) -> SpaceDecision {
        self.account.measured(Some(usage));
        self.world.with_inputs(|inputs| self.account.judge(inputs))
    }

    /// A refusal has the room in MiB.
    fn reserve(&mut self, writer: Writer, mib: u64) -> Result<Grant, u64> {
        let reserved =
            self.world.with_inputs(|inputs| self.account.reserve(writer, mib * MIB, inputs));
        reserved.map_err(|room| room / MIB)
    }

    fn hear(&mut self, id: u64, notice: Notice) {
        self.world.peers.get_mut(&id).unwrap().notice = Some((notice, self.world.now));
    }

    fn disarms(&mut self, is_leading: bool) -> Option<u64> {
        let (committed, measured) = (Index(9), Index(9));
        let progress = Progress { committed, measured, is_replaying: false, is_leading };
        self.world.with_inputs(|inputs| {
            self.account.judge(inputs);
            self.account.alarm_to_disarm(inputs, progress);
            self.account.alarm_to_disarm(inputs, progress).map(|id| id.0)
        })
    }
}

fn room(mib: u64, index: u64) -> Notice {
    let room = DeleteRoom { bytes: mib * MIB, index, has_reserve: true };
    Notice { delete_room: Some(room), ..Notice::default() }
}

#[test]
fn deletes_share_the_room_until_a_measurement_includes_them() {
    let mut member = Member::of(1);
    member.measure(usage(64));
    let first = member.reserve(Writer::Tombstones, 40).unwrap();
    assert_eq!(member.reserve(Writer::Tombstones, 40), Err(24));
    member.account.spent(Index(7), 40 * MIB);
    member.account.end(first.reservation, member.world.now);
    assert_eq!(member.reserve(Writer::Tombstones, 40), Err(24));
    member.measure(Usage { index: Index(7), ..usage(44) });
    assert_eq!(member.reserve(Writer::Tombstones, 45), Err(44));
}

#[test]
fn a_delete_is_refused_only_if_no_quorum_has_room_for_it() {
    let mut member = Member::of(3);
    assert_eq!(member.measure(usage(10)).quorum_delete_room, None);
    member.hear(2, room(50, 0));
    assert_eq!(member.reserve(Writer::Tombstones, 51), Err(50));
    member.hear(3, room(30, 0));
    assert_eq!(member.reserve(Writer::Tombstones, 51), Err(30));
    // Member 3 has measured before it applied this delete, and member 2 afterwards.
    member.account.spent(Index(7), 25 * MIB);
    member.hear(2, room(20, 7));
    assert_eq!(member.reserve(Writer::Tombstones, 51), Err(5));
    member.world.now = member.world.now.plus_ms(6000);
    assert!(
        member.reserve(Writer::Tombstones, 900).is_ok(),
        "the peers have withdrawn their limits"
    );
}

#[test]
fn a_member_that_is_down_does_not_keep_the_last_quorum_writing_to_the_end() {
    let mut member = Member::of(3);
    assert!(!member.measure(usage(20)).raises);
    member.world.peers.remove(&3);
    assert_eq!(member.measure(usage(50)).verdict, Verdict::Unknown, "it may be back soon");
    assert!(member.measure(usage(30)).raises);
    assert_eq!(member.reserve(Writer::Tombstones, 31), Err(30));
    member.world.peers.remove(&2);
    let alone = member.measure(usage(30));
    assert_eq!((alone.verdict, alone.quorum_delete_room), (Verdict::Unknown, None));
}

#[test]
fn a_defragmentation_is_refused_at_once_or_raises_no_alarm() {
    let mut member = Member::of(1);
    member.measure(usage(99));
    assert_eq!(member.reserve(Writer::Defragmentation, 94), Err(67));
    let grant = member.reserve(Writer::Defragmentation, 60).unwrap();
    assert_eq!(member.reserve(Writer::Snapshot, 1), Err(0));
    let copied = member.measure(usage(39));
    assert!(!copied.is_short && copied.revoked.is_empty());
    let squeezed = member.measure(usage(15));
    assert_eq!(squeezed.revoked, [grant.reservation]);
    member.account.end(grant.reservation, member.world.now);
    assert!(!member.measure(usage(15)).is_short, "the copy is being freed");
    member.world.now = member.world.now.plus_ms(FREEING_MS);
    assert!(member.measure(usage(15)).raises);
}

#[test]
fn a_received_snapshot_gets_the_reserve_file_and_raises_no_alarm() {
    let mut member = Member::of(1);
    assert_eq!(member.measure(usage(300)).snapshot_room, Some(316 * MIB));
    assert_eq!(member.reserve(Writer::ReceivedSnapshot, 317), Err(316));
    let grant = member.reserve(Writer::ReceivedSnapshot, 316).unwrap();
    assert!(!member.measure(usage(100)).to_remove.reserve_file);
    assert!(member.measure(usage(60)).to_remove.reserve_file);
    let last = member.measure(Usage { reserve_file: 0, ..usage(16) });
    assert!(!last.is_short && last.revoked.is_empty());
    assert_eq!(member.measure(Usage { reserve_file: 0, ..usage(7) }).revoked, [grant.reservation]);
}

#[test]
fn no_copy_takes_the_last_inodes() {
    let mut member = Member::of(1);
    let data = Space { inodes: Some(3), ..usage(500).data };
    assert_eq!(member.measure(Usage { data, ..usage(500) }).copy_room, Some(0));
    assert_eq!(member.reserve(Writer::Defragmentation, 1), Err(0));
}

#[test]
fn the_reserve_file_makes_room_for_the_defragmentation_of_a_short_member() {
    let mut member = Member::of(1);
    assert_eq!(member.measure(usage(60)).copy_room, Some(60 * MIB));
    assert!(member.reserve(Writer::Defragmentation, 50).unwrap().to_remove.reserve_file);
    assert!(member.measure(Usage { reserve_file: 0, ..usage(92) }).is_short);
    assert!(!member.measure(Usage { reserve_file: 0, ..usage(113) }).is_short, "room was made");
}

#[test]
fn what_can_be_made_again_gives_way_before_writes_do() {
    let mut member = Member::of(1);
    assert_eq!(
        member.measure(Usage { index_file: MIB, ..usage(400) }).to_remove,
        FilesToRemove::default()
    );
    assert_eq!(member.reserve(Writer::SavedIndex, 81), Err(80));
    let snapshot = member.reserve(Writer::Snapshot, 200).unwrap();
    member.world.is_waiting = true;
    assert_eq!(member.measure(usage(400)).revoked, [snapshot.reservation]);

    let mut member = Member::of(1);
    let low = member.measure(Usage { index_file: 40 * MIB, ..usage(30) });
    assert!(low.to_remove.index_file && !low.to_remove.reserve_file && !low.is_short);
    let emptied = member.measure(with_pages(usage(5), 183));
    assert!(emptied.to_remove.reserve_file && !emptied.is_short);
    let data = Space { is_copy_on_write: true, ..usage(31).data };
    let copying = member.measure(Usage { data, ..usage(31) });
    assert!(copying.to_remove.reserve_file && copying.is_short);
    let filled = member.measure(usage(60));
    assert!(!filled.to_remove.reserve_file && filled.raises);
}

#[test]
fn pages_that_can_be_returned_or_need_new_blocks_are_no_room() {
    let full = with_pages(usage(60), 200);
    let defrag = Defrag { in_steps: Some(200 * MIB), ..full.defrag };
    let pages = FreePages::default();
    let missing = |usage| Member::of(1).measure(usage).missing / MIB;
    assert_eq!([full, Usage { defrag, ..full }, Usage { pages, ..full }].map(missing), [0, 20, 20]);
}

#[test]
fn pages_stop_counting_when_the_files_grow_into_the_reserve() {
    let mut member = Member::of(1);
    let mut is_short = |size, free, pages| {
        member.world.size = size;
        member.measure(with_pages(usage(free), pages)).is_short
    };
    assert!(!is_short(400, 164, 200) && !is_short(500, 64, 200) && !is_short(504, 60, 200));
    assert!(is_short(505, 59, 200));
    // Tombstones grow the files too, and the compaction then frees other pages.
    assert!(is_short(520, 44, 200) && is_short(520, 44, 236) && !is_short(520, 44, 237));
    assert!(!is_short(520, 44, 230) && is_short(525, 39, 230));
    assert!(!is_short(480, 84, 230) && !is_short(480, 50, 230), "all count again after a recovery");
}

#[test]
fn a_member_disarms_its_own_alarm_when_writes_fit_again() {
    let mut member = Member::of(1);
    assert!(member.measure(usage(60)).raises);
    member.account.raising();
    member.world.alarms.activate(MemberId(1), Nospace as i32);
    assert_eq!(member.disarms(true), None);
    member.measure(with_pages(usage(28), 183));
    assert_eq!(member.disarms(true), Some(1));
    member.account.settings.auto_disarm = false;
    assert_eq!(member.disarms(true), None);
}

#[test]
fn every_member_disarms_the_disk_alarm_of_a_member_that_is_down() {
    let short = Notice { is_short: true, may_disarm: true, ..Notice::default() };
    let disarms = |notice, is_down: bool, free, is_leading| {
        let mut member = Member::of(3);
        member.measure(usage(free));
        member.world.alarms.activate(MemberId(2), Nospace as i32);
        member.hear(2, notice);
        member.world.peers.get_mut(&2).unwrap().connected_since.take_if(|_| is_down);
        member.disarms(is_leading)
    };
    assert_eq!(disarms(short, true, 500, true), Some(2));
    assert_eq!(disarms(Notice { is_stalled: true, ..short }, false, 500, true), Some(2));
    assert_eq!(disarms(short, false, 500, true), None, "it can disarm its alarm itself");
    assert_eq!(disarms(short, true, 500, false), Some(2), "the leader may be etcd");
    assert_eq!(disarms(short, true, 60, true), None, "no quorum has room");
    assert_eq!(disarms(Notice { may_disarm: false, ..short }, true, 500, true), None);
    assert_eq!(disarms(Notice::default(), true, 500, true), None, "its alarm has another cause");
}
