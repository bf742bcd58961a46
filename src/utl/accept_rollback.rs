//! `accept-rollback`: shows the last term and index of a member's restored data directory, and
//! prepares it to continue from the copy that the operator chooses.

use std::sync::Arc;
use std::time::SystemTime;

use quorate_core::repair::DamageKind;
use quorate_core::repair::bump::ADVISED_AMOUNT;
use quorate_core::types::MemberId;
use quorate_server::peer::client::Dialer;
use quorate_server::repair::accept::{AcceptError, DIAL_TIMEOUT, StoppedCopy};
use quorate_storage::FileError;
use quorate_storage::disk::OsDisk;
use quorate_storage::lock::DataDirLock;
use quorate_storage::offline::check::{Isolate, check};
use quorate_storage::offline::directory::source::lock_shared;
use quorate_storage::offline::error::OfflineError;
use quorate_storage::offline::job::Job;
use quorate_storage::offline::owner::AsOwner;
use quorate_storage::repair::DamagedDir;
use quorate_storage::wal::WalOptions;

use crate::arguments::AcceptRollbackArgs;
use crate::crash;
use crate::error::UtlError;
use crate::output::{print, tell};

pub fn run(args: &AcceptRollbackArgs, json: bool, job: &Job<'_>) -> Result<(), UtlError> {
    let (data_dir, member) = (&args.place.dir, args.place.dir.join("member"));
    std::fs::metadata(&member).map_err(FileError::at("find", &member))?;
    let wal_dir = args.place.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
    let dir = DamagedDir::new(Arc::new(OsDisk), data_dir, &wal_dir, None);

    let reading = lock_shared(data_dir, &wal_dir, job)?;
    let copy = StoppedCopy::read(dir.clone())?;
    print(&describe(&copy, json))?;
    let Some(from) = &args.from else {
        tell(
            "Nothing was changed. The newest copy has the highest term, and among equal terms the highest index. Choose \
             one, and run this command with --from ID on every member.",
        );
        return Ok(());
    };
    let source = find(&copy, from)?;
    check_peers_stopped(&copy)?;
    if source == copy.id {
        copy.prepare_source()?;
        verify(&dir, job)?;
    }
    drop(reading);

    let _owner = AsOwner::of(&[&member], job);
    let _lock = DataDirLock::take(&OsDisk, data_dir, &wal_dir).map_err(OfflineError::from)?;
    if source == copy.id {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let bump = args.force_new_cluster_bump_amount;
        copy.accept(now.as_millis() as u64, bump, WalOptions::default())?;
        tell("The cluster continues from this copy. Writes that it lacks are lost.");
        match bump {
            0 => tell(format_args!(
                "Warning: the revision is not raised, so clients that have seen later revisions keep wrong values. \
                 Restart them, or run this command again with --force-new-cluster-bump-amount={ADVISED_AMOUNT}."
            )),
            _ => tell(format_args!(
                "Its next start raises the revision by {bump}. If an earlier recovery has raised it since this copy was \
                 made, run this command again with the sum of both amounts."
            )),
        }
    } else {
        copy.give_way(source)?;
        tell(format_args!(
            "This member will move its files aside, and take the copy of member {source}."
        ));
    }
    tell(format_args!("Once every member has had --from {source}, start them in any order."));
    Ok(())
}

fn describe(copy: &StoppedCopy, json: bool) -> String {
    let own = copy.members.iter().find(|member| member.id == copy.id.0);
    let (id, name) = (copy.id.to_string(), own.map_or("", |own| &own.name));
    if json {
        let (term, index) = copy.end.as_ref().ok().map(|end| (end.term, end.index)).unzip();
        let damage = copy.end.as_ref().err().map(ToString::to_string);
        let all = serde_json::json!({"id": id, "name": name, "lastTerm": term, "lastIndex": index, "damage": damage});
        return format!("{all}\n");
    }
    let member = if name.is_empty() { id } else { format!("{id} ({})", quorate_ctl::listed(name)) };
    match &copy.end {
        Ok(end) => format!("member {member}: last term {}, last index {}\n", end.term, end.index),
        Err(error) => format!("member {member}: {error}\n"),
    }
}

/// Finds the member whose name or ID is `from` in this copy's member list.
fn find(copy: &StoppedCopy, from: &str) -> Result<MemberId, UtlError> {
    let (from, members) = (from.trim(), copy.members.iter());
    let id = u64::from_str_radix(from, 16).ok();
    let named: Vec<_> = members
        .clone()
        .filter(|it| Some(it.id) == id || (it.name == from && !from.is_empty()))
        .collect();
    if let [member] = named[..] {
        return Ok(MemberId(member.id));
    }
    let listed: Vec<_> =
        members.map(|it| format!("{:x} {}", it.id, it.name).trim_end().to_owned()).collect();
    Err(UtlError::Refused(format!(
        "--from {from:?} is not exactly one of the members that this copy lists ({}): give an ID. If that member has \
         joined after this copy was made, choose another one, or empty this directory",
        listed.join(", ")
    )))
}

/// Fails if a peer is still running. Leaves no thread behind, which the fork in `verify` relies on.
fn check_peers_stopped(copy: &StoppedCopy) -> Result<(), UtlError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| UtlError::Refused(format!("cannot ask the peers: {error}")))?;
    Ok(runtime.block_on(copy.check_peers_stopped(&Dialer::clear(DIAL_TIMEOUT)))?)
}

/// Verifies all checksums, because startup does not, and all other copies are about to be
/// discarded.
fn verify(dir: &DamagedDir, job: &Job<'_>) -> Result<(), UtlError> {
    // SAFETY: no other thread runs, and the check starts none.
    let isolate: &Isolate = &|limit, work| unsafe { crash::in_child(limit, work) };
    let report = check(&dir.data_dir, Some(&dir.wal_dir), job, isolate)?;
    // Ignore the WAL damage marker, which has already been attributed to the rollback.
    let mark = dir.marks().path(DamageKind::Wal).display().to_string();
    match report.problems.into_iter().find(|problem| !problem.what.starts_with(&mark)) {
        Some(problem) => Err(AcceptError::Damaged(problem.what).into()),
        None => Ok(()),
    }
}
