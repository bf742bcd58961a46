//! Runs the client program of a test case (a cell): starts it, verifies that it works, and reports
//! what survived the fault.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep};

use super::cells::{Cell, Knows};
use super::journal::{Entries, Journal, Time, now};
use super::kubernetes::Kubernetes;
use super::markers::Markers;
use super::observer::Observer;
use super::patroni::Patroni;
use super::program::{Api, Program};
use crate::kit::Process;
use crate::kit::deck::Deck;
use crate::kit::login::password;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::{TIMEOUT, wait_for};
use crate::kit::scenario::others;
use crate::kit::server::get;

pub struct Application {
    pub cell: Cell,
    pub journal: Journal,
    running: Running,
}

enum Running {
    /// The process ends with this value.
    Library {
        _process: Process,
    },
    Kubernetes(Box<Kubernetes>),
    Patroni(Patroni),
}

/// How a program proves who it is.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The user as which a library or Patroni logs in. A library finds it in `APP_USER`, and its
    /// password in `APP_PASSWORD`.
    pub user: Option<&'static str>,
    /// The CA that signs the certificate of kube-apiserver, if the members have TLS.
    pub deck: Option<Rc<Deck>>,
}

/// The command of a library's application, which is in the folder `programs`.
fn library(cell: &Cell, endpoints: &[String], user: Option<&str>) -> Command {
    let folder = cell.program.folder();
    let python = folder.join("venv/bin/python");
    let (program, before, after): (_, &[&str], &[&str]) = match cell.program {
        Program::Go | Program::Rust => (folder.join("client"), &[], &[]),
        Program::GoLogin => (folder.join("client"), &[], &["login"]),
        Program::GoPatient => (folder.join("client"), &[], &["patient"]),
        Program::PythonEtcd3 => (python, &["with_etcd3.py"], &[]),
        Program::Etcd3gw => (python, &["with_etcd3gw.py"], &[]),
        Program::Node => (needs::path("node"), &["main.js"], &[]),
        // The optimising compiler would take the CPU from the members.
        Program::Jetcd => {
            (needs::path("java"), &["-XX:TieredStopAtLevel=1", "-cp", "*:.", "Main"], &[])
        }
        Program::KubeApiserver | Program::Patroni(..) => unreachable!("it is no library"),
    };
    let mut command = Command::new(program);
    // The environment of this process must not name a proxy or change a default.
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    if let Some(user) = user {
        command.env("APP_USER", user).env("APP_PASSWORD", password(user));
    }
    command.current_dir(folder).args(before).arg(cell.name()).arg(endpoints.join(",")).args(after);
    command
}

impl Application {
    /// Starts the program of a cell whose fault strikes `member`.
    pub async fn start(cell: Cell, cluster: &Cluster, member: Node, logs: &Path) -> Application {
        let user = (cell.program.api() == Api::V3WithLogin).then_some("root");
        Application::start_with(&Credentials { user, deck: None }, cell, cluster, member, logs)
            .await
    }

    pub async fn start_with(
        credentials: &Credentials,
        cell: Cell,
        cluster: &Cluster,
        member: Node,
        logs: &Path,
    ) -> Application {
        let user = credentials.user;
        let nodes = match cell.knows {
            Knows::One => vec![member],
            Knows::Others => others(member),
            // Some programs stay on their first endpoint, and must meet the fault too.
            Knows::All => [vec![member], others(member)].concat(),
        };
        let endpoints: Vec<String> = nodes.iter().map(|node| cluster.client_url(*node)).collect();
        let journal = Journal::new(logs.join(format!("{}.journal", cell.name())));
        let running = match cell.program {
            Program::KubeApiserver => {
                let deck = credentials.deck.clone().unwrap_or_else(|| Rc::new(Deck::new()));
                Running::Kubernetes(Box::new(
                    Kubernetes::start(cluster, deck, journal.clone()).await,
                ))
            }
            Program::Patroni(..) => {
                Running::Patroni(Patroni::start(&cell, &endpoints, user, journal.clone()).await)
            }
            _ => Running::Library {
                _process: Process::spawn(library(&cell, &endpoints, user), journal.path()),
            },
        };
        Application { cell, journal, running }
    }

    pub fn patroni(&self) -> Option<&Patroni> {
        if let Running::Patroni(patroni) = &self.running { Some(patroni) } else { None }
    }

    pub fn patroni_mut(&mut self) -> Option<&mut Patroni> {
        if let Running::Patroni(patroni) = &mut self.running { Some(patroni) } else { None }
    }

    /// Reads the journal until `is_done` or the end of `patience`, and returns its last content.
    async fn read_until(&self, patience: Duration, is_done: impl Fn(&Entries) -> bool) -> Entries {
        let deadline = Instant::now() + patience;
        loop {
            let entries = self.journal.read();
            if is_done(&entries) || Instant::now() > deadline {
                return entries;
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Waits until calls succeed, the watch delivers, and the cluster has the keys that are held.
    pub async fn wait_working(&self, observer: &Observer) {
        let works = |entries: &Entries| {
            entries.calls.values().filter(|call| call.has_succeeded()).count() >= 5
                && (!entries.held.contains_key("watch") || !entries.markers.is_empty())
        };
        let entries = self.read_until(TIMEOUT, works).await;
        let journal = self.journal.path().display();
        assert!(works(&entries) && entries.lost.is_empty(), "it does not work: see {journal}");
        for key in entries.held.values().filter(|key| !key.is_empty()) {
            let left = observer.time_to_live(key).await;
            assert!(left.is_some_and(|(_, seconds)| seconds > 0), "{key} has no lease");
        }
    }

    /// Waits for calls that begin from now on, and succeed.
    pub async fn makes_calls(&self, patience: Duration) -> Result<(), String> {
        let since = now();
        let entries = self.read_until(patience, |it| it.has_succeeded_since(since)).await;
        let errors = entries.calls.values().filter_map(|it| Some((it.began, it.error.as_ref()?)));
        let last = errors.max().map_or("no call has ended", |(_, error)| error);
        entries.has_succeeded_since(since).then_some(()).ok_or(last.to_owned())
    }

    /// Lets the application make its large puts, and waits for their end.
    pub async fn burst(&self, observer: &Observer) {
        wait_for("a marker", || observer.put_marker(0, self.cell.name())).await;
        let entries = self.read_until(3 * TIMEOUT, |entries| entries.has_ended_burst).await;
        assert!(entries.has_ended_burst, "no end of the puts: {}", self.journal.path().display());
    }

    /// Waits for the end of the calls that have begun in `window`.
    pub async fn wait_answers(&self, window: &Range<Time>, patience: Duration) -> Entries {
        self.read_until(patience, |entries| {
            entries.calls.values().all(|call| call.ended.is_some() || !window.contains(&call.began))
        })
        .await
    }

    /// For each thing that was held, the proof that it is kept or the reason why it counts as lost.
    pub async fn verdicts(
        &self,
        observer: &Observer,
        markers: &Markers,
        patience: Duration,
    ) -> BTreeMap<String, Result<(), String>> {
        let Entries { held, lost, .. } = self.journal.read();
        let verdict = async |what: &String, key: &String| match &self.running {
            _ if lost.contains_key(what) => Err(lost[what].clone()),
            Running::Patroni(patroni) => patroni.keeps_role().await,
            Running::Kubernetes(kubernetes) => {
                self.keeps_watch(&kubernetes.markers, patience).await
            }
            Running::Library { .. } if what == "watch" => self.keeps_watch(markers, patience).await,
            Running::Library { .. } => observer.sees_renewal(key).await,
        };
        let found = join_all(held.iter().map(|(what, key)| verdict(what, key))).await;
        let mut verdicts: BTreeMap<_, _> = held.into_keys().zip(found).collect();
        // An application that was told of a loss stops its work, whatever the cluster still has.
        verdicts.extend(self.journal.read().lost.into_iter().map(|(what, why)| (what, Err(why))));
        verdicts
    }

    /// How the program has lost its session, lock or role, if it has by now. This needs no quorum:
    /// `member` answers from what it has applied.
    pub async fn lost_lease(&self, member: &Client) -> Option<String> {
        if let Some(patroni) = self.patroni() {
            return patroni.demotion();
        }
        let Entries { held, lost, .. } = self.journal.read();
        for (what, key) in held.into_iter().filter(|(_, key)| !key.is_empty()) {
            if let Some(why) = lost.get(&what) {
                return Some(format!("it has given up its {what}: {why}"));
            }
            let request = pb::RangeRequest { serializable: true, ..get(&key) };
            if member.range(request).await.expect("the member runs").count == 0 {
                return Some(format!("the lease of its {what} has ended"));
            }
        }
        None
    }

    async fn keeps_watch(&self, markers: &Markers, patience: Duration) -> Result<(), String> {
        let written = markers.until_now().await;
        let has_ended = |entries: &Entries| {
            entries.markers.last() >= written.last() || entries.lost.contains_key("watch")
        };
        let delivered = self.read_until(patience, has_ended).await.markers;
        match written.iter().find(|marker| **marker > delivered[0] && !delivered.contains(marker)) {
            Some(marker) => Err(format!("it has not delivered marker {marker}")),
            None => Ok(()),
        }
    }
}
