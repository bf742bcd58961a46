//! Statistics for the v2 API: the raft appends that this member has received and sent, and its
//! followers' latencies.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message as _;
use quorate_core::raft::{MSG_APP, MSG_APP_RESP};
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message;
use tokio::time::Instant;

/// The counters since startup. The raft actor owns them, and keeps them only if the v2 API is
/// enabled.
#[derive(Clone, Default, Debug)]
pub struct AppendStats {
    pub received: AppendRate,
    pub sent: AppendRate,
    /// By member ID.
    pub followers: BTreeMap<u64, Follower>,
}

/// The appends in one direction.
#[derive(Clone, Default, Debug)]
pub struct AppendRate {
    count: u64,
    /// The time and size of the most recent appends.
    recent: VecDeque<(Instant, usize)>,
}

impl AppendRate {
    /// Rates are computed over this many appends, as in etcd.
    const RECENT: usize = 200;
    /// After this long without an append, no rates are reported.
    const SILENCE: Duration = Duration::from_secs(1);

    fn add(&mut self, append: &Message) {
        if self.recent.len() == Self::RECENT {
            self.recent.pop_front();
        }
        self.count += 1;
        self.recent.push_back((Instant::now(), append.encoded_len()));
    }

    /// Clears the samples if the last append is older than `SILENCE`. As in etcd, this happens only
    /// when the statistics are read. Otherwise, with rare writes, the rate would be that of a
    /// single write's burst of appends.
    fn note_silence(&mut self) {
        if self.recent.back().is_some_and(|(at, _)| at.elapsed() > Self::SILENCE) {
            self.recent.clear();
        }
    }

    /// Appends and bytes per second.
    fn rates(&self) -> Option<[f64; 2]> {
        let time = self.recent.back()?.0 - self.recent.front()?.0;
        let amounts = [self.recent.len(), self.recent.iter().map(|(_, bytes)| bytes).sum()];
        (!time.is_zero()).then(|| amounts.map(|amount| amount as f64 / time.as_secs_f64()))
    }

    /// Returns the JSON fields of `/v2/stats/self` for one direction. `way` is their prefix, `send`
    /// or `recv`.
    pub fn to_fields(&self, way: &str) -> String {
        let rates = self.rates().map_or_else(String::new, |[appends, bytes]| {
            format!(",\"{way}PkgRate\":{appends},\"{way}BandwidthRate\":{bytes}")
        });
        format!("\"{way}AppendRequestCnt\":{}{rates}", self.count)
    }
}

/// A follower's append latencies, in milliseconds, and its success and failure counts.
#[derive(Clone, PartialEq, Debug)]
pub struct Follower {
    /// When the oldest unacknowledged append was sent.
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
            // etcd's initial value.
            minimum: i64::MAX as f64,
            maximum: 0.0,
            failed: 0,
            answered: 0,
        }
    }
}

impl AppendStats {
    /// Returns a copy of the counters for a client, after clearing stale rate samples.
    pub fn read(&mut self) -> Self {
        self.received.note_silence();
        self.sent.note_silence();
        self.clone()
    }

    /// Records incoming appends and append responses.
    pub fn received(&mut self, messages: &[Message]) {
        for message in messages {
            match message.r#type {
                MSG_APP => self.received.add(message),
                MSG_APP_RESP => self.answered(MemberId(message.from)),
                _ => {}
            }
        }
    }

    /// Records the appends among outgoing messages.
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

    /// Records that messages to a follower were lost.
    pub fn lost(&mut self, to: MemberId) {
        if let Some(follower) = self.followers.get_mut(&to.0) {
            follower.asked = None;
            follower.failed += 1;
        }
    }

    /// Resets the follower statistics when this member becomes leader.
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

    /// Returns the follower's JSON for `/v2/stats/leader`.
    pub fn to_json(&self) -> String {
        let Follower { current, maximum, failed, answered, .. } = self;
        // Print the initial value as an integer. As a float, its last digits would differ from
        // etcd's.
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
        let expected = r#"{"latency":{"current":3,"average":2,"standardDeviation":1,"minimum":1,"maximum":3},"counts":{"fail":0,"success":2}}"#;
        assert_eq!(follower.to_json(), expected);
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
        let expected = r#""sendAppendRequestCnt":301,"sendPkgRate":400,"sendBandwidthRate":"#;
        assert_eq!(flow.to_fields("send"), format!("{expected}{bytes}"));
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
        let json = appends.followers[&2].to_json();
        assert!(
            json.contains("\"current\":5,") && json.contains("\"fail\":1,\"success\":1"),
            "{json}"
        );
    }
}
