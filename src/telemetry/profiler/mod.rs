//! Profiles of this process, in pprof's format or as text.
//!
//! Only one profile can sample threads at a time. The functions that sample threads or symbolise
//! addresses are blocking.

mod debug_frames;
pub mod format;
mod sampler;
mod stacks;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustc_hash::FxHashMap;

use self::format::Builder;
use self::sampler::{PERIOD, Sampler, other_threads};
use self::stacks::Stacks;

/// The encoding of a profile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encoding {
    /// profile.proto, compressed with gzip.
    Pprof,
    Text,
}

/// Takes a CPU profile for `duration`, or until `is_cancelled`. Returns `None` if another profile
/// is in progress.
pub fn cpu(duration: Duration, is_cancelled: impl Fn() -> bool) -> Option<Vec<u8>> {
    let sampler = Sampler::start()?;
    let (started, time) = (Instant::now(), unix_nanos());
    let mut stacks = Stacks::new();
    let mut names = other_threads();
    let mut found = FxHashMap::<(Vec<u64>, i32), i64>::default();
    sampler.running(duration, is_cancelled, |copied| {
        *found.entry((stacks.unwind(copied), copied.thread)).or_default() += 1;
    });
    drop(sampler);
    names.extend(other_threads());
    let mut builder = Builder::new(&[("samples", "count"), ("cpu", "nanoseconds")]);
    let period = PERIOD.as_nanos() as i64;
    builder.taken(time, started.elapsed().as_nanos() as i64, period);
    for ((addresses, thread), count) in found {
        let locations = addresses.iter().map(|it| builder.address(&stacks, *it)).collect();
        let thread = names.get(&thread).map(String::as_str);
        builder.sample(locations, vec![count, count * period], thread);
    }
    Some(builder.pack())
}

/// Returns the stack of each thread, or `None` if another profile is in progress.
pub fn threads(encoding: Encoding) -> Option<Vec<u8>> {
    let sampler = Sampler::start()?;
    let mut stacks = Stacks::new();
    let names = other_threads();
    let mut found = Vec::new();
    sampler.everywhere(|thread, copied| {
        found.push((thread, copied.map(|copied| stacks.unwind(copied))));
    });
    drop(sampler);
    Some(match encoding {
        Encoding::Text => listed(&stacks, &names, &found),
        Encoding::Pprof => counted(&stacks, &names, &found),
    })
}

/// The placeholder for the stack of a thread that did not respond to the signal.
const HELD: &str = "[in the kernel, and not to be interrupted]";

type ThreadStack = (i32, Option<Vec<u64>>);

fn listed(stacks: &Stacks, names: &BTreeMap<i32, String>, found: &[ThreadStack]) -> Vec<u8> {
    let mut text = String::new();
    for (thread, addresses) in found {
        let name = names.get(thread).map_or("", String::as_str);
        let _ = writeln!(text, "thread {thread} ({name}):");
        match addresses {
            None => text.push_str(HELD),
            Some(addresses) => {
                for frame in addresses.iter().flat_map(|address| stacks.frames(*address)) {
                    let _ = writeln!(text, "{}\n\t{}:{}", frame.function, frame.file, frame.line);
                }
            }
        }
        text.push('\n');
    }
    text.into_bytes()
}

fn counted(stacks: &Stacks, names: &BTreeMap<i32, String>, found: &[ThreadStack]) -> Vec<u8> {
    let mut builder = Builder::new(&[("goroutine", "count")]);
    builder.comment("Threads: a Rust process has no goroutines.");
    builder.taken(unix_nanos(), 0, 1);
    for (thread, addresses) in found {
        let locations = match addresses {
            Some(addresses) => addresses.iter().map(|it| builder.address(stacks, *it)).collect(),
            None => vec![builder.named(HELD)],
        };
        builder.sample(locations, vec![1], names.get(thread).map(String::as_str));
    }
    builder.pack()
}

/// Returns the number of threads that have each thread name.
pub fn thread_counts(encoding: Encoding) -> Vec<u8> {
    let mut names = BTreeMap::<String, i64>::new();
    for name in other_threads().into_values() {
        *names.entry(name).or_default() += 1;
    }
    if encoding == Encoding::Text {
        let lines = names.iter().map(|(name, count)| format!("{count} {name}\n"));
        return lines.collect::<String>().into_bytes();
    }
    let mut builder = Builder::new(&[("threadcreate", "count")]);
    builder.comment("Threads by name: nothing notes who started them.");
    builder.taken(unix_nanos(), 0, 1);
    for (name, count) in names {
        let location = builder.named(&name);
        builder.sample(vec![location], vec![count], None);
    }
    builder.pack()
}

/// A heap profile with a single sample of `bytes`.
pub fn heap(bytes: u64, encoding: Encoding) -> Vec<u8> {
    const WHOLE: &str = "[all memory of the process: nothing notes which function asked for it]";
    if encoding == Encoding::Text {
        return format!("{bytes} bytes\n{WHOLE}\n").into_bytes();
    }
    let mut builder = Builder::new(&[("inuse_space", "bytes")]);
    builder.taken(unix_nanos(), 0, 1);
    let location = builder.named(WHOLE);
    builder.sample(vec![location], vec![i64::try_from(bytes).unwrap_or(i64::MAX)], None);
    builder.pack()
}

/// Returns the function name for each address, skipping addresses outside loaded code.
pub fn symbols(addresses: impl Iterator<Item = u64>) -> Vec<(u64, String)> {
    let stacks = Stacks::new();
    addresses
        .filter(|address| stacks.module_of(*address).is_some())
        .filter_map(|address| Some((address, stacks.frames(address).pop()?.function)))
        .collect()
}

fn unix_nanos() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}
