//! Corrects etcd's gauge of connected peers by the bytes that flow between the members.
//!
//! The gauge records the last event of any connection, so it can stay at 0 for a peer that is back,
//! and at 1 for one that is dead. The counters of bytes are better evidence, because each stream
//! has a heartbeat. Only their growth matters, so the samples of earlier surveys are kept.
//!
//! Sent bytes alone prove no connection: while packets are dropped, the kernel accepts heartbeats
//! for minutes. Received bytes do, but etcd counts the heartbeats of all peers under the ID 0.
//!
//! Before 3.7, etcd keeps a stream on which nothing arrives, so its gauge stays at 1 behind a cut.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::exposition::Page;
use crate::{Id, Member, State};

/// The interval between two heartbeats of a stream, rounded up.
const HEARTBEAT: Duration = Duration::from_millis(1700);
/// A working stream sends something within this time.
const SILENCE: Duration = Duration::from_secs(4);
/// The proof of a connection may be this much older than the last sample.
const RECENT: Duration = Duration::from_secs(3);
/// Three heartbeats take exactly this long, so samples that far apart count as many of each peer.
const ALIGNED: Duration = Duration::from_secs(5);
/// How late a heartbeat may be on a busy machine.
const JITTER: Duration = Duration::from_millis(500);
const KEPT: Duration = Duration::from_secs(30);
const SAMPLES_MAX: usize = 256;
const HEARTBEATS: Id = Id(0);

/// The bytes that a member has exchanged with each peer since its start.
#[derive(Clone)]
pub(crate) struct Sample {
    at: Instant,
    sent: BTreeMap<Id, f64>,
    received: BTreeMap<Id, f64>,
}

impl Sample {
    pub fn read(page: &Page<'_>) -> Self {
        let by_peer = |name, label| {
            let samples = page.named(name).iter();
            samples.filter_map(|it| Some((Id::parse(it.label(label)?)?, it.value))).collect()
        };
        Sample {
            at: Instant::now(),
            sent: by_peer("etcd_network_peer_sent_bytes_total", "To"),
            received: by_peer("etcd_network_peer_received_bytes_total", "From"),
        }
    }

    fn sent_since(&self, earlier: &Sample, peer: Id) -> f64 {
        growth(&earlier.sent, &self.sent, peer)
    }

    fn received_since(&self, earlier: &Sample, peer: Id) -> f64 {
        growth(&earlier.received, &self.received, peer)
    }
}

fn growth(earlier: &BTreeMap<Id, f64>, later: &BTreeMap<Id, f64>, peer: Id) -> f64 {
    later.get(&peer).unwrap_or(&0.0) - earlier.get(&peer).unwrap_or(&0.0)
}

/// The recent samples of one process, the oldest first.
#[derive(Default)]
struct History(VecDeque<Sample>);

impl History {
    fn add(&mut self, sample: Sample) {
        let samples = &mut self.0;
        // The counters of a new process begin at 0.
        let is_of_process =
            |old: &Sample| old.sent.keys().all(|peer| sample.sent_since(old, *peer) >= 0.0);
        samples.retain(|old| sample.at - old.at < KEPT && is_of_process(old));
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn span(&self) -> Duration {
        let ends = self.0.front().zip(self.0.back());
        ends.map_or(Duration::ZERO, |(first, last)| last.at - first.at)
    }

    /// Returns the last sample, and the latest one that is at least `age` older.
    fn last_and_before(&self, age: Duration) -> Option<(&Sample, &Sample)> {
        let last = self.0.back()?;
        Some((last, self.0.iter().rfind(|it| last.at - it.at >= age)?))
    }

    fn sends_nothing_to(&self, peer: Id) -> bool {
        self.last_and_before(SILENCE).is_some_and(|(last, old)| last.sent_since(old, peer) == 0.0)
    }

    /// Whether raft messages flow both ways, as they always do between a leader and its followers.
    fn exchanges_messages_with(&self, peer: Id) -> bool {
        self.last_and_before(HEARTBEAT).is_some_and(|(last, old)| {
            last.sent_since(old, peer) > 0.0 && last.received_since(old, peer) > 0.0
        })
    }

    /// Whether a follower sends to `peer`, and gets the heartbeats of all its `peers`. It sends
    /// only heartbeats to another follower, which shows what one peer contributes. Over as many
    /// heartbeats as there are peers, the others cannot make up for one that is missing.
    fn hears_all(&self, peer: Id, peers: u32) -> bool {
        let Some(last) = self.0.back() else { return false };
        let proves = |earlier: &Sample, later: &Sample| {
            let sent = later.sent.keys().map(|to| later.sent_since(earlier, *to));
            let of_one = sent.filter(|bytes| *bytes > 0.0).reduce(f64::min).unwrap_or(0.0);
            later.at - earlier.at >= HEARTBEAT * peers
                && later.sent_since(earlier, peer) > 0.0
                && later.received_since(earlier, HEARTBEATS) == of_one * f64::from(peers)
        };
        let mut recent = self.0.iter().filter(|it| last.at - it.at <= RECENT);
        recent.any(|later| self.0.iter().any(|earlier| proves(earlier, later)))
    }

    /// Returns the other followers among `peers`, if the heartbeats of one peer are missing. The
    /// reasoning is that of `hears_all`.
    fn unheard(&self, peers: &[Id]) -> Option<Vec<Id>> {
        let (last, count) = (self.0.back()?, peers.len() as u32);
        let mut earlier = self.0.iter().filter(|it| last.at - it.at >= HEARTBEAT * count + JITTER);
        earlier.find_map(|earlier| {
            let is_quiet = |peer: &Id| last.received_since(earlier, *peer) == 0.0;
            let followers = Vec::from_iter(peers.iter().copied().filter(is_quiet));
            let sent = followers.iter().map(|peer| last.sent_since(earlier, *peer));
            let of_one = sent.filter(|bytes| *bytes > 0.0).reduce(f64::min)?;
            let heard = last.received_since(earlier, HEARTBEATS);
            (heard <= of_one * f64::from(count - 1)).then_some(followers)
        })
    }
}

/// The histories of the members that run etcd. Quorate's gauge needs no correction.
#[derive(Default)]
pub(crate) struct Traffic(BTreeMap<Id, History>);

impl Traffic {
    pub fn record(&mut self, members: &[Member]) {
        self.0.retain(|id, _| members.iter().any(|it| it.id == *id && !it.runs_quorate()));
        for member in members.iter().filter(|it| !it.runs_quorate()) {
            if let Some(sample) = member.metrics.as_ref().and_then(|it| it.signs.traffic.clone()) {
                self.0.entry(member.id).or_default().add(sample);
            }
        }
    }

    /// Yields each member that has metrics and a history, as its list of connected peers, whether
    /// it leads, and that history.
    fn of<'a>(
        &'a self,
        members: &'a mut [Member],
    ) -> impl Iterator<Item = (Id, &'a mut Vec<Id>, bool, &'a History)> {
        members.iter_mut().filter_map(|member| {
            let leads = member.status.as_ref().is_some_and(|it| it.leader == Some(member.id));
            let connected = &mut member.metrics.as_mut()?.signs.connected;
            Some((member.id, connected, leads, self.0.get(&member.id)?))
        })
    }

    /// Drops the connections to members that do not answer, and are sent nothing. Returns whether
    /// more samples could drop another.
    pub fn drop_dead(&self, members: &mut [Member]) -> bool {
        let silent = ids(members, |state| state != State::Up);
        let mut is_undecided = false;
        for (_, connected, _, history) in self.of(members) {
            connected.retain(|peer| !(silent.contains(peer) && history.sends_nothing_to(*peer)));
            is_undecided |=
                history.span() < SILENCE && connected.iter().any(|peer| silent.contains(peer));
        }
        is_undecided
    }

    /// Notes the followers of an older etcd that miss heartbeats. Returns whether more samples
    /// could show another.
    pub fn note_unheard(&self, members: &mut [Member]) -> bool {
        let (answering, mut is_undecided) = (ids(members, |state| state == State::Up), false);
        for member in members.iter_mut().filter(|_| answering.len() > 2) {
            let is_affected = member.api_version().is_some_and(|it| ("3.4".."3.7").contains(&it));
            let history = self.0.get(&member.id).filter(|_| is_affected);
            let (Some(history), Some(metrics)) = (history, &mut member.metrics) else { continue };
            let peers = Vec::from_iter(answering.iter().copied().filter(|id| *id != member.id));
            metrics.signs.unheard = history.unheard(&peers).unwrap_or_default();
            // For a while, another peer can make up for the missing one by its phase.
            is_undecided |= metrics.signs.unheard.is_empty()
                && history.span() < HEARTBEAT * (peers.len() as u32 + 1) + JITTER;
        }
        is_undecided
    }

    /// Adds the connections that the bytes prove. Returns whether more samples could add another.
    pub fn add_alive(&self, members: &mut [Member]) -> bool {
        let answering = ids(members, |state| state == State::Up);
        let peers = ids(members, |state| state != State::Down).len().saturating_sub(1) as u32;
        let mut is_undecided = false;
        for (own, connected, leads, history) in self.of(members) {
            for &peer in answering.iter().filter(|peer| **peer != own) {
                if connected.contains(&peer) {
                    continue;
                }
                match leads {
                    true if history.exchanges_messages_with(peer) => connected.push(peer),
                    false if history.hears_all(peer, peers) => connected.push(peer),
                    _ => is_undecided |= history.span() < HEARTBEAT * peers + ALIGNED,
                }
            }
        }
        is_undecided
    }
}

fn ids(members: &[Member], wanted: impl Fn(State) -> bool) -> Vec<Id> {
    members.iter().filter(|member| wanted(member.state)).map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;
    use crate::test_support::healthy;

    /// What flows between the observed member and the last one, and what the gauge says of it.
    #[derive(Clone, Copy)]
    struct Link {
        gauge: u8,
        sends: bool,
        receives: bool,
        answers: bool,
    }

    /// Surveys the etcd member `own` each second, while m1 leads. The heartbeats of each peer are
    /// `phase` seconds later than those of the one before. Returns for each survey whether the last
    /// member counts as connected, and whether that is undecided.
    fn surveys(size: u64, own: u64, phase: f64, link: Link) -> Vec<(bool, bool)> {
        surveys_by(size, own, phase, link, |traffic, members| {
            let is_undecided = traffic.drop_dead(members) | traffic.add_alive(members);
            let signs = &members[own as usize - 1].metrics.as_ref().unwrap().signs;
            (signs.connected.contains(&Id(size)), is_undecided)
        })
    }

    fn surveys_by<T>(
        size: u64,
        own: u64,
        phase: f64,
        link: Link,
        judge: impl Fn(&Traffic, &mut [Member]) -> T,
    ) -> Vec<T> {
        let (mut traffic, began) = (Traffic::default(), Instant::now());
        let survey = |second: u64| {
            let time = second as f64;
            let beats = |id: u64| 4.0 * ((time + id as f64 * phase) * 0.6).floor();
            let (mut page, mut heartbeats) = (String::new(), 0.0);
            for peer in (1..=size).filter(|peer| *peer != own) {
                let works = Link { gauge: 1, sends: true, receives: true, answers: true };
                let Link { gauge, sends, receives, .. } = if peer == size { link } else { works };
                let messages = if own == 1 || peer == 1 { 300.0 * time } else { 0.0 };
                let sent = if sends { beats(own) + messages } else { 8.0 };
                let received = if receives { messages } else { 0.0 };
                heartbeats += if receives { beats(peer) } else { 0.0 };
                page += &format!(
                    "etcd_network_active_peers{{Remote=\"{peer}\"}} {gauge}\n\
                     etcd_network_peer_sent_bytes_total{{To=\"{peer}\"}} {sent}\n\
                     etcd_network_peer_received_bytes_total{{From=\"{peer}\"}} {received}\n"
                );
            }
            page += &format!("etcd_network_peer_received_bytes_total{{From=\"0\"}} {heartbeats}");
            let mut metrics = Metrics::read(&page);
            metrics.signs.traffic.as_mut().unwrap().at = began + Duration::from_secs(second);
            let mut members = healthy(size, "").members;
            members[own as usize - 1].metrics = Some(metrics);
            if !link.answers {
                members[size as usize - 1].state = State::Down;
            }
            traffic.record(&members);
            judge(&traffic, &mut members)
        };
        (0..40).map(survey).collect()
    }

    /// Checks every survey after the undecided ones, of a leader and of a follower.
    fn assert_judged(link: Link, is_connected: bool) {
        for (size, own) in [(3, 1), (3, 2), (5, 1), (5, 2), (7, 2)] {
            for phase in (0..17).map(|tenths| f64::from(tenths) / 10.0) {
                let found = surveys(size, own, phase, link);
                let decided = Vec::from_iter(found.iter().skip_while(|(_, is_open)| *is_open));
                assert!(decided.len() > 20, "{size} {own} {phase}: {found:?}");
                let is_right = decided.iter().all(|it| **it == (is_connected, false));
                assert!(is_right, "{size} {own} {phase}: {found:?}");
            }
        }
    }

    #[test]
    fn a_gauge_that_stays_at_0_is_outweighed_by_bytes_in_both_directions() {
        assert_judged(Link { gauge: 0, sends: true, receives: true, answers: true }, true);
    }

    #[test]
    fn bytes_in_one_direction_prove_no_connection() {
        needs::require!(Slow);
        assert_judged(Link { gauge: 0, sends: true, receives: false, answers: true }, false);
        assert_judged(Link { gauge: 0, sends: false, receives: true, answers: true }, false);
    }

    #[test]
    fn a_follower_of_an_older_etcd_that_misses_the_heartbeats_of_another_is_noticed() {
        for (size, receives) in [(3, true), (3, false), (5, true), (5, false)] {
            for phase in (0..17).map(|tenths| f64::from(tenths) / 10.0) {
                let link = Link { gauge: 1, sends: true, receives, answers: true };
                let found = surveys_by(size, 2, phase, link, |traffic, members| {
                    members[1].status.as_mut().unwrap().version = "3.6.14".to_owned();
                    traffic.note_unheard(members);
                    members[1].metrics.as_ref().unwrap().signs.unheard.contains(&Id(size))
                });
                let first = found.iter().position(|is_noticed| *is_noticed);
                assert_eq!(
                    first.map(|at| at <= 2 * size as usize + 1),
                    (!receives).then_some(true)
                );
            }
        }
    }

    #[test]
    fn a_gauge_that_stays_at_1_keeps_no_dead_member_alive() {
        needs::require!(Slow);
        assert_judged(Link { gauge: 1, sends: false, receives: false, answers: false }, false);
        assert_judged(Link { gauge: 1, sends: true, receives: true, answers: false }, true);
    }
}
