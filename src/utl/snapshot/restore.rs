//! `snapshot restore`: turns the flags into a plan, and reports the result.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;

use engine_api::Options;
use engine_built_in::BuiltIn;
use quorate_config::validate::parse_initial;
use quorate_config::{Config, Url};
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::bump::ADVISED_AMOUNT;
use quorate_core::types::MemberId;
use quorate_flags::number::size;
use quorate_flags::shell::word;
use quorate_server::bootstrap::resolve;
use quorate_storage::initial_log::{founders, own};
use quorate_storage::offline::restore::{Plan, Replayed, Restored};

use crate::arguments::{MemberArgs, RestoreArgs};
use crate::error::UtlError;
use crate::member_file::MemberFile;

/// `program` is the name that the binary was called by. Also returns a note for the operator.
pub fn plan(args: RestoreArgs, program: &str) -> Result<(Plan, Option<String>), UtlError> {
    let [from] = &args.files[..] else {
        return Err(UtlError::Arguments(
            "snapshot restore requires exactly one argument".to_owned(),
        ));
    };
    if args.bump_revision.is_some_and(|amount| amount > 0) != args.mark_compacted {
        return Err(UtlError::Arguments(
            "--mark-compacted required if --bump-revision > 0, and without effect otherwise: give both flags or none"
                .to_owned(),
        ));
    }
    let file = MemberFile::of(&args.member)?;
    let (member, engine) = match &file {
        None => (args.member.clone(), crate::engine(&args.engine, &args.engine_options)?),
        Some(file) => {
            // As for a start on an empty directory.
            let storage = &file.config.storage;
            let for_etcd = engine_built_in::etcds().filter(|_| file.config.wants_etcd_files());
            let engine = for_etcd.unwrap_or(storage.engine);
            (
                file.member(&args.member),
                (engine, crate::engine_options(engine, &storage.engine_options)?),
            )
        }
    };
    let note = file.and_then(|file| file.note(engine.0, &engine.1));
    let plan = member_plan(from.clone(), &member, engine)?;
    // A deployer may restore the other members with etcd's own tool, which keeps the revision.
    let default = if matches!(program, "etcdutl" | "etcdctl") { 0 } else { ADVISED_AMOUNT };
    let plan = Plan {
        skip_hash_check: args.skip_hash_check,
        accepts_wal_loss: args.accept_wal_loss,
        bump_revision: args.bump_revision.unwrap_or(default),
        ..plan
    };
    Ok((plan, note))
}

/// Builds the restore plan for a member, independently of the kind of source.
pub fn member_plan(
    from: PathBuf,
    args: &MemberArgs,
    (engine, options): (&'static BuiltIn, Options),
) -> Result<Plan, UtlError> {
    let members = members(args).map_err(|error| UtlError::Refused(error.to_string()))?;
    Ok(Plan {
        from,
        skip_hash_check: false,
        accepts_wal_loss: false,
        member: own(&members, &args.name),
        members,
        data_dir: args.data_dir(),
        wal_dir: args.wal_dir.clone(),
        bump_revision: 0,
        engine,
        options,
    })
}

/// Returns the initial members of the new cluster, validated as at bootstrap.
fn members(args: &MemberArgs) -> Result<BTreeMap<MemberId, MemberRecord>, Box<dyn Error>> {
    let mut config = Config::default();
    config.member.name.clone_from(&args.name);
    config.cluster.token.clone_from(&args.initial_cluster_token);
    config.cluster.advertise_peer_urls = Url::parse_list(&args.initial_advertise_peer_urls)?;
    config.cluster.initial = parse_initial(&args.initial_cluster)?;
    config.check_bootstrap(&resolve)?;
    Ok(founders(&config.cluster.initial, &config.cluster.token)?)
}

/// Returns a human-readable summary of the restore.
pub fn summary(restored: &Restored, seconds: f64, plan: &Plan) -> String {
    let mut text = match std::fs::metadata(&plan.from) {
        Ok(found) if found.is_file() => {
            format!("{restored}; {} in {seconds:.1} s", size(found.len()))
        }
        _ => format!("{restored}; {seconds:.1} s"),
    };
    if let Some(Replayed { entries, uncommitted }) = &restored.replayed {
        let (first, last) = (entries.start(), entries.end());
        text.push_str(&format!("\nreplayed the entries {first} to {last} of the WAL"));
        if !uncommitted.is_empty() {
            let (first, from) = (uncommitted.start(), word(&plan.from.to_string_lossy()));
            text.push_str(&format!(
                "\nnote: the entries {first} to {last} were not known to be committed. They are kept, because they may \
                 have been acknowledged. `quorate utl dump-logs {from} --start-index {first}` shows them"
            ));
        }
    }
    if restored.reuses_ids && restored.members.len() > 1 {
        text.push_str(
            "\nwarning: the new cluster has member IDs of the cluster in the backup. Stop all members and restore all of \
             them from this backup, never one alone. To replace a single member, use `etcdctl member remove` and \
             `etcdctl member add` instead",
        );
    }
    text.push_str(&match plan.bump_revision {
        0 => format!(
            "\nnote: clients that have seen later revisions, such as Kubernetes, can miss changes. Restart them, or \
             restore with --bump-revision {ADVISED_AMOUNT} --mark-compacted",
        ),
        amount => format!(
            "\nnote: the revision is raised by {amount}, and all earlier ones are compacted. Every member needs the \
             same amount, also one that etcdutl restores. If an earlier recovery has raised the revision since this \
             backup was made, restore again with --mark-compacted, and the sum of both amounts as --bump-revision"
        ),
    });
    text
}
