//! A cluster with programs that log in, and what its operator does: swap the members by
//! docs/operations/migration.md, make the tokens useless, and restart the programs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;

use super::login::{Login, USER};
use crate::compatibility::parity::application::{Application, Credentials};
use crate::compatibility::parity::cells::Cell;
use crate::compatibility::parity::journal::now;
use crate::compatibility::parity::markers::Markers;
use crate::compatibility::parity::observer::Observer;
use crate::compatibility::parity::outcome::Outcome;
use crate::features::limits::Ctl;
use crate::features::migration::endpoints;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::shows;
use crate::kit::login::password;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program as Members;
use crate::kit::rig::{TIMEOUT, wait_for};

pub const OPEN_LIST: &str = "--member-list-without-login";
/// What a program has lost if it does not work after its own restart.
pub const START: &str = "start";
/// The end of the name of a thing that is judged after its program's token has become useless.
pub const WITH_OLD_TOKEN: &str = " with an old token";
/// The member that is swapped first, and on which each program begins.
const FIRST: Node = 0;

type Verdicts = BTreeMap<String, Result<(), String>>;

pub struct Deployment {
    applications: Vec<Application>,
    markers: Markers,
    observer: Observer,
    cluster: Cluster,
    ctl: Ctl,
    login: Login,
    credentials: Credentials,
    logs: PathBuf,
}

/// What was known after the first swap.
pub struct Warning {
    /// The cells whose program got no list of members from the swapped member.
    pub refused: Vec<Cell>,
    /// The output of `doctor`.
    pub report: String,
}

/// `quorate ctl` on all members, as root.
fn ctl(cluster: &Cluster, login: Login, credentials: &Credentials) -> Ctl {
    let mut flags = [&[endpoints(&cluster.client_ports())], &ctl_timeouts()[..]].concat();
    if login != Login::Unused {
        flags.push(format!("--user=root:{}", password("root")));
    }
    if let Some(deck) = &credentials.deck {
        flags.extend(shows(&deck.ca, &deck.write(&deck.user, "operator")));
    }
    Ctl(flags)
}

async fn add_users(ctl: &Ctl) {
    for line in [
        &format!("user add {USER}:{}", password(USER)),
        "role add keys",
        "role grant-permission keys readwrite ! --from-key",
        &format!("user grant-role {USER} keys"),
        // kube-apiserver compacts, which only root may do.
        "user add kube-apiserver --no-password",
        "user grant-role kube-apiserver root",
    ] {
        ctl.ok(line).await;
    }
}

/// Writes markers, and turns to the next member with a new token after each failure.
fn write_markers(mut observer: Observer, login: Login, members: usize) -> Markers {
    let mut node = FIRST;
    Markers::start(async move |number: u64| {
        let is_written = observer.put_marker(node, number.to_string()).await.is_ok();
        if !is_written {
            node = (node + 1) % members;
            log_in(&mut observer, login, node).await;
        }
        is_written
    })
}

async fn log_in(observer: &mut Observer, login: Login, node: Node) {
    if login != Login::Unused {
        observer.log_in(node).await;
    }
}

impl Deployment {
    /// Starts `members` of `binary` with these further flags, and waits until the programs work.
    pub async fn start(
        (binary, flags): (&Path, &[&str]),
        members: usize,
        login: Login,
        cells: &[Cell],
        logs: PathBuf,
    ) -> Deployment {
        fs::remove_dir_all(&logs).ok();
        fs::create_dir_all(logs.join("restarted")).unwrap();
        let (options, credentials) = login.prepare(&logs);
        let options = Options { binary: Some(binary.into()), is_direct: true, ..options };
        let cluster = Cluster::start(Members::Quorate, members, options.with(flags)).await;
        let (mut observer, ctl) = (Observer::new(&cluster), ctl(&cluster, login, &credentials));
        if login != Login::Unused {
            observer.require_login().await;
            add_users(&ctl).await;
            observer.log_in(FIRST).await;
        }
        let markers = write_markers(observer.clone(), login, members);
        let mut applications = Vec::new();
        for cell in cells {
            let it = Application::start_with(&credentials, *cell, &cluster, FIRST, &logs).await;
            it.wait_working(&observer).await;
            applications.push(it);
        }
        Deployment { applications, markers, observer, cluster, ctl, login, credentials, logs }
    }

    /// Adds a line to `steps.log`, by whose times the other logs can be read.
    fn note(&self, text: &str) {
        let path = self.logs.join("steps.log");
        let earlier = fs::read_to_string(&path).unwrap_or_default();
        fs::write(path, format!("{earlier}{} {text}\n", now())).unwrap();
    }

    /// Takes the steps of "Swapping a member". Without `quorate`, the same etcd starts again.
    async fn swap_member(&mut self, node: Node, quorate: Option<&Path>, flags: &[&str]) {
        log_in(&mut self.observer, self.login, node).await;
        if self.observer.leader_among(&[0, 1, 2]).await.0 == node {
            self.observer.let_lead((node + 1) % 3).await;
        }
        let name = self.cluster.members[node].name.clone();
        self.ctl.ok(&format!("ok-to-stop {name} --lock 15m --wait 10m")).await;
        self.note(&format!("{name} stops"));
        self.cluster.terminate(node).await;
        if let Some(quorate) = quorate {
            let member = &mut self.cluster.members[node];
            member.binary = Some(quorate.into());
            member.args = flags.iter().map(ToString::to_string).collect();
        }
        self.cluster.run(node);
        log_in(&mut self.observer, self.login, node).await;
        self.observer.wait_serving(node).await;
        self.note(&format!("{name} serves with {:?}", self.cluster.members[node].args));
    }

    /// Runs each Patroni's tool on the swapped member, and then `doctor`. A Patroni that runs has
    /// left this member, and asks for the list with its token.
    async fn look_for_refusals(&self) -> Warning {
        let endpoint = self.cluster.client_url(FIRST);
        let mut refused = Vec::new();
        for application in self.applications.iter().filter(|_| self.login != Login::Unused) {
            let Some(patroni) = application.patroni() else { continue };
            let log = application.journal.path().with_extension("patronictl.log");
            if !patroni.tool_finds_members(&endpoint, &log).await {
                refused.push(application.cell);
            }
        }
        let (_, out, errors) = self.ctl.run("doctor").await;
        self.note(&format!("doctor says:\n{out}{errors}"));
        Warning { refused, report: out }
    }

    /// Swaps all members, and follows the advice of `doctor` after the first. That member restarts
    /// for it in every run, so that the control has the same restarts.
    pub async fn swap(&mut self, quorate: Option<&Path>, flags: &[&str]) -> Warning {
        self.swap_member(FIRST, quorate, flags).await;
        let warning = self.look_for_refusals().await;
        let advised = warning.report.contains(OPEN_LIST).then_some(OPEN_LIST);
        let flags = Vec::from_iter(flags.iter().copied().chain(advised));
        for node in 0..3 {
            self.swap_member(node, quorate, &flags).await;
        }
        if quorate.is_some() {
            let (_, report, _) = self.ctl.run("doctor").await;
            self.note(&format!("doctor says:\n{report}"));
            assert!(report.contains("The way back to etcd 3."), "{report}");
        }
        warning
    }

    /// Whether the program still makes calls, and has what it has held.
    async fn verdicts(&self, application: &Application) -> Verdicts {
        if let Some(patroni) = application.patroni() {
            // The next renewal may be of a cycle that has begun before the last step.
            patroni.keeps_role().await.ok();
        }
        let (calls, mut verdicts) = tokio::join!(
            application.makes_calls(TIMEOUT),
            application.verdicts(&self.observer, &self.markers, TIMEOUT)
        );
        verdicts.insert("calls".to_owned(), calls);
        verdicts
    }

    /// The verdicts of each program. They are empty unless it `is_judged`.
    async fn all_verdicts(&mut self, is_judged: fn(&Application) -> bool) -> Vec<Verdicts> {
        log_in(&mut self.observer, self.login, FIRST).await;
        let judge = async |it| {
            if is_judged(it) { self.verdicts(it).await } else { Verdicts::new() }
        };
        join_all(self.applications.iter().map(judge)).await
    }

    /// Makes the tokens of the programs useless, and judges them again.
    async fn verdicts_with_old_tokens(&mut self) -> Vec<Verdicts> {
        match self.login {
            Login::SignedTokens => {
                self.note("a role is added");
                self.ctl.ok("role add other").await;
                self.all_verdicts(|_| true).await
            }
            // Patroni logs in only when it is refused, so this is the same to it as an expiry.
            Login::SimpleTokens => {
                self.note("the password is set anew");
                self.observer.renew_password(USER).await;
                self.all_verdicts(|it| it.patroni().is_some()).await
            }
            Login::Unused | Login::Certificate => Vec::new(),
        }
    }

    /// Restarts a program with the same settings, and waits until it works.
    async fn restart(&self, mut application: Application) -> Result<(), String> {
        let (cell, logs) = (application.cell, self.logs.join("restarted"));
        if let Some(patroni) = application.patroni_mut() {
            patroni.restart(&logs.join(format!("{}.log", cell.name()))).await;
        } else {
            let held = application.journal.read().held;
            drop(application);
            for key in held.values().filter(|key| !key.is_empty()) {
                wait_for("the lease of a stopped program to expire", || async {
                    let left = self.observer.time_to_live(key).await;
                    left.map_or(Ok(()), |(_, seconds)| Err(format!("{key} has {seconds} s")))
                })
                .await;
            }
            application =
                Application::start_with(&self.credentials, cell, &self.cluster, FIRST, &logs).await;
        }
        // A library makes its first call when it has its lock and its watch.
        application.makes_calls(TIMEOUT).await
    }

    /// Judges the running programs, also with old tokens, and restarts them. The outcomes are in
    /// the order of the cells.
    pub async fn outcomes(mut self) -> Vec<Outcome> {
        let mut all = self.all_verdicts(|_| true).await;
        for (verdicts, later) in all.iter_mut().zip(self.verdicts_with_old_tokens().await) {
            verdicts.extend(later.into_iter().map(|(what, it)| (what + WITH_OLD_TOKEN, it)));
        }
        self.note("the programs restart");
        let applications = std::mem::take(&mut self.applications);
        let starts = join_all(applications.into_iter().map(|it| self.restart(it))).await;
        let outcome = |(mut verdicts, start): (Verdicts, _)| {
            verdicts.insert(START.to_owned(), start);
            Outcome { verdicts, ..Outcome::default() }
        };
        let outcomes = Vec::from_iter(all.into_iter().zip(starts).map(outcome));
        self.note(&format!("the outcomes are {outcomes:#?}"));
        outcomes
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for member in &self.cluster.members {
            fs::write(self.logs.join(format!("{}.log", member.name)), member.log_text()).ok();
        }
    }
}
