//! The users, addresses and key prefixes with the highest cost in a recent window, in fixed memory.
//!
//! Each list is a weighted Space-Saving sketch: a new name replaces the cheapest one, and inherits
//! its weight as an error bound. The sketch is set-associative, so an update needs neither a heap
//! nor an allocation. A name is certain to stay if it has more than 1/16 of its set's weight. With
//! evenly spread names, that is 1/256 of the total.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::AddAssign;
use std::time::Duration;

use rustc_hash::FxBuildHasher;

use super::Cost;

const SETS: usize = 16;
const WAYS: usize = 16;
/// A report covers the current interval and the one before it.
const INTERVAL_SECONDS: u64 = 30;
/// Even an empty request takes about as much CPU as sending this many bytes. Without this fixed
/// weight, a flood of gets would not show.
pub const REQUEST_WEIGHT: u64 = 4 << 10;
/// Longer names are truncated.
const NAME_MAX: usize = 64;
/// The number of path segments in a prefix. Two segments identify a Kubernetes resource type, and
/// are the same for all pages of a list.
const PREFIX_SEGMENTS: usize = 2;

/// A user, an address or a prefix, stored inline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Name {
    bytes: [u8; NAME_MAX],
    len: u8,
    hash: u32,
}

impl Name {
    pub fn new(name: &[u8]) -> Self {
        let name = &name[..name.len().min(NAME_MAX)];
        let mut bytes = [0; NAME_MAX];
        bytes[..name.len()].copy_from_slice(name);
        Name { bytes, len: name.len() as u8, hash: FxBuildHasher.hash_one(name) as u32 }
    }

    /// Returns the first two directories of `key`, or the key itself if it has no directory.
    pub fn prefix_of(key: &[u8]) -> Self {
        let key = &key[..key.len().min(NAME_MAX)];
        let slashes = (1..key.len()).filter(|&at| key[at] == b'/');
        Name::new(slashes.take(PREFIX_SEGMENTS).last().map_or(key, |at| &key[..=at]))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    fn set(&self) -> usize {
        self.hash as usize % SETS
    }
}

impl Default for Name {
    fn default() -> Self {
        Name::new(b"")
    }
}

/// The names that a piece of work is attributed to. An unknown name is empty.
#[derive(Clone, Copy, Default, Debug)]
pub struct Labels {
    pub user: Name,
    pub address: Name,
    pub prefix: Name,
}

impl Labels {
    /// An authenticated user replaces the name in the connection's certificate.
    #[must_use]
    pub fn with_user(self, user: Option<&str>) -> Self {
        Labels { user: user.map_or(self.user, |name| Name::new(name.as_bytes())), ..self }
    }

    #[must_use]
    pub fn with_key(self, key: &[u8]) -> Self {
        Labels { prefix: Name::prefix_of(key), ..self }
    }
}

/// An amount of work.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Usage {
    pub requests: u64,
    pub keys: u64,
    pub bytes: u64,
    /// The sum of [`Cost::weight`], plus a fixed weight for each request.
    pub weight: u64,
    pub lease_grants: u64,
}

impl Usage {
    /// The usage of receiving a request of this many bytes, before it is executed.
    pub fn request(bytes: usize) -> Self {
        let cost = Cost { keys: 0, bytes: bytes as u64 };
        Usage { requests: 1, weight: REQUEST_WEIGHT + cost.weight(), ..Usage::more(cost) }
    }

    /// Further usage of a request that is already counted: its reply, or a message of its stream.
    pub fn more(cost: Cost) -> Self {
        Usage { keys: cost.keys, bytes: cost.bytes, weight: cost.weight(), ..Usage::default() }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        self.requests += other.requests;
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.weight += other.weight;
        self.lease_grants += other.lease_grants;
    }
}

/// One set of the sketch. It uses parallel arrays, so that a search reads few cache lines.
#[derive(Clone, Default)]
struct Set {
    hashes: [u32; WAYS],
    /// Upper bounds: each entry's weight plus the weight inherited from the entries it evicted.
    bounds: [u64; WAYS],
    entries: [(Name, Usage); WAYS],
}

impl Set {
    fn find(&self, name: &Name) -> Option<usize> {
        (0..WAYS).find(|&way| self.hashes[way] == name.hash && self.entries[way].0 == *name)
    }

    fn cheapest(&self) -> usize {
        (0..WAYS).min_by_key(|&way| self.bounds[way]).expect("a set has ways")
    }

    fn add(&mut self, name: &Name, usage: Usage) {
        let way = self.find(name).unwrap_or_else(|| {
            let way = self.cheapest();
            self.hashes[way] = name.hash;
            self.entries[way] = (*name, Usage::default());
            way
        });
        self.bounds[way] += usage.weight;
        self.entries[way].1 += usage;
    }

    /// Returns an upper bound for the weight of `name`.
    fn bound(&self, name: &Name) -> u64 {
        self.bounds[self.find(name).unwrap_or_else(|| self.cheapest())]
    }
}

#[derive(Clone)]
struct Sketch(Vec<Set>);

impl Default for Sketch {
    fn default() -> Self {
        Sketch(vec![Set::default(); SETS])
    }
}

#[derive(Clone, Default)]
struct Interval {
    number: u64,
    total: Usage,
    /// One sketch each for users, addresses and prefixes.
    sketches: [Sketch; 3],
}

/// The recent work of one thread, in some 175 KiB. [`Report::of`] merges the data of all threads.
#[derive(Clone, Default)]
pub struct Top([Interval; 2]);

impl Top {
    /// Records work that was done at uptime `now`, which must never decrease.
    pub fn record(&mut self, now: Duration, labels: &Labels, usage: Usage) {
        let number = now.as_secs() / INTERVAL_SECONDS;
        let interval = &mut self.0[(number % 2) as usize];
        if interval.number != number {
            (interval.number, interval.total) = (number, Usage::default());
            interval.sketches.iter_mut().for_each(|sketch| sketch.0.fill(Set::default()));
        }
        interval.total += usage;
        let names = [&labels.user, &labels.address, &labels.prefix];
        for (sketch, name) in interval.sketches.iter_mut().zip(names) {
            sketch.0[name.set()].add(name, usage);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub name: Name,
    /// A lower bound.
    pub usage: Usage,
    /// The true weight is at most this much higher.
    pub error: u64,
}

/// The lists, highest weight first.
#[derive(Debug)]
pub struct Report {
    pub window: Duration,
    /// The exact total of all work in the window.
    pub total: Usage,
    pub users: Vec<Row>,
    pub addresses: Vec<Row>,
    pub prefixes: Vec<Row>,
}

impl Report {
    /// Reports on the last 30 to 60 seconds before uptime `now`, with at most `limit` rows in each
    /// list.
    pub fn of(threads: &[Top], now: Duration, limit: usize) -> Report {
        let first = (now.as_secs() / INTERVAL_SECONDS).saturating_sub(1);
        let recent = threads.iter().flat_map(|top| &top.0).filter(|each| each.number >= first);
        let mut total = Usage::default();
        recent.clone().for_each(|interval| total += interval.total);
        let [users, addresses, prefixes] = std::array::from_fn(|list| {
            let sketches: Vec<_> = recent.clone().map(|each| &each.sketches[list]).collect();
            merge(&sketches, limit)
        });
        let window = now - Duration::from_secs(first * INTERVAL_SECONDS);
        Report { window, total, users, addresses, prefixes }
    }
}

fn merge(sketches: &[&Sketch], limit: usize) -> Vec<Row> {
    let mut sums = BTreeMap::<&Name, Usage>::new();
    let entries = sketches.iter().flat_map(|sketch| &sketch.0).flat_map(|set| &set.entries);
    for (name, usage) in entries.filter(|(_, usage)| *usage != Usage::default()) {
        *sums.entry(name).or_default() += *usage;
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, usage)| Reverse(usage.weight));
    let row = |(name, usage): (&Name, Usage)| {
        let bound: u64 = sketches.iter().map(|sketch| sketch.0[name.set()].bound(name)).sum();
        Row { name: *name, usage, error: bound - usage.weight }
    };
    sums.into_iter().take(limit).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> Labels {
        Labels { user: Name::new(name.as_bytes()), ..Labels::default() }
    }

    /// Records random requests on three threads, over two intervals. Returns the report and the
    /// exact sums.
    fn run(
        seed: u64,
        pick: impl Fn(&mut fastrand::Rng, u64) -> u64,
    ) -> (Report, BTreeMap<Name, Usage>) {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut threads, mut exact) = (vec![Top::default(); 3], BTreeMap::<Name, Usage>::new());
        for ms in 0..50_000 {
            let labels = user(&format!("user-{}", pick(&mut random, ms)));
            let mut usage = Usage::request(random.usize(..100));
            usage += Usage::more(Cost { keys: random.u64(..10), bytes: random.u64(..9000) });
            threads[random.usize(..3)].record(Duration::from_millis(ms), &labels, usage);
            *exact.entry(labels.user).or_default() += usage;
        }
        (Report::of(&threads, Duration::from_secs(50), usize::MAX), exact)
    }

    #[test]
    fn few_names_are_counted_exactly() {
        let (report, exact) = run(0, |random, _| random.u64(..60));
        assert!(report.users.iter().all(|row| row.error == 0));
        assert_eq!(exact, report.users.iter().map(|row| (row.name, row.usage)).collect());
        assert_eq!(report.total.requests, 50_000);
        assert_eq!((report.addresses.len(), report.addresses[0].usage), (1, report.total));
    }

    #[test]
    fn heavy_hitters_among_many_names_are_found_within_their_bounds() {
        for seed in 0..5 {
            // The names follow a Zipf distribution, plus one that appears only once the sketches
            // are full.
            let (report, exact) = run(seed, |random, ms| match ms > 45_000 && random.bool() {
                true => 0,
                false => 1e6_f64.powf(random.f64()) as u64,
            });
            let total = report.total.weight;
            assert_eq!(total, exact.values().map(|usage| usage.weight).sum::<u64>());
            assert!(exact.len() > 10 * report.users.len(), "seed {seed}");
            assert!(report.users.is_sorted_by_key(|row| Reverse(row.usage.weight)));
            for row in &report.users {
                let bounds = row.usage.weight..=row.usage.weight + row.error;
                assert!(bounds.contains(&exact[&row.name].weight), "seed {seed}: {row:?}");
                assert!(row.error < total / 200, "seed {seed}: {row:?}");
            }
            let heavy: Vec<_> = exact.iter().filter(|(_, sum)| sum.weight > total / 100).collect();
            assert!(heavy.len() >= 5, "seed {seed}");
            for (name, _) in heavy {
                assert!(report.users[..10].iter().any(|row| row.name == *name), "seed {seed}");
            }
        }
    }

    #[test]
    fn old_work_leaves_the_window_also_on_an_idle_thread() {
        let mut threads = [Top::default()];
        for (seconds, recorded, window, listed) in [
            (10, Some("a"), 10, "a"),
            (59, Some("b"), 59, "ab"),
            (60, None, 30, "b"),
            (61, Some("c"), 31, "bc"),
            (120, None, 30, ""),
            (615, Some("d"), 45, "d"),
        ] {
            let now = Duration::from_secs(seconds);
            if let Some(name) = recorded {
                threads[0].record(now, &user(name), Usage::request(1));
            }
            let report = Report::of(&threads, now, 9);
            let names: Vec<_> = report.users.iter().map(|row| row.name.as_bytes()).collect();
            assert_eq!((report.window.as_secs(), &names.concat()[..]), (window, listed.as_bytes()));
            assert_eq!(report.total.requests, listed.len() as u64);
        }
    }

    #[test]
    fn a_prefix_has_at_most_two_directories() {
        let long = "k".repeat(100) + "/";
        for (key, prefix) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/health", "/registry/"),
            ("a/b/c/d", "a/b/"),
            ("/flat", "/flat"),
            ("", ""),
            (&long, &long[..NAME_MAX]),
        ] {
            assert_eq!(Name::prefix_of(key.as_bytes()).as_bytes(), prefix.as_bytes());
        }
    }
}
