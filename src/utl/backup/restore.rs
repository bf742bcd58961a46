//! `backup restore`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use engine_api::Options;
use engine_built_in::BuiltIn;
use engine_shared::compression;
use quorate_backup::read::{BackupArgs, Bump, MomentArgs, Renewal, Restoration};
use quorate_backup::time::{self, Shown};
use quorate_core::backup::choice::safe_revision;
use quorate_core::backup::layout::HistoryId;
use quorate_core::cluster::membership::MemberRecord;
use quorate_flags::shell;
use quorate_server::state::shared::random;
use quorate_storage::offline::job::Job;
use quorate_storage::offline::restore::Plan;
use serde_json::json;

use super::point_json;
use crate::arguments::{DEFAULT_TOKEN, MemberArgs};
use crate::error::UtlError;
use crate::member_file::{MemberFile, STORE_VARIABLE, engine_in_words};
use crate::output::{print, tell};
use crate::progress::TerminalProgress;
use crate::snapshot::restore::member_plan;

const DRILL: &str = "note: for a drill, start the members with another --backup-to, or with none. With this one, the \
                     new cluster's backup replaces that of the old cluster";

type Flags = Vec<(&'static str, String)>;

#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("initial_cluster_token", |token| {
        token.hide_default_value(true).help("Token of the new cluster (default: the name of its new backup history)")
    }),
    mut_arg("from", |from| from.required(false).required_unless_present("config_file"))
)]
pub struct RestoreArgs {
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    moment: MomentArgs,
    #[command(flatten)]
    member: MemberArgs,
    /// Storage engine of the new directory (default: the engine of the backed-up cluster)
    #[arg(long, value_name = "NAME")]
    engine: Option<String>,
    /// Options of the engine
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    engine_options: String,
    /// Amount to raise the revision by (default: enough to exceed any revision that clients may
    /// have seen). 0 keeps the revision and the key history
    #[arg(long, value_name = "REVISIONS")]
    bump_revision: Option<u64>,
    /// Backup history ID for the new cluster (default: a newly generated ID). The ID also replaces
    /// the default cluster token
    #[arg(long, value_name = "ID")]
    new_history: Option<HistoryId>,
    /// Write a snapshot file for 'snapshot restore' or etcdutl, instead of a data directory
    #[arg(long, value_name = "FILE", conflicts_with_all = ["MemberArgs", "engine", "new_history"])]
    snapshot_file: Option<PathBuf>,
    /// Replay the backup without restoring it, and print the flags that restore exactly this state
    #[arg(long)]
    dry_run: bool,
    /// Exit successfully without restoring if the data directory already holds a member; useful in
    /// an init container
    #[arg(long)]
    skip_existing: bool,
    /// Continue even if the replayed state does not match the digests that the cluster recorded;
    /// checksums are still verified
    #[arg(long)]
    skip_hash_check: bool,
    /// No effect: raising the revision always marks earlier revisions as compacted
    #[arg(long, hide = true)]
    mark_compacted: bool,
}

pub fn run(
    args: &RestoreArgs,
    json: bool,
    job: &Job<'_>,
    progress: &TerminalProgress,
) -> Result<(), UtlError> {
    let file = MemberFile::of(&args.member)?;
    let (given, args) = (args, &completed(args, file.as_ref())?);
    let data_dir = args.member.data_dir();
    if args.skip_existing && data_dir.join("member").exists() {
        tell(format_args!("{} has a member, so nothing is restored", data_dir.display()));
        return Ok(());
    }
    let (began, moment) = (Instant::now(), args.moment.moment());
    let mut backup = super::open(&args.backup, job)?;
    backup.skips_digests = args.skip_hash_check;
    let history = backup.find(args.backup.history.as_ref(), moment, job)?;
    let safe = Bump::To(safe_revision(&backup.spans(), time::now()));
    let bump = args.bump_revision.map_or(safe, Bump::By);
    let named = args.new_history.clone();
    let new_history = named.unwrap_or_else(|| HistoryId::new(time::now(), random() as u32));
    // These flags make another restore produce the same state, even if the backup has grown in the
    // meantime.
    let pinned = |done: Restoration| {
        let flags = flag_words([
            ("history", history.span.id.to_string()),
            ("index", done.point.index.to_string()),
            ("bump-revision", done.bump.to_string()),
            ("new-history", new_history.to_string()),
        ]);
        let lenient = args.skip_hash_check.then(|| "--skip-hash-check".to_owned());
        flags.into_iter().chain(lenient).collect::<Vec<_>>()
    };
    let (mut commands, mut names, mut reuses_ids) = (Vec::new(), Vec::new(), false);
    let mut advice = Vec::new();
    let (made, done) = match &args.snapshot_file {
        _ if args.dry_run => {
            ("restored nothing".to_owned(), backup.rehearse(history, moment, bump, job)?)
        }
        Some(path) => {
            let done = backup.restore_file(history, moment, path, bump, job)?;
            (format!("wrote {}, revision {}", path.display(), done.revision()), done)
        }
        None => {
            let (engine, options, text) =
                engine(args, file.as_ref(), backup.source_engine(history, moment, job)?)?;
            advice.extend(match &file {
                Some(file) => file.note(engine, &options),
                None => args.engine.is_none().then(|| {
                    format!(
                        "note: each member gets {}, as the one that took the backup's snapshot had it, or else the default. For a member \
                         that had others, give --engine and --engine-options, or --config-file",
                        engine_in_words(engine, &options)
                    )
                }),
            });
            advice.push(DRILL.to_owned());
            let from = args.backup.location();
            let source = from.directory().and_then(|dir| dir.canonicalize().ok());
            let source = source.unwrap_or_else(|| from.to_string().into());
            let own = apart_from_the_old_cluster(&args.member, &new_history);
            let plan = member_plan(source, &own, (engine, options))?;
            let renewal = Renewal { bump, history: new_history.clone() };
            let (restored, done) = backup.restore(history, moment, &plan, &renewal, job)?;
            if args.new_history.is_none() {
                let mut others = restored.members.clone();
                others.retain(|it| it.id != restored.member.0);
                others.sort_by_key(|it| position(&args.member.initial_cluster, &it.name));
                let token = &own.initial_cluster_token;
                let command = |member: &MemberRecord| {
                    let own = match &given.member.config_file {
                        Some(path) => file_flags(given, path, &args.member.name, member),
                        None => member_flags(args, &plan, &text, member),
                    };
                    command(args, token, member, pinned(done), own)
                };
                commands = others.iter().map(command).collect();
                names = others.into_iter().map(|it| it.name).collect();
            }
            reuses_ids = restored.reuses_ids && restored.members.len() > 1;
            (restored.to_string(), done)
        }
    };
    progress.finish();
    let Restoration { point, bump, keys, leases, v2_nodes } = done;
    let (id, seconds) = (&history.span.id, began.elapsed().as_secs_f64());
    tell(format_args!(
        "{made}; {seconds:.1} s\nthe state is that of {}, in history {id}: {keys} keys, {leases} leases",
        Shown(point)
    ));
    notes(args, done).for_each(tell);
    advice.into_iter().for_each(tell);
    if reuses_ids {
        tell(
            "warning: the new cluster has member IDs of the old one, so an old member that returns would stop it. To \
             get new IDs, restore again and leave out --initial-cluster-token",
        );
    }
    for (flag, dir) in given_dirs(&given.member).filter(|_| !commands.is_empty()) {
        if let Some(doubt) = doubt_about(dir, &args.member.name) {
            tell(format_args!(
                "note: --{flag} {doubt}. Check it: a member that starts on another directory founds an empty cluster"
            ));
        }
    }
    if json {
        let result = json!({
            "history": id,
            "point": point_json(point),
            "bump_revision": bump,
            "revision": done.revision(),
            "new_history": args.snapshot_file.is_none().then_some(&new_history),
            "keys": keys,
            "leases": leases,
            "v2_nodes": v2_nodes,
            "flags": pinned(done),
            "commands": commands,
        });
        return print(&format!("{result}\n"));
    }
    if args.dry_run {
        return print(&(shell::line(&pinned(done)) + "\n"));
    }
    if !commands.is_empty() {
        tell(
            "restore the other members with these commands, each on its machine, and then start all. Repeating \
             your own command there would make separate clusters:",
        );
    }
    for (name, words) in names.iter().zip(&commands) {
        // The heading goes to standard error, so that scripts get only commands on standard output.
        tell(format_args!("\non {name}:"));
        print(&(shell::line(words) + "\n"))?;
    }
    Ok(())
}

/// Fills in what the member's file says.
fn completed(given: &RestoreArgs, file: Option<&MemberFile>) -> Result<RestoreArgs, UtlError> {
    let mut args = given.clone();
    let Some(file) = file else { return Ok(args) };
    // The file has the token of the old cluster.
    let initial_cluster_token = args.member.initial_cluster_token.clone();
    args.member = MemberArgs { initial_cluster_token, ..file.member(&args.member) };
    let refused = |what: &str| UtlError::Refused(format!("--config-file: backup-to: {what}"));
    let url = file.config.backup().map(|backup| &backup.to);
    if url.zip(std::env::var(STORE_VARIABLE).ok()).is_some_and(|(url, other)| *url != other) {
        return Err(refused(&format!(
            "{STORE_VARIABLE} names another store. Unset it, and give --from if you mean that store"
        )));
    }
    if args.backup.from.is_none() {
        let url = url.ok_or_else(|| refused("it is not set, so give --from"))?;
        args.backup.from = Some(url.parse().map_err(|what: String| refused(&what))?);
    }
    Ok(args)
}

/// Returns the engine, its options and their text. What neither the flags nor the file choose stays
/// as at the member that took the backup's snapshot.
fn engine(
    args: &RestoreArgs,
    file: Option<&MemberFile>,
    (source, compressed): (&'static BuiltIn, bool),
) -> Result<(&'static BuiltIn, Options, String), UtlError> {
    let (chosen, mut given) = match file {
        Some(file) => (file.engine(), file.config.storage.engine_options.clone()),
        None => {
            let named = args.engine.as_deref().map(crate::named_engine).transpose()?;
            (named, crate::parsed_options(&args.engine_options)?)
        }
    };
    let engine = chosen.unwrap_or(source);
    if compressed
        && engine == source
        && compression::chosen(&crate::engine_options(engine, &given)?).is_none()
    {
        given.insert(compression::COMPRESSION.name.to_owned(), compression::ON.to_owned());
    }
    let text =
        Vec::from_iter(given.iter().map(|(name, value)| format!("{name}={value}"))).join(",");
    Ok((engine, crate::engine_options(engine, &given)?, text))
}

/// Returns the position of the first entry for `name` in `--initial-cluster`.
fn position(initial_cluster: &str, name: &str) -> Option<usize> {
    initial_cluster
        .split(',')
        .position(|entry| entry.split('=').next().map(str::trim) == Some(name))
}

/// Replaces the default cluster token with the new history's ID. With the old token, the new
/// members would get the old member IDs. A new token also keeps out members of an earlier restore
/// of the same state, which would have the same identity.
fn apart_from_the_old_cluster(given: &MemberArgs, history: &HistoryId) -> MemberArgs {
    let mut member = given.clone();
    if member.initial_cluster_token == DEFAULT_TOKEN {
        member.initial_cluster_token = history.to_string();
    }
    member
}

/// Returns notes about results that may surprise the operator.
fn notes(args: &RestoreArgs, done: Restoration) -> impl Iterator<Item = &'static str> {
    let notes = [
        (
            done.bump == 0,
            "note: the revision was not raised. Clients that have seen later revisions can miss changes: restart them",
        ),
        (
            done.v2_nodes > 0 && args.snapshot_file.is_some(),
            "warning: a snapshot file cannot hold the keys of the v2 API; a restored data directory has them",
        ),
    ];
    notes.into_iter().filter_map(|(applies, note)| applies.then_some(note))
}

/// Builds the command line that restores `member` to the state that the flags in `pinned` select.
fn command(
    args: &RestoreArgs,
    token: &str,
    member: &MemberRecord,
    pinned: Vec<String>,
    own: Flags,
) -> Vec<String> {
    let keys = args.backup.private_key.iter().map(|it| ("private-key", it.display().to_string()));
    let cluster = [
        ("initial-cluster", args.member.initial_cluster.clone()),
        ("initial-cluster-token", token.to_owned()),
    ];
    let program = ["quorate", "utl", "backup", "restore"].map(str::to_owned).into();
    let flags = own.into_iter().chain(keys).chain(cluster);
    [program, flag_words([("name", member.name.clone())]), pinned, flag_words(flags)].concat()
}

/// The flags for another member that has a file like the one at `path`, of the member `own`.
fn file_flags(given: &RestoreArgs, path: &Path, own: &str, member: &MemberRecord) -> Flags {
    let from = given.backup.from.iter().map(|from| ("from", from.to_string()));
    from.chain([("config-file", renamed(path, own, &member.name))]).collect()
}

/// The flags for another member without a file.
fn member_flags(args: &RestoreArgs, plan: &Plan, options: &str, member: &MemberRecord) -> Flags {
    let mut flags = vec![
        ("from", args.backup.location().to_string()),
        ("engine", plan.engine.name().to_owned()),
    ];
    flags.extend((!options.is_empty()).then(|| ("engine-options", options.to_owned())));
    flags.push(("initial-advertise-peer-urls", member.peer_urls.join(",")));
    let own = &args.member.name;
    flags.extend(
        given_dirs(&args.member).map(|(flag, dir)| (flag, renamed(dir, own, &member.name))),
    );
    flags
}

/// Returns the directory flags that were given explicitly. For the others, each member uses its own
/// default.
fn given_dirs(member: &MemberArgs) -> impl Iterator<Item = (&'static str, &Path)> {
    let dirs = [("data-dir", &member.data_dir), ("wal-dir", &member.wal_dir)];
    dirs.into_iter().filter_map(|(flag, dir)| Some((flag, dir.as_deref()?)))
}

/// Adapts `path` for the member `other`, by replacing the name `own` where it appears as a word. A
/// path without the name is assumed to be the same on every machine.
fn renamed(path: &Path, own: &str, other: &str) -> String {
    let part = |part: &str| {
        let mut places =
            part.match_indices(own).map(|(at, _)| (&part[..at], &part[at + own.len()..]));
        let word = places.find(|(before, after)| {
            !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric)
        });
        word.map_or(part.to_owned(), |(before, after)| format!("{before}{other}{after}"))
    };
    path.to_string_lossy().split('/').map(part).collect::<Vec<_>>().join("/")
}

/// Returns a note for the operator if [`renamed`] has replaced the member's name in `path`, or may
/// have missed it.
fn doubt_about(path: &Path, own: &str) -> Option<&'static str> {
    let (rest, host) = (renamed(path, own, ""), own.split('.').next().unwrap_or(own));
    if rest.contains(host) {
        return Some(
            "seems to have this member's name, which is not replaced in the commands for the others",
        );
    }
    (rest != path.to_string_lossy())
        .then_some("has this member's name, so the commands for the others have theirs")
}

fn flag_words(flags: impl IntoIterator<Item = (&'static str, String)>) -> Vec<String> {
    flags.into_iter().flat_map(|(name, value)| [format!("--{name}"), value]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_gets_the_other_name_or_a_note() {
        for (own, path, adapted, doubt) in [
            ("n1.example.com", "n1.example.com.etcd", "X.etcd", Some("have theirs")),
            ("m1", "srv/etcd-m1/", "srv/etcd-X/", Some("have theirs")),
            ("m1", "/m1/m1_wal", "/X/X_wal", Some("have theirs")),
            ("m1", "/srv/etcdm1", "/srv/etcdm1", Some("not replaced")),
            ("n1.example.com", "/srv/n1", "/srv/n1", Some("not replaced")),
            ("m1", "/var/lib/quorate", "/var/lib/quorate", None),
        ] {
            assert_eq!(renamed(path.as_ref(), own, "X"), adapted);
            match (doubt_about(path.as_ref(), own), doubt) {
                (Some(warning), Some(words)) => {
                    assert!(warning.contains(words), "{path}: {warning}")
                }
                (warning, _) => assert_eq!(warning, doubt, "{path}"),
            }
        }
    }
}
