//! How many appends this member has received and sent, and how long its followers take to answer them: the statistics of
//! the v2 API.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message as _;
use quorate_proto::raftpb::Message;
use tokio::time::Instant;

use crate::core::raft::{MSG_APP, MSG_APP_RESP};
use crate::core::types::MemberId;

/// The counters since the start. The raft actor owns them, and has none unless the v2 API is served.
#[derive(Clone, Default, Debug)]
pub struct AppendStats {
    pub received: AppendRate,
    pub sent: AppendRate,
    /// By ID.
    pub followers: BTreeMap<u64, Follower>,
}

/// The appends in one direction.
#[derive(Clone, Default, Debug)]
pub struct AppendRate {
    count: u64,
    /// The time and the bytes of the last ones.
    recent: VecDeque<(Instant, usize)>,
}

impl AppendRate {
    /// Rates are those of so many appends, as in etcd.
    const RECENT: usize = 200;
    /// After so long without an append, there are no rates.
    const SILENCE: Duration = Duration::from_secs(1);

    fn add(&mut self, append: &Message) {
        if self.recent.len() == Self::RECENT {
            self.recent.pop_front();
        }
        self.count += 1;
        self.recent.push_back((Instant::now(), append.encoded_len()));
    }

    /// Forgets the last appends if a silence has followed them. As in etcd, only a reader does this. Otherwise rare writes
    /// would show the rate within the few appends of each.
    fn note_silence(&mut self) {
        if self.recent.back().is_some_and(|(at, _)| at.elapsed() > Self::SILENCE) {
            self.recent.clear();
        }
    }

    /// Appends and bytes a second.
    fn rates(&self) -> Option<[f64; 2]> {
        let time = self.recent.back()?.0 - self.recent.front()?.0;
        let amounts = [self.recent.len(), self.recent.iter().map(|(_, bytes)| bytes).sum()];
        (!time.is_zero()).then(|| amounts.map(|amount| amount as f64 / time.as_secs_f64()))
    }

    /// The fields of `/v2/stats/self` whose names begin with `way`.
    pub fn to_fields(&self, way: &str) -> String {
        let rates = self.rates().map_or_else(String::new, |[appends, bytes]| {
            format!(",\"{way}PkgRate\":{appends},\"{way}BandwidthRate\":{bytes}")
        });
        format!("\"{way}AppendRequestCnt\":{}{rates}", self.count)
    }
}

/// The answers of a follower. Times are in milliseconds.
#[derive(Clone, PartialEq, Debug)]
pub struct Follower {
    /// When the oldest append left that has no answer yet.
    asked: Option<Instant>,
    current: f64,
    sum: f64,
    sum_of_squares: f64,
    minimum: f64,
    maximum: f64,
    failed: u64,
    answered: u64,
}

impl Default for Follower {
    fn default() -> Self {
        Follower {
            asked: None,
            current: 0.0,
            sum: 0.0,
            sum_of_squares: 0.0,
            // As etcd begins.
            minimum: i64::MAX as f64,
            maximum: 0.0,
            failed: 0,
            answered: 0,
        }
    }
}

impl AppendStats {
    /// The counters for a client.
    pub fn read(&mut self) -> Self {
        self.received.note_silence();
        self.sent.note_silence();
        self.clone()
    }

    /// Notes messages from other members: appends of the leader, and answers of followers.
    pub fn received(&mut self, messages: &[Message]) {
        for message in messages {
            match message.r#type {
                MSG_APP => self.received.add(message),
                MSG_APP_RESP => self.answered(MemberId(message.from)),
                _ => {}
            }
        }
    }

    /// Notes the appends among messages that leave for followers.
    pub fn sent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|message| message.r#type == MSG_APP) {
            self.sent.add(message);
            let follower = self.followers.entry(message.to).or_default();
            follower.asked.get_or_insert_with(Instant::now);
        }
    }

    fn answered(&mut self, from: MemberId) {
        let Some(follower) = self.followers.get_mut(&from.0) else { return };
        if let Some(asked) = follower.asked.take() {
            follower.add(asked.elapsed().as_secs_f64() * 1000.0);
        }
    }

    /// Notes that messages to a follower are lost.
    pub fn lost(&mut self, to: MemberId) {
        if let Some(follower) = self.followers.get_mut(&to.0) {
            follower.asked = None;
            follower.failed += 1;
        }
    }

    /// Forgets the followers of an earlier leadership.
    pub fn lead(&mut self) {
        self.followers.clear();
    }
}

impl Follower {
    fn add(&mut self, took: f64) {
        self.answered += 1;
        self.current = took;
        self.sum += took;
        self.sum_of_squares += took * took;
        self.minimum = self.minimum.min(took);
        self.maximum = self.maximum.max(took);
    }

    /// The follower in a reply of `/v2/stats/leader`.
    pub fn to_json(&self) -> String {
        let Follower { current, maximum, failed, answered, .. } = self;
        // As a whole number: its digits as a fraction are others.
        let minimum = match answered {
            0 => (self.minimum as u64).to_string(),
            _ => self.minimum.to_string(),
        };
        let count = (*answered).max(1) as f64;
        let average = self.sum / count;
        let deviation = (self.sum_of_squares / count - average * average).max(0.0).sqrt();
        format!(
            "{{\"latency\":{{\"current\":{current},\"average\":{average},\"standardDeviation\":{deviation},\
             \"minimum\":{minimum},\"maximum\":{maximum}}},\
             \"counts\":{{\"fail\":{failed},\"success\":{answered}}}}}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_described_as_etcd_does() {
        let mut follower = Follower::default();
        let new = r#"{"latency":{"current":0,"average":0,"standardDeviation":0,"minimum":9223372036854775808,"maximum":0},"counts":{"fail":0,"success":0}}"#;
        assert_eq!(follower.to_json(), new);
        follower.add(1.0);
        follower.add(3.0);
        let told = r#"{"latency":{"current":3,"average":2,"standardDeviation":1,"minimum":1,"maximum":3},"counts":{"fail":0,"success":2}}"#;
        assert_eq!(follower.to_json(), told);
    }

    #[tokio::test(start_paused = true)]
    async fn rates_are_those_of_the_last_appends_until_a_silence() {
        let (mut flow, append) = (AppendRate::default(), Message { to: 2, ..Message::default() });
        flow.add(&append);
        assert_eq!(flow.to_fields("send"), r#""sendAppendRequestCnt":1"#, "no time has passed");
        for _ in 0..3 {
            tokio::time::advance(Duration::from_millis(500)).await;
            (0..100).for_each(|_| flow.add(&append));
        }
        flow.note_silence();
        let bytes = 400 * append.encoded_len();
        let told = r#""sendAppendRequestCnt":301,"sendPkgRate":400,"sendBandwidthRate":"#;
        assert_eq!(flow.to_fields("send"), format!("{told}{bytes}"));
        tokio::time::advance(Duration::from_millis(1001)).await;
        flow.note_silence();
        assert_eq!(flow.rates(), None);
        flow.add(&append);
        assert_eq!(flow.rates(), None, "appends before the silence do not count");
        tokio::time::advance(Duration::from_secs(4)).await;
        flow.add(&append);
        assert_eq!(flow.rates().unwrap()[0], 0.5, "nobody has asked during this one");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_to_the_oldest_append() {
        let mut appends = AppendStats::default();
        let append = [Message { r#type: MSG_APP, to: 2, ..Message::default() }];
        let answer = [Message { r#type: MSG_APP_RESP, from: 2, ..Message::default() }];
        appends.received(&answer);
        appends.sent(&append);
        tokio::time::advance(Duration::from_millis(5)).await;
        appends.sent(&append);
        appends.received(&answer);
        appends.received(&answer);
        appends.sent(&append);
        appends.lost(MemberId(2));
        assert_eq!((appends.received.count, appends.sent.count), (0, 3));
        let told = appends.followers[&2].to_json();
        assert!(
            told.contains("\"current\":5,") && told.contains("\"fail\":1,\"success\":1"),
            "{told}"
        );
    }
}
