//! Keeps the applier's list of older etcds up to date, and ends a doubt by comparing with one.
//!
//! A member in doubt serves no keys. It resumes when an etcd has the same history. Once no etcd is
//! left, it compares with its peers instead, and `Report::standing` decides.

use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use quorate_config::Url;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::Version;
use quorate_core::compare::{Standing, names};
use quorate_core::hash_check::MemberHash;
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::MemberId;
use tokio::time::{Instant, sleep, timeout};

use super::client::Dialer;
use super::{cluster_info, compare, hashkv};
use crate::actors::applier::{Applier, EtcdNews};
use crate::member::Member;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocking;

const POLL: Duration = Duration::from_millis(250);
const IDLE_POLL: Duration = Duration::from_secs(4);
/// A comparison reads the whole store, on etcd too.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// After a comparison that has not ended the doubt, the next waits this many times as long as that
/// one took.
const PAUSE_FACTOR: u32 = 4;
/// The time that etcd 3.4 gets to apply an entry. Its peer port has no call that waits for that.
const LAG_OF_3_4: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the member stops.
pub async fn run(member: Arc<Member>, dialer: Dialer, applier: Addr<Applier>, exit: Exit) {
    // When to warn next of a doubt that has outlasted a comparison.
    let mut lasting: Option<Instant> = None;
    while !member.is_stopping() {
        let peers = member.shared().reachable.releases().clone();
        let now = member.now();
        let mut settled = (*now.etcds).clone();
        settled.settle(&peers, &now.members);
        let is_due = settled != *now.etcds && (member.needs_etcd_compat() || !now.etcds.is_empty());
        drop(now);
        // The read index covers all entries that the peers' earlier processes have proposed.
        if is_due && member.read_index().await.is_ok() {
            applier.send(EtcdNews::Settled(peers)).await.ok();
        }

        let (started, doubt) = (Instant::now(), member.published().etcds.doubt());
        let Some(doubt) = doubt else {
            lasting = None;
            sleep(if member.needs_etcd_compat() { POLL } else { IDLE_POLL }).await;
            continue;
        };
        let is_alone = {
            let now = member.published();
            now.etcds.is_settled() && now.etcds.releases(&now.members).next().is_none()
        };
        let mut serving = Vec::from_iter(etcds(&member).into_iter().map(|(id, ..)| id));
        let is_over = !doubt.of_users
            && agrees_with_an_etcd(&member, &dialer.within(HASH_TIMEOUT)).await
            || is_alone && stands_among_peers(&member, &dialer, &exit, &mut serving).await;
        if is_over {
            applier.send(EtcdNews::Compared(doubt)).await.ok();
            continue;
        }
        let took = started.elapsed();
        if Instant::now() >= *lasting.get_or_insert(started + LAG_OF_3_4 * 5) {
            lasting = Some(Instant::now() + WARNING_INTERVAL);
            warn(doubt.index, doubt.of_users && !is_alone);
            hand_over(&member, &serving).await;
        }
        sleep(POLL.max(took * PAUSE_FACTOR)).await;
    }
}

/// Whether this member may serve, with no older etcd left. If it is outvoted, this begins its
/// repair. The peers that have no doubt are left in `serving`.
async fn stands_among_peers(
    member: &Arc<Member>,
    dialer: &Dialer,
    exit: &Exit,
    serving: &mut Vec<MemberId>,
) -> bool {
    let report;
    (report, *serving) = compare::compare(member, dialer, true).await;
    let members = member.published().members.clone();
    let have_run = members.members().filter(|it| !it.name.is_empty() && it.id != member.id().0);
    let standing = report.standing(&Vec::from_iter(have_run.map(|it| MemberId(it.id))), serving);
    if standing == Standing::IsOutvoted {
        let cause = format!(
            "this member had to guess the rules of an etcd, and now differs from the majority in: {}",
            names(&report.outvoted[&member.id()])
        );
        exit.damaged(Finding::new(DamageKind::Diverged, cause));
    }
    standing == Standing::Serves
}

/// The members that run etcd, with their releases and peer URLs.
fn etcds(member: &Member) -> Vec<(MemberId, Version, Vec<Url>)> {
    let (now, peers) = (member.published(), member.shared().reachable.releases());
    let with_urls = |(id, release): (&MemberId, &Option<Version>)| {
        Some((*id, (*release)?, cluster_info::peer_urls(now.members.get(*id)?)))
    };
    peers.iter().filter_map(with_urls).collect()
}

/// Whether an etcd has the same history as this member, beyond all that is committed by now.
async fn agrees_with_an_etcd(member: &Arc<Member>, dialer: &Dialer) -> bool {
    for (id, release, urls) in etcds(member) {
        if agrees(member, dialer, id, release, &urls).await == Some(true) {
            return true;
        }
    }
    false
}

/// `None` if this attempt could not compare the two.
async fn agrees(
    member: &Arc<Member>,
    dialer: &Dialer,
    id: MemberId,
    release: Version,
    urls: &[Url],
) -> Option<bool> {
    let least = member.published().store.revision();
    // etcd answers this question after a read index.
    if cluster_version::settled(Some(release)) {
        cluster_info::downgrading(dialer, id, urls).await?;
    } else {
        sleep(LAG_OF_3_4).await;
    }
    // The newest revision of etcd shows a write that this member has refused, and its hash any
    // other difference up to there.
    let MemberHash { newest, hash: theirs } =
        hashkv::ask_any(dialer, urls, member.cluster_id(), 0).await?;
    member.read_index().await.ok()?;
    let now = member.now();
    if !(least..=now.store.revision()).contains(&newest) {
        return Some(false);
    }
    // Here no history is left to hash, or etcd's hash depends on the progress of its compaction.
    if newest == now.store.revision()
        && (newest <= now.store.compact_revision() || now.store.live_keys() == 0)
    {
        return Some(true);
    }
    drop(now);
    let hashing = member.clone();
    let (own, _) = blocking(move || hashing.hash_kv(newest)).await.ok()?.ok()?;
    // etcd before 3.6 does not name the revision of its hash, which may be older than its header's.
    let theirs = match theirs.revision == newest {
        true => theirs,
        false => hashkv::ask_any(dialer, urls, member.cluster_id(), newest).await?.hash,
    };
    (theirs.compact_revision == own.compact_revision).then_some(theirs.hash == own.hash)
}

fn warn(index: u64, needs_write: bool) {
    let first = match needs_write {
        true => "write any key through an etcd member, as a user if authentication is on",
        false => {
            "start the members that are down, and remove those that need a snapshot or a repair"
        }
    };
    let remedy = format!(
        "{first}; if this line then recurs, replace this member with an empty one, unless it was \
         the last to run etcd"
    );
    tracing::error!(index, remedy, "this member serves no keys, because it may differ from etcd");
}

/// Lets one of the `serving` members lead, because this member sends no snapshot.
async fn hand_over(member: &Member, serving: &[MemberId]) {
    let voters = member.published().members.voters();
    for id in serving {
        if member.is_leading() && voters.contains(id) {
            timeout(member.limits().election, member.transfer_leader(*id)).await.ok();
        }
    }
}
