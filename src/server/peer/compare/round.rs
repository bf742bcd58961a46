//! Runs one comparison: finds an index and revision ranges that all members can hash while writes
//! and compactions continue, and gathers their digests as votes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_core::compare::{Digests, Part, Report, Slice, Votes, differ};
use quorate_core::types::{Index, MemberId};
use tokio::time::{Instant, sleep};

use super::wire::{Answer, Remote, SLICE_BYTES};
use crate::member::{Member, NoDigest};
use crate::peer::client::Dialer;
use crate::peer::hashkv;
use crate::runtime::spawn::blocking;

/// The maximum number of attempts to find a digest request that all members can serve.
const TRIES: usize = 8;
/// The pause before a slice is `PAUSE_FACTOR` times as long as the last slice took, within these
/// bounds.
const PAUSE_MIN: Duration = Duration::from_millis(30);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 4;
/// The timeout is long, because one `HashKV` request reads the entire store.
const HASH_KV_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay that lets followers reach the revision of a `HashKV` request, because `HashKV` itself
/// does not wait.
const HASH_KV_DELAY: Duration = Duration::from_millis(200);

struct Round<'a> {
    member: &'a Arc<Member>,
    dialer: &'a Dialer,
    peers: Vec<Remote>,
    report: Report,
    pause: Duration,
}

/// Compares this member with all others. Keys are compared only if `with_keys` is set. Also
/// returns the peers that have answered without a doubt about their own data.
pub async fn compare(
    member: &Arc<Member>,
    dialer: &Dialer,
    with_keys: bool,
) -> (Report, Vec<MemberId>) {
    let members = member.published().members.clone();
    let others = members.members().filter(|peer| peer.id != member.id().0);
    let peers =
        join_all(others.map(|peer| Remote::connect(dialer, member.cluster_id(), peer))).await;
    let report = Report::new(member.id(), members.voters());
    let mut round = Round { member, dialer, peers, report, pause: PAUSE_MIN };
    round.vote(&Part::OF_STATE, async |round| round.state().await).await;
    let serving = round.peers.iter().filter(|peer| peer.serves || peer.lacks_digests);
    let serving = serving.map(|peer| peer.id).collect();
    if !with_keys {
        round.report.skip_keys();
    } else if round.peers.iter().any(|peer| peer.lacks_digests) {
        round.vote(&[Part::Keys], async |round| round.hash_kv().await.unwrap_or_default()).await;
    } else {
        round.keys().await;
    }
    (round.report, serving)
}

/// Splits the responses into digests and refusals.
fn sort(answers: Vec<(MemberId, Answer)>) -> (Votes, Vec<NoDigest>) {
    let refusals =
        answers.iter().filter_map(|(_, answer)| answer.as_ref().err().copied()).collect();
    (answers.into_iter().filter_map(|(id, answer)| Some((id, answer.ok()?))).collect(), refusals)
}

impl Round<'_> {
    /// Collects digests with `ask`, and adds them to the report. If they differ, they are collected
    /// a second time.
    async fn vote(&mut self, parts: &[Part], mut ask: impl AsyncFnMut(&mut Self) -> Votes) {
        let first = ask(self).await;
        let second = if differ(&first) { Some(ask(self).await) } else { None };
        self.report.count(parts, &first, second.as_ref());
    }

    async fn ask_peers(&mut self, index: Index, keys: Option<Slice>) -> Vec<(MemberId, Answer)> {
        let asking = self
            .peers
            .iter_mut()
            .map(|peer| async move { Some((peer.id, peer.ask(index, keys).await?)) });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Collects the digests of everything except the keys, at an index that no member has passed
    /// and that all will reach soon. In an idle cluster that is the commit index. In a busy cluster
    /// it is ahead of the commit index.
    async fn state(&mut self) -> Votes {
        let member = self.member;
        let (mut best, mut ahead) = (Votes::new(), 0);
        for _ in 0..TRIES {
            let base = member.committed().max(member.published().applied).0;
            let index = Index(base.saturating_add(ahead));
            let (mut answers, own) =
                join(self.ask_peers(index, None), member.state_digests(index)).await;
            answers.push((member.id(), own));
            let (votes, refusals) = sort(answers);
            if votes.len() >= best.len() {
                best = votes;
            }
            if refusals.is_empty() {
                break;
            }
            let passed = refusals.iter().map(|refusal| match refusal {
                NoDigest::Passed { applied } => applied.saturating_sub(base),
                _ => 0,
            });
            ahead = passed.max().unwrap_or(0).saturating_mul(4);
        }
        best
    }

    /// Compares all revisions up to the current one, a slice at a time.
    async fn keys(&mut self) {
        let (mut from, end) = (0, self.member.published().store.revision());
        loop {
            let mut covered = None;
            self.vote(&[Part::Keys], async |round| {
                let (votes, to) = round.slice(from, end).await.unzip();
                covered = to;
                votes.unwrap_or_default()
            })
            .await;
            match covered {
                Some(to) if to >= end => return,
                Some(to) if !self.peers.is_empty() => from = to + 1,
                _ => break,
            }
        }
        self.report.skip_keys();
    }

    /// Collects the digests of a slice that begins at `from`, and returns them with the slice's
    /// last revision. Returns `None` if this member has no digest.
    async fn slice(&mut self, from: i64, mut to: i64) -> Option<(Votes, i64)> {
        let (mut last, mut is_compacting) = (None, false);
        for _ in 0..TRIES {
            sleep(self.pause).await;
            let started = Instant::now();
            let (index, floor) = {
                let now = self.member.published();
                // If compactions interfere, the floor is the newest revision, which no compaction
                // so far exceeds. The cost is that superseded versions in this slice are not
                // compared.
                (
                    now.applied,
                    if is_compacting { now.store.revision() } else { now.store.compact_revision() },
                )
            };
            let own = self.member.slice_digest(index, Slice { from, to, floor }, SLICE_BYTES).await;
            is_compacting |= own == Err(NoDigest::Compacted);
            let Ok((own, reached)) = own else { continue };
            to = reached;
            let (mut votes, refusals) =
                sort(self.ask_peers(index, Some(Slice { from, to, floor })).await);
            self.pause = (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
            votes.insert(self.member.id(), own);
            last = Some((votes, to));
            if refusals.is_empty() {
                break;
            }
            for refusal in refusals {
                match refusal {
                    NoDigest::TooLong { to: shorter } => to = shorter.clamp(from, to),
                    NoDigest::Compacted => is_compacting = true,
                    _ => {}
                }
            }
        }
        // Peers without a digest are dropped, because a lagging peer would use up all attempts of
        // every later slice.
        last.inspect(|(votes, _)| self.peers.retain(|peer| votes.contains_key(&peer.id)))
    }

    /// Collects the `HashKV` results of all members that have the same compact revision as this
    /// member.
    async fn hash_kv(&self) -> Option<Votes> {
        let member = self.member.clone();
        let (revision, keys) = {
            let now = member.published();
            (now.store.revision(), now.store.live_keys())
        };
        let (own, _) = blocking(move || member.hash_kv(revision)).await.ok()?.ok()?;
        // Without a live key, etcd's hash depends on the progress of its compaction. At the compact
        // revision itself, etcd's releases respond differently.
        if keys == 0 || revision <= self.member.published().store.compact_revision() {
            return None;
        }
        sleep(HASH_KV_DELAY).await;
        let dialer = &self.dialer.within(HASH_KV_TIMEOUT);
        let asking = self.peers.iter().map(|peer| async move {
            let theirs = hashkv::ask_any(dialer, &peer.urls, self.member.cluster_id(), revision);
            Some((peer.id, theirs.await?.hash))
        });
        let hashes = join_all(asking).await.into_iter().flatten().chain([(self.member.id(), own)]);
        let comparable = hashes.filter(|(_, hash)| hash.compact_revision == own.compact_revision);
        Some(comparable.map(|(id, hash)| (id, Digests::from([(Part::Keys, hash.hash)]))).collect())
    }
}
