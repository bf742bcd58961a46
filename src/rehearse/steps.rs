//! The order of the steps, and what each step needs from earlier steps.

use std::path::{Path, PathBuf};

use quorate_backup::read::Replayer;
use quorate_config::Config;
use quorate_core::apply::Effects;
use quorate_core::cluster::membership::Version;
use quorate_core::types::MemberId;
use quorate_flags::number::size;
use quorate_health::{Cluster, Id, Member};
use quorate_proto::walpb;
use quorate_storage::offline::backend::{Backend, NamedEngine};
use quorate_storage::offline::restore::{Plan, Staging};

use crate::context::{Context, check_signal};
use crate::data::{self, Rows, Source};
use crate::expected::Expected;
use crate::live::{BACKLOG_BYTES, Live, Target};
use crate::report::{Cost, Report, Step, Stop, failed, not_made};
use crate::scratch::Scratch;
use crate::server::{self, Server};
use crate::settings::{Directories, Settings};
use crate::traffic::{self, Replayed, Traffic};
use crate::v2::V2Keys;
use crate::{Cli, cluster, differences, v2, wal};

/// The estimated memory per key, covering both the expected keys and the index of etcd or Quorate.
const KEY_BYTES: u64 = 600;

/// Runs all steps and returns the report. Fails only if the rehearsal cannot start.
pub fn run(
    cli: &Cli,
    settings: Result<Settings, Stop>,
    target: Option<Target>,
    context: &Context,
) -> Result<Report, Stop> {
    let etcd_binary = cli.etcd.as_deref().map(server::locate).transpose()?;
    let directories = Directories::of(cli, settings.as_ref().ok());
    let scratch =
        Scratch::create(cli.scratch.as_deref(), directories.as_ref(), cli.write_rate, context)?;
    let files = directories
        .as_ref()
        .ok_or_else(|| not_made("etcd's directory is unknown: give its settings, or --data-dir"))
        .and_then(|directories| Ok((directories, wal::owner(&directories.wal)?)));
    let member = files.as_ref().ok().map(|(_, owner)| owner.node_id());
    let live = target.as_ref().map(|target| target.connect(member, context)).transpose()?;
    let live = live.as_ref();

    let mut report = Report::new(cli.hash);
    context.show("asking all members");
    let surveyed = target.zip(live).map(|(target, live)| target.survey(live));
    let found =
        surveyed.as_ref().map_or(Err(no_endpoints()), |it| it.as_ref().map_err(Stop::clone));
    report.record(Step::Cluster, found.clone().and_then(cluster::check));
    let running = live.map(|live| running_member(found?, member, live)).transpose();
    let config = settings.as_ref().ok().map(|settings| (*settings.config).clone());
    let checked = settings.and_then(|settings| {
        report.differences = differences::of_settings(&settings.config, &settings.invocation);
        report.warnings.clone_from(&settings.warnings);
        settings.check(running.clone()?, scratch.path(), context)
    });
    report.record(Step::Settings, checked);
    context.show("reading the member's WAL");
    report.record(
        Step::Files,
        files.clone().and_then(|(it, _)| wal::verify(&it.wal, live.is_some())),
    );
    check_signal()?;
    let etcd = running.ok().flatten().filter(|(member, _)| !member.runs_quorate());
    let version = etcd.and_then(|(member, _)| member.api_version());
    let (release, version) = (version.and_then(minor_of), version.and_then(Version::parse));
    let mut rehearsal = Rehearsal {
        cli,
        context,
        live,
        files,
        etcd_binary,
        release,
        version,
        config,
        scratch,
        report,
    };
    rehearsal.announce()?;
    if let Err(stop) = rehearsal.run() {
        rehearsal.report.record(Step::Data, Err(stop));
    }
    Ok(rehearsal.report)
}

/// A received snapshot leaves this much free, with the default reserve.
const SNAPSHOT_KEEPS: u64 = 16 << 20;

/// Returns a warning if a member with `free` bytes on its disk would refuse a snapshot of `bytes`.
fn snapshot_warning(bytes: u64, free: u64) -> Option<String> {
    let room = free.saturating_sub(SNAPSHOT_KEEPS);
    (bytes > room).then(|| {
        format!(
            "the member would lack room to receive a snapshot, which it needs if it falls behind: that takes {}, \
             and the disk of its data directory has room for {}",
            size(bytes),
            size(room)
        )
    })
}

fn no_endpoints() -> Stop {
    not_made("needs a running member: give --endpoints")
}

/// Returns the member to be swapped: the `owner` of the directory, or else the member at the
/// endpoint.
fn running_member<'a>(
    cluster: &'a Cluster,
    owner: Option<u64>,
    live: &Live<'_>,
) -> Result<(&'a Member, &'a Cluster), Stop> {
    let id = Id(owner.unwrap_or(live.header().member_id));
    let foreign = || {
        failed(format!(
            "the cluster at {} has no member {id}, whose directory this is",
            live.endpoint
        ))
    };
    Ok((cluster.member(id).ok_or_else(foreign)?, cluster))
}

/// Returns `3.5` for `3.5.18`.
fn minor_of(version: &str) -> Option<String> {
    let (major, rest) = version.split_once('.')?;
    Some(format!("{major}.{}", rest.split('.').next()?))
}

struct Rehearsal<'a> {
    cli: &'a Cli,
    context: &'a Context,
    live: Option<&'a Live<'a>>,
    /// etcd's directories and the owner of their WAL, or why they cannot be read.
    files: Result<(&'a Directories, walpb::Metadata), Stop>,
    etcd_binary: Option<PathBuf>,
    /// The minor version of the running etcd.
    release: Option<String>,
    /// Its whole version.
    version: Option<Version>,
    /// The member's settings, if they are given and valid.
    config: Option<Config>,
    scratch: Scratch<'a>,
    report: Report,
}

impl<'a> Rehearsal<'a> {
    fn source(&self) -> Source<'a> {
        match &self.cli.snapshot {
            Some(path) => Source::File(path),
            None => Source::Live(self.live.expect("without a file, etcd is called")),
        }
    }

    fn live(&self) -> Result<&'a Live<'a>, Stop> {
        self.live.ok_or_else(no_endpoints)
    }

    /// Prints the expected load before causing it, and fails if this machine lacks the disk space
    /// or memory.
    fn announce(&mut self) -> Result<(), Stop> {
        let bytes = self.source().bytes()?;
        let keys = self.live.and_then(|live| live.gauge("etcd_debugging_mvcc_keys_total"));
        let memory = BACKLOG_BYTES as u64 + bytes / 8 + keys.map_or(bytes / 2, |it| it * KEY_BYTES);
        let disk = bytes + bytes / 4;
        if let Ok((directories, _)) = &self.files {
            let free = engine_shared::files::free_bytes(&directories.data);
            self.report.warnings.extend(free.and_then(|free| snapshot_warning(bytes, free)));
        }
        if let Some(live) = self.live {
            let (cli, version) = (self.cli, &live.first_status.version);
            let load = [
                cli.snapshot.is_none().then(|| format!("one snapshot of {}", size(bytes))),
                self.files.is_ok().then(|| "one watch on all keys, reads of its WAL".to_owned()),
                cli.hash.then(|| "one HashKV".to_owned()),
                Some("the status and metrics of all members".to_owned()),
            ];
            let load = Vec::from_iter(load.into_iter().flatten()).join(", ");
            self.context.tell(format!("Load on etcd {version} at {}: {load}.", live.endpoint));
            if cli.hash {
                self.context
                    .tell("warning: --hash pauses the writes of this member while it hashes");
            }
            self.report.cost.push(Cost {
                server: "etcd, live",
                memory_bytes: live.gauge("process_resident_memory_bytes"),
                database_bytes: live.first_status.db_size.max(0) as u64,
                start_seconds: None,
            });
        }
        let rate = match self.cli.write_rate {
            0 => "without a limit".to_owned(),
            rate => format!("at up to {rate} MiB/s"),
        };
        self.context.tell(format!(
            "Load on this machine: about {} of memory, and {} in {}, written {rate}.\n",
            size(memory),
            size(disk),
            self.scratch.path().display()
        ));
        self.scratch.check_room(disk, memory)
    }

    /// Runs the steps that need the copy. An error is recorded for the step `Data`, which all the
    /// others depend on.
    fn run(&mut self) -> Result<(), Stop> {
        let (cli, context) = (self.cli, self.context);
        // A watch that starts before the snapshot needs no history, so a compaction cannot cancel
        // it.
        let is_early = self.files.is_ok() && cli.snapshot.is_none();
        let watch = self.live.filter(|_| is_early).map(|live| live.watch(0));
        let plan = server::plan(self.scratch.path())?;
        let staging = Staging::check(&plan)?.begin(&plan.from, &context.job())?;
        let (mut copy, mut expected) = self.open_copy(&plan, &staging.work())?;
        self.report.differences.extend(differences::of_data(&copy.machine));
        // Without a running etcd, the cluster version stands for the first release that has it.
        if let Some(release) = self.version.or(copy.machine.members.cluster_version) {
            let has_auth = copy.machine.auth.enabled();
            self.report.clients = differences::for_clients(release, self.config.as_ref(), has_auth);
        }

        // Apply the entries as the running member does.
        let own = self.live.map(|live| (MemberId(live.header().member_id), self.version));
        copy.machine.change_etcds(&mut Effects::default(), |etcds, machine| {
            etcds.settle(&own.into_iter().collect(), &machine.members);
        });

        let directories = self.directories(&copy);
        let replayed = self.live().and_then(|live| {
            if self.report.has_failed(Step::Files) {
                return Err(not_made("the member's WAL is damaged"));
            }
            let wal = &directories.clone()?.wal;
            let watch = watch.unwrap_or_else(|| live.watch(expected.revision + 1));
            let watch = watch.map_err(|stop| stop.within("no watch on etcd").into_not_made())?;
            let traffic =
                Traffic { copy: &mut copy, expected: &mut expected, live, watch, context };
            traffic.run(wal, cli.duration, &mut self.scratch)
        });
        check_signal()?;
        if cli.hash {
            context.show("comparing HashKV");
            let compared = self
                .live()
                .and_then(|live| traffic::compare_hash(&mut copy, expected.revision, live));
            self.report.record(Step::Hash, compared);
        }
        context.show("comparing v2 keys");
        let v2_keys = v2::check(&copy.machine.members, directories, self.owner());
        let replayed = replayed.and_then(|replayed| match (replayed, &v2_keys) {
            (Replayed::Events(text), _) => Ok(text),
            (Replayed::OnlyV2(requests), Ok(V2Keys::Equal { .. })) => {
                Ok(format!("no v3 key has changed, and {requests} v2 requests gave etcd's v2 keys"))
            }
            (Replayed::OnlyV2(_), _) => {
                Err(not_made("no change of a v3 key, and no v2 key was compared"))
            }
        });
        self.report.record(Step::Traffic, replayed);
        self.report.record(Step::V2Keys, v2_keys.map(|keys| keys.text()));

        context.show("starting Quorate on the copy, and reading all keys");
        let version = copy.machine.members.cluster_version.and_then(|it| minor_of(&it.to_string()));
        let served = self
            .scratch
            .check_room(0, 0)
            .and_then(|()| server::prepare(copy, staging, &plan, context))
            .and_then(|()| self.run_quorate(&expected));
        match version {
            None => {
                let why =
                    "the snapshot has no cluster version to hold: take one from etcd, not Quorate";
                self.report.record(Step::WayBack, Err(not_made(why)));
            }
            Some(version) if served.is_ok() => {
                context.show("starting etcd on the result, and reading all keys");
                let taken_back = self.run_etcd(&expected, &self.release.clone().unwrap_or(version));
                self.report.record(Step::WayBack, taken_back);
            }
            Some(_) => {}
        }
        self.report.record(Step::Cost, served);
        Ok(())
    }

    fn open_copy(&mut self, plan: &Plan, member_dir: &Path) -> Result<(Replayer, Expected), Stop> {
        let home = plan.engine.home_in(member_dir).expect("bbolt has a file");
        engine_shared::files::create_dir(&home.dir)?;
        self.source().copy(&home.path(), &mut self.scratch, self.context)?;
        self.context.show("reading the snapshot");
        let rows = Rows::read(&*Backend::open(&home.path(), &self.context.job())?.view()?)?;
        self.context.show("opening the copy, and comparing it");
        let engine = NamedEngine::open(plan.engine, home.dir, &plan.options)?;
        let copy = data::open(engine, &mut |copy, rows| self.scratch.pace_deletes(copy, rows))?;
        self.report.record(Step::Data, Ok(rows.compare(&copy)?));
        Ok((copy, rows.expected))
    }

    /// Returns etcd's directories, or fails if they belong to a different cluster than the copy.
    fn directories(&self, copy: &Replayer) -> Result<&'a Directories, Stop> {
        let (directories, owner) = self.files.clone()?;
        let is_of_endpoint =
            self.live.is_none_or(|it| it.header().cluster_id == owner.cluster_id());
        let is_of_snapshot = self.cli.snapshot.is_none()
            || copy.machine.members.get(MemberId(owner.node_id())).is_some();
        if is_of_endpoint && is_of_snapshot {
            return Ok(directories);
        }
        let wal = directories.wal.display();
        Err(failed(format!("{wal} belongs to another cluster than the endpoint or the snapshot")))
    }

    /// Returns the running member, or fails if it does not own the directories.
    fn owner(&self) -> Result<&'a Live<'a>, Stop> {
        let (live, (_, owner)) = (self.live()?, self.files.clone()?);
        let other = || not_made("the directory's own member is not among --endpoints");
        (live.header().member_id == owner.node_id()).then_some(live).ok_or_else(other)
    }

    fn run_quorate(&mut self, expected: &Expected) -> Result<String, Stop> {
        let (program, flags) = (std::env::current_exe()?, ["--hold-cluster-version"]);
        let server = Server::start(&program, &flags, self.scratch.path(), self.context)
            .map_err(|stop| stop.within("Quorate on the copy"))?;
        server.compare(expected)?;
        self.report.cost.push(server.cost("Quorate, on the copy")?);
        server.stop()?;
        Ok("Quorate started on the copy, and served all keys; see the figures below".to_owned())
    }

    fn run_etcd(&mut self, expected: &Expected, release: &str) -> Result<String, Stop> {
        let program = self.etcd_binary.as_ref();
        let advice = "name your etcd binary with --etcd; that of a container is /proc/PID/exe";
        let program = program.ok_or_else(|| not_made(advice))?;
        server::check_release(program, release, self.scratch.path(), self.context)?;
        let server = Server::start(program, &[], self.scratch.path(), self.context)
            .map_err(|stop| stop.within(program.display()))?;
        server.compare(expected)?;
        self.report.cost.push(server.cost("etcd, on the copy")?);
        let (version, revision) = (server.status()?.version, expected.revision);
        Ok(format!(
            "etcd {version} started after Quorate, and has the same keys at revision {revision}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_room_for_a_second_copy_gets_a_warning() {
        assert_eq!(snapshot_warning(340 << 20, 356 << 20), None);
        let warning = snapshot_warning(340 << 20, 316 << 20).unwrap();
        assert!(
            warning.contains("takes 356 MB") && warning.contains("room for 315 MB"),
            "{warning}"
        );
    }
}
