//! Classifies a client as stalled, slow or keeping up.
//!
//! Time is counted in samples, which the connection's own thread takes once a second. A late sample
//! still counts once, so the server's delays are never held against a client.

/// A connection counts as stalled after this many samples without progress. TCP and HTTP/2 open
/// their windows in steps of some 100 KiB, so a slow reader shows no progress for seconds.
const CONNECTION_STALL: u32 = 10;
/// A single stream counts as stalled after this many samples. The limit is higher because a
/// stream's window opens in larger steps, and disconnecting also ends the connection's other calls.
const STREAM_STALL: u32 = 30;
/// The fewest bytes that count as progress. Ping acknowledgements alone stay below this.
const PROGRESS_MIN: u64 = 4 << 10;

/// A client that keeps up transfers as many bytes as it holds within this many samples.
const SLOW: usize = 2;
/// The corresponding number of samples for [`Pace::VerySlow`].
const VERY_SLOW: usize = 5;
/// A client that transfers this many bytes per sample is not very slow, provided that it frees its
/// memory within [`WAIT_MAX`] samples.
const RATE_ASSURED: usize = 1 << 20;
const WAIT_MAX: usize = 20;

/// How soon a client frees its memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pace {
    KeepsUp,
    /// Other clients should not have to wait for this client's memory.
    Slow,
    /// The client may be disconnected if there is no other way to unblock other clients.
    VerySlow,
}

/// One direction of a connection, at the time of a sample.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    /// Bytes transferred since the connection began.
    pub transferred: u64,
    /// Whether the socket or the connection's flow-control window is full.
    pub is_blocked: bool,
    /// Whether the connection had spare capacity since the last sample. If so, any pending data was
    /// blocked by its own stream.
    pub had_room: bool,
}

/// A handle for one period in which the server waits for the client.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    generation: usize,
}

/// Monitors one direction of a connection.
///
/// Waits are counted in two generations. A new generation begins when all waits of the older one
/// have ended, so `age` is a lower bound for the longest wait, and no list of waits is needed.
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
    /// The number of consecutive samples at which the server was waiting for the client.
    samples_waiting: usize,
}

impl StallDetector {
    /// Records that the server starts waiting for the client to accept a chunk or to send more of a
    /// message.
    pub fn begin(&mut self) -> Wait {
        self.waits[self.young] += 1;
        Wait { generation: self.young }
    }

    pub fn end(&mut self, wait: Wait) {
        self.waits[wait.generation] -= 1;
    }

    /// Records a sample. Returns whether the server is still waiting for the client, in which case
    /// another sample is due.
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

    /// Returns the number of the first sample that detects a stall.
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
