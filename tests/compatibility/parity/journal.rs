//! Parses the journal file in which a client application reports what it does and observes.
//!
//! Each line begins with the Unix time in milliseconds. Other lines, such as a library's log, are
//! ignored.
//!
//! | text | meaning |
//! | --- | --- |
//! | `holds WHAT [KEY]` | It has a `session`, `lock`, `watch` or `role`. KEY has the lease. |
//! | `lost WHAT REASON` | It has learnt that this is gone. |
//! | `call N`, `ok N`, `failed N ERROR` | A call has begun or ended. All `holds` come first. |
//! | `event VALUE` | Its watch has delivered a value of the key `marker`. |
//! | `burst` | Its 150 large puts have ended. Its own name as a marker starts them. |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// A Unix time in milliseconds.
pub type Time = u128;

pub fn now() -> Time {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_millis()
}

#[derive(Clone)]
pub struct Journal(PathBuf);

pub struct Call {
    pub began: Time,
    pub ended: Option<Time>,
    pub error: Option<String>,
}

impl Call {
    pub fn has_succeeded(&self) -> bool {
        self.ended.is_some() && self.error.is_none()
    }
}

/// The content of a journal.
#[derive(Default)]
pub struct Entries {
    /// The keys by what is held. They are empty for a watch and a role.
    pub held: BTreeMap<String, String>,
    /// The reasons by what is lost.
    pub lost: BTreeMap<String, String>,
    pub calls: BTreeMap<String, Call>,
    pub markers: Vec<u64>,
    pub has_ended_burst: bool,
}

impl Journal {
    pub fn new(path: PathBuf) -> Journal {
        File::create(&path).unwrap();
        Journal(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Adds a line for a program that cannot report by itself.
    pub fn say(&self, text: &str) {
        let line = format!("{} {}\n", now(), text.replace('\n', " "));
        File::options().append(true).open(&self.0).unwrap().write_all(line.as_bytes()).unwrap();
    }

    /// Makes a call for such a program.
    pub async fn call(&self, number: u64, call: impl Future<Output = Result<(), String>>) {
        self.say(&format!("call {number}"));
        match call.await {
            Ok(()) => self.say(&format!("ok {number}")),
            Err(error) => self.say(&format!("failed {number} {error}")),
        }
    }

    pub fn read(&self) -> Entries {
        Entries::parse(&String::from_utf8_lossy(&fs::read(&self.0).unwrap()))
    }
}

impl Entries {
    /// Whether several calls that began after `since` have succeeded.
    pub fn has_succeeded_since(&self, since: Time) -> bool {
        self.calls.values().filter(|call| call.began > since && call.has_succeeded()).count() >= 5
    }

    pub fn parse(text: &str) -> Entries {
        let mut entries = Entries::default();
        // The last line may still be incomplete.
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let mut words = line.splitn(4, ' ');
            let Some(Ok(time)) = words.next().map(str::parse) else { continue };
            let [kind, subject, rest] = [(); 3].map(|()| words.next().unwrap_or_default());
            match kind {
                "holds" => {
                    entries.held.insert(subject.into(), rest.into());
                }
                "lost" => {
                    entries.lost.entry(subject.into()).or_insert_with(|| rest.into());
                }
                "call" => {
                    let call = Call { began: time, ended: None, error: None };
                    entries.calls.insert(subject.into(), call);
                }
                "ok" | "failed" => {
                    let call = entries.calls.get_mut(subject).expect("the call has begun");
                    call.ended = Some(time);
                    call.error = (kind == "failed").then(|| rest.into());
                }
                "event" => entries.markers.extend(subject.parse::<u64>().ok()),
                "burst" => entries.has_ended_burst = true,
                _ => {}
            }
        }
        entries
    }
}

#[test]
fn only_a_complete_answer_counts() {
    needs::require!(Slow);
    let entries =
        Entries::parse("1 call 1\n2 call 2\n3 call 3\nnoise\n4 ok 1\n5 failed 2 a b\n6 ok 3");
    let succeeded: Vec<bool> = entries.calls.values().map(Call::has_succeeded).collect();
    assert_eq!(succeeded, [true, false, false]);
    assert_eq!(entries.calls["2"].error.as_deref(), Some("a b"));
}
