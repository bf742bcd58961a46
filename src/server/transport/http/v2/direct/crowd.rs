//! Decides whether the desk's thread takes a nap after a turn.
//!
//! A thread that keeps up with its clients finds few requests in each turn. So each request pays for a part of a wake-up,
//! of a look at the sockets, and of caches that have gone cold. During a nap, requests gather for a long turn.
//!
//! A nap delays every request of the thread. So there is one only while the desk is busy with many connections, and it is
//! short beside the time between two requests of the quickest connection.

use std::time::Duration;

use tokio::time::Instant;

/// The time over which the load is measured.
const WINDOW: Duration = Duration::from_millis(20);
/// So many connections have to bring requests in a window.
const CONNECTIONS_MIN: u32 = 64;
/// The desk has to work for one of so many parts of a window.
const BUSY_PART: u32 = 3;
/// A nap takes one of so many parts of the time between two requests of the quickest connection.
const NAP_PART: u32 = 5;
/// A shorter nap gathers too few requests to pay for its timer.
const NAP_MIN: Duration = Duration::from_micros(200);
const NAP_MAX: Duration = Duration::from_micros(500);
/// A turn with so many seats is long enough.
const LONG_TURN: usize = 48;

/// How often a connection has brought requests, in the last window in which it has.
#[derive(Default)]
pub struct Tally {
    window: Option<Instant>,
    times: u32,
}

/// The load of a desk.
pub struct Crowd {
    /// The begin of the current window.
    since: Instant,
    /// The connections that have brought requests in it.
    connections: u32,
    /// How often the quickest of them has.
    times: u32,
    busy: Duration,
    /// What the window before allows.
    nap: Duration,
}

impl Crowd {
    /// A desk that has had no load until `now`.
    pub fn new(now: Instant) -> Self {
        Crowd { since: now, connections: 0, times: 0, busy: Duration::ZERO, nap: Duration::ZERO }
    }

    /// A connection has brought requests.
    pub fn count(&mut self, tally: &mut Tally) {
        if tally.window != Some(self.since) {
            *tally = Tally { window: Some(self.since), times: 0 };
            self.connections += 1;
        }
        tally.times += 1;
        self.times = self.times.max(tally.times);
    }

    /// A turn with so many seats has ended at `now`, after so much `work`. Answers the nap after it, which may be zero.
    pub fn turn(&mut self, seats: usize, work: Duration, now: Instant) -> Duration {
        self.busy += work;
        let window = now - self.since;
        if window >= WINDOW {
            *self = Crowd { nap: self.nap_after(window), ..Crowd::new(now) };
        }
        if seats < LONG_TURN { self.nap } else { Duration::ZERO }
    }

    fn nap_after(&self, window: Duration) -> Duration {
        if self.connections < CONNECTIONS_MIN || self.busy < window / BUSY_PART {
            return Duration::ZERO;
        }
        let nap = window / self.times / NAP_PART;
        if nap < NAP_MIN { Duration::ZERO } else { nap.min(NAP_MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Duration = Duration::from_micros(1);

    /// Connections that bring requests one after the other, each in a turn of its own.
    struct Load {
        crowd: Crowd,
        now: Instant,
    }

    impl Load {
        fn new() -> Self {
            let now = Instant::now();
            Load { crowd: Crowd::new(now), now }
        }

        /// For three windows, a request comes every `gap` microseconds, and takes `work`. Answers the last nap.
        fn run(&mut self, connections: usize, gap: u32, work: u32) -> Duration {
            let mut seats: Vec<_> = (0..connections).map(|_| Tally::default()).collect();
            let (end, mut nap) = (self.now + 3 * WINDOW, None);
            for at in (0..connections).cycle() {
                if self.now >= end {
                    break;
                }
                self.now += gap * US;
                self.crowd.count(&mut seats[at]);
                nap = Some(self.crowd.turn(1, work * US, self.now));
            }
            nap.unwrap()
        }
    }

    #[test]
    fn a_nap_is_short_beside_the_time_between_two_requests_of_a_connection() {
        assert_eq!(Load::new().run(100, 20, 15), 400 * US);
        assert_eq!(Load::new().run(100, 10, 8), NAP_MIN);
        assert_eq!(Load::new().run(80, 10, 8), Duration::ZERO, "the clients would notice it");
        assert_eq!(Load::new().run(5000, 20, 15), NAP_MAX);
    }

    #[test]
    fn few_connections_and_a_light_load_wait_for_no_nap() {
        assert_eq!(Load::new().run(CONNECTIONS_MIN as usize - 1, 25, 20), Duration::ZERO);
        assert!(Load::new().run(CONNECTIONS_MIN as usize, 25, 20) >= NAP_MIN);
        assert_eq!(Load::new().run(1000, 40, 13), Duration::ZERO);
        assert_eq!(Load::new().run(1000, 40, 14), NAP_MAX);
    }

    #[test]
    fn a_single_quick_client_among_many_slow_ones_waits_for_no_nap() {
        let (mut crowd, mut quick) = (Crowd::new(Instant::now()), Tally::default());
        for (times, nap) in [(8, NAP_MAX), (400, Duration::ZERO)] {
            (0..1000).for_each(|_| crowd.count(&mut Tally::default()));
            (0..times).for_each(|_| crowd.count(&mut quick));
            assert_eq!(crowd.turn(1, WINDOW / 2, crowd.since + WINDOW), nap);
        }
    }

    #[test]
    fn naps_end_with_the_load_and_none_follows_a_long_turn() {
        let mut load = Load::new();
        assert_eq!(load.run(1000, 20, 15), NAP_MAX);
        assert_eq!(load.crowd.turn(LONG_TURN, US, load.now), Duration::ZERO);
        assert_eq!(load.crowd.turn(LONG_TURN - 1, US, load.now), NAP_MAX);
        assert_eq!(load.run(1, 20, 15), Duration::ZERO, "a single client is left");

        assert_eq!(load.run(1000, 20, 15), NAP_MAX);
        let later = load.now + Duration::from_secs(1);
        assert_eq!(load.crowd.turn(1, US, later), Duration::ZERO, "the first after a pause");
    }
}
