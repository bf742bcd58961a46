//! Tests `ctl ok-to-stop`, `ctl member roll` and `ctl member replace`, and the safety check that
//! they share.

mod certificates;
mod identity;
mod lock;
mod replace;
mod roll;
mod slips;
mod starts;
mod verdict;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use launcher::Process;
use pki::Leaf;

use crate::features::migration::endpoints;
use crate::kit::deadlines::TIMEOUT;
use crate::kit::deck::Deck;
use crate::kit::process::binary;
use crate::kit::record::Load;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::secure::Secure;
use crate::kit::rig::wait_for;

/// For tests of the steps. Only those of the verdict need the default.
const BRIEF: &str = "--stable-for=1s";

/// Starts members of `etcd`, or else of Quorate. Each has a peer certificate under its name in
/// `deck`.
pub async fn with_peer_tls(deck: &Deck, etcd: Option<&Path>, members: usize) -> Cluster {
    let mut cluster = prepare_peer_tls(deck, etcd, members, true);
    cluster.heal();
    cluster.wait_ready().await;
    cluster
}

/// Proxies can cut links, but make each dial costly, and refuse those of a rehearsal.
fn prepare_peer_tls(deck: &Deck, etcd: Option<&Path>, members: usize, is_direct: bool) -> Cluster {
    let args = |node| {
        let name = format!("m{node}");
        deck.peer_args(&deck.write(&deck.signer.issue(&Leaf::named(&name)), &name))
    };
    let options = Options {
        binary: etcd.map(Path::to_owned),
        is_direct,
        own_args: (0..members).map(args).collect(),
        secure: Some(Secure { client: None, peers: true }),
        ..Options::default()
    };
    Cluster::prepare(Program::Quorate, members, options)
}

fn light_load() -> Load {
    Load { clients_per_member: 1, ..Load::default() }
}

/// A `quorate ctl` that runs beside the clients of a test.
struct Ctl(Process);

impl Ctl {
    fn start(cluster: &Cluster, args: &[&str]) -> Ctl {
        Ctl::at(&endpoints(&cluster.client_ports()), args)
    }

    /// `endpoints` is the flag.
    fn at(endpoints: &str, args: &[&str]) -> Ctl {
        let mut command = Command::new(binary());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.args(["ctl", endpoints, "--dial-timeout=5s"]).args(args);
        Ctl(Process::capture(&mut command))
    }

    async fn prints(&self, text: &str) {
        wait_for(text, || async {
            let log = self.0.log();
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Returns the exit code and both outputs.
    async fn end(mut self) -> (i32, String) {
        let ended = move || (self.0.join().code().unwrap(), self.0.log());
        tokio::task::spawn_blocking(ended).await.unwrap()
    }

    async fn fails(self, why: &str) -> String {
        let (code, log) = self.end().await;
        assert!(code != 0 && log.contains(why), "{code}: {log}");
        log
    }

    async fn succeeds(self) -> String {
        let (code, log) = self.end().await;
        assert_eq!(code, 0, "{log}");
        log
    }
}

/// The flag that lets a command wait for a verdict as long as the test does.
fn long_wait() -> String {
    format!("--wait={}s", TIMEOUT.as_secs())
}

/// Waits until members that have just started have all dialled each other.
async fn wait_proved(cluster: &Cluster) {
    let args = ["ok-to-stop", "m0", "--strict", "--stable-for=0s", &long_wait()];
    Ctl::start(cluster, &args).succeeds().await;
}

/// Prints the result of `try_seed` for the seeds that the variables `NAME_SEED`, `NAME_STATES` and
/// `NAME_AT_ONCE` choose.
fn try_seeds(name: &str, states: u64, try_seed: fn(u64) -> String) {
    let first = seeded::seed(&format!("{name}_SEED")) % (1 << 32);
    let end = first + seeded::env_number(&format!("{name}_STATES"), states);
    let next = AtomicU64::new(first);
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in seeds.take_while(|seed| *seed < end) {
            let named = std::thread::Builder::new().name(format!("{name}_SEED={seed}"));
            println!("{}", named.spawn(move || try_seed(seed)).unwrap().join().unwrap());
        }
    };
    let at_once = seeded::env_number(&format!("{name}_AT_ONCE"), 3);
    std::thread::scope(|scope| (0..at_once).for_each(|_| drop(scope.spawn(work))));
}

#[test]
fn a_mistyped_subcommand_fails() {
    for line in ["member ok-to-stop m2", "limit rm flood", "member remve 1", "endpoint helth"] {
        let output = crate::features::migration::ctl(&[crate::kit::ports::free_port()], line, "");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && said.contains("unknown command"), "{output:?}");
    }
}

#[test]
fn strict_waits_for_a_member_that_is_not_back_yet() {
    needs::require!(Slow);
    crate::kit::rig::run(async {
        let mut cluster = crate::features::migration::start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        cluster.kill(2);
        let strict = Ctl::start(&cluster, &["ok-to-stop", "m2", "--strict", BRIEF, &long_wait()]);
        strict.prints("One more failure stops the cluster").await;
        cluster.run(2);
        strict.succeeds().await;
    });
}
