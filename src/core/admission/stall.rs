//! Tells a client that has stopped from one that is slow, and both from one that keeps up.
//!
//! Time is counted in samples, which the connection's own thread takes once a second. A late sample still counts once,
//! so the server's delays are never held against a client.

/// Samples without progress after which a connection has stalled. TCP and HTTP/2 open their windows in steps of some
/// 100 KiB, so a slow reader shows no progress for seconds.
const CONNECTION_STALL: u32 = 10;
/// Samples after which a single stream has stalled. Its window opens in larger steps, and other calls end with it.
const STREAM_STALL: u32 = 30;
/// Bytes that count as progress: more than the answers to pings.
const PROGRESS_MIN: u64 = 4 << 10;

/// Samples within which a client that keeps up transfers as much as it holds.
const SLOW: usize = 2;
/// The same for a client that is not [`Pace::VerySlow`].
const VERY_SLOW: usize = 5;
/// Bytes per sample with which a client is not very slow, if it frees its memory within [`WAIT_MAX`] samples.
const RATE_ASSURED: usize = 1 << 20;
const WAIT_MAX: usize = 20;

/// How soon a client frees its memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pace {
    KeepsUp,
    /// Others should not wait for it.
    Slow,
    /// It may be disconnected if nothing else lets others go on.
    VerySlow,
}

/// One direction of a connection, at the time of a sample.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    /// Bytes transferred since the connection began.
    pub transferred: u64,
    /// The socket or the connection's window refuses bytes.
    pub is_blocked: bool,
    /// Since the last sample, the connection could have carried more. So what waited then, waited for its own stream.
    pub had_room: bool,
}

/// Names a wait for the client.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    generation: usize,
}

/// Watches one direction of a connection.
///
/// Waits are counted in two generations. A new generation begins when the older one has ended, so `age` is a lower
/// bound for the longest wait, without a list of waits.
#[derive(Default, Debug)]
pub struct StallDetector {
    waits: [usize; 2],
    young: usize,
    age: u32,
    /// [`Sample::transferred`] at the last progress.
    transferred: u64,
    samples_without_progress: u32,
    /// [`Sample::transferred`] of the last samples, the newest first.
    recent: [u64; VERY_SLOW + 1],
    /// Successive samples at which the server waited for the client.
    samples_waiting: usize,
}

impl StallDetector {
    /// The server begins to wait for the client: to take a chunk, or to send more of a message.
    pub fn begin(&mut self) -> Wait {
        self.waits[self.young] += 1;
        Wait { generation: self.young }
    }

    pub fn end(&mut self, wait: Wait) {
        self.waits[wait.generation] -= 1;
    }

    /// Takes a sample. Returns whether the server waits for the client, so that another sample is
    /// due.
    pub fn sample(&mut self, sample: Sample) -> bool {
        let is_waiting = sample.is_blocked || self.waits != [0, 0];
        self.recent.rotate_right(1);
        self.recent[0] = sample.transferred;
        self.samples_waiting = if is_waiting { self.samples_waiting + 1 } else { 0 };
        if !is_waiting || sample.transferred - self.transferred >= PROGRESS_MIN {
            (self.transferred, self.samples_without_progress) = (sample.transferred, 0);
        } else {
            self.samples_without_progress += 1;
        }
        let old = 1 - self.young;
        if self.waits[old] == 0 {
            (self.young, self.age) = (old, 0);
        } else if sample.had_room {
            self.age += 1;
        }
        is_waiting
    }

    /// The pace of a client that holds `held` bytes.
    pub fn pace(&self, held: usize) -> Pace {
        let is_below = |bytes: usize, samples: usize| {
            self.samples_waiting >= samples && self.recent[0] - self.recent[samples] < bytes as u64
        };
        let rate = RATE_ASSURED.max(held / WAIT_MAX);
        if is_below(held.min(VERY_SLOW * rate), VERY_SLOW) {
            Pace::VerySlow
        } else if is_below(held, SLOW) {
            Pace::Slow
        } else {
            Pace::KeepsUp
        }
    }

    /// Whether the connection, or one of its streams, had stalled at the last sample.
    pub fn has_stalled(&self) -> bool {
        self.samples_without_progress >= CONNECTION_STALL || self.age >= STREAM_STALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the first sample that finds a stall.
    fn stalls_at(mut sample: impl FnMut(&mut StallDetector, u64) -> Sample) -> Option<u32> {
        let mut detector = StallDetector::default();
        (1..1000).find(|&nth| {
            let sample = sample(&mut detector, u64::from(nth));
            detector.sample(sample);
            detector.has_stalled()
        })
    }

    fn blocked(transferred: u64) -> Sample {
        Sample { transferred, is_blocked: true, had_room: false }
    }

    fn lively(nth: u64) -> Sample {
        Sample { transferred: nth << 20, is_blocked: false, had_room: true }
    }

    #[test]
    fn time_runs_only_while_the_server_waits_for_the_client() {
        assert_eq!(stalls_at(|_, _| Sample::default()), None);
        let late = stalls_at(|_, nth| if nth > 100 { blocked(0) } else { Sample::default() });
        assert_eq!(late, Some(100 + CONNECTION_STALL));
    }

    #[test]
    fn pings_are_no_progress() {
        assert_eq!(stalls_at(|_, nth| blocked(170 * nth)), Some(CONNECTION_STALL));
    }

    #[test]
    fn chunks_may_queue_for_any_time_behind_a_slow_link() {
        let slow = |detector: &mut StallDetector, nth: u64| {
            detector.begin();
            blocked(nth / 9 * PROGRESS_MIN)
        };
        assert_eq!(stalls_at(slow), None);
    }

    #[test]
    fn an_unread_stream_is_found_among_streams_that_are_read() {
        for (unread_from, expected) in [(0, None), (50, Some(50 + STREAM_STALL))] {
            let mut read = None;
            let found = stalls_at(|detector, nth| {
                if nth == unread_from {
                    detector.begin();
                }
                if let Some(sent) = read.replace(detector.begin()) {
                    detector.end(sent);
                }
                lively(nth)
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn the_pace_compares_the_rate_with_what_is_held() {
        let pace = |rate: u64, samples: u64, held| {
            let mut detector = StallDetector::default();
            assert!((1..=samples).all(|nth| detector.sample(blocked(nth * rate))));
            let pace = detector.pace(held);
            detector.sample(Sample { transferred: samples * rate, ..Sample::default() });
            assert_eq!(detector.pace(held), Pace::KeepsUp, "the server no longer waits");
            pace
        };
        assert_eq!(pace(200_000, 1, 20 << 20), Pace::KeepsUp);
        assert_eq!(pace(200_000, 2, 20 << 20), Pace::Slow);
        assert_eq!(pace(200_000, 5, 20 << 20), Pace::VerySlow);
        assert_eq!(pace(200_000, 50, 300_000), Pace::KeepsUp);
        assert_eq!(pace(2 << 20, 50, 30 << 20), Pace::Slow);
        assert_eq!(pace(2 << 20, 50, 1 << 30), Pace::VerySlow);
    }
}
