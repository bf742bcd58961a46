//! The commands and their flags. `dump-logs` also takes flags with a single dash, as
//! `etcd-dump-logs` does.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use quorate_core::repair::bump::{ADVISED_AMOUNT, AMOUNT_MAX};
use quorate_flags::value::duration;

use super::audit::AuditArgs;
use super::backup::BackupTask;
use super::dump_db::DbCommand;
use super::dump_logs::LogsArgs;

/// Tools for data directories and backups
#[derive(Parser, Debug)]
#[command(name = "utl", disable_version_flag = true)]
pub struct Cli {
    /// Output format: simple, json, fields or table
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple", global = true)]
    pub write_out: String,
    /// How long to wait for another process to release the files; 0s waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration, global = true)]
    pub timeout: Duration,
    #[command(subcommand)]
    pub command: Task,
}

// A process has only one value of this type, so its size does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Subcommand, Debug)]
pub enum Task {
    /// Inspect and restore snapshot files
    #[command(subcommand)]
    Snapshot(SnapshotTask),
    /// List, verify, restore and read a continuous backup written by --backup-to
    #[command(subcommand)]
    Backup(BackupTask),
    /// Hash the keys of a backup or a data directory, as members do to compare their data
    Hashkv(HashkvArgs),
    /// Defragment a data directory to release free space to the file system
    Defrag(DefragArgs),
    /// Migrate a data directory to the storage version of another release
    Migrate(MigrateArgs),
    /// Check an entire data directory for damage, and suggest repairs
    Check(CheckArgs),
    /// Recover a stopped cluster after all members were rolled back to copies, such as VM snapshots
    ///
    /// Without --from, shows the last term and index of this member's copy, and changes nothing.
    /// Choose one member's copy, usually the newest. Then run this command with the same --from on
    /// every member, and start the members in any order. Writes missing from the chosen copy are
    /// lost.
    AcceptRollback(AcceptRollbackArgs),
    /// Search audit logs: who changed or deleted a key, and when
    ///
    /// Pass the logs of all members, including rotated and gzipped files. Prints the requests that
    /// match all filters, oldest first, and warns about gaps in the logs. With -w json, prints the
    /// matching log lines unchanged.
    Audit(AuditArgs),
    /// Show the WAL (write-ahead log) of a data directory
    ///
    /// With -w json, prints one JSON object per line for each entry, with keys and values in
    /// base64. Passwords are omitted.
    DumpLogs(LogsArgs),
    /// Show the tables of a data directory or a backup
    #[command(subcommand)]
    DumpDb(DbCommand),
    /// Manage storage engines
    #[command(subcommand)]
    Engine(EngineTask),
    /// Print a shell completion script
    ///
    /// bash: source <(quorate utl completion bash)
    Completion(CompletionArgs),
    /// Print the version
    Version,
}

// A process has only one value of this type, so its size does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Subcommand, Debug)]
pub enum SnapshotTask {
    /// Restore a backup to a data directory for a member of a new cluster
    ///
    /// The directory is renamed into place only once it is completely on disk. Restore every member
    /// of the new cluster from the same file, with the same --initial-cluster and
    /// --initial-cluster-token. A restore from a data directory replays its WAL.
    Restore(RestoreArgs),
    /// Check a backup, and print its hash, revision, number of keys, size and storage version
    Status {
        /// Backup file
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Backup file, copy of etcd's db file (with --skip-hash-check), or data directory of a stopped
    /// member
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    #[command(flatten)]
    pub member: MemberArgs,
    /// Accept a file whose SHA-256 checksum is missing or wrong
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Accept a data directory whose WAL is missing or damaged, and lose the writes that cannot be
    /// read
    #[arg(long)]
    pub accept_wal_loss: bool,
    /// Amount to raise the revision by, so that clients never see it decrease; requires
    /// --mark-compacted, unless it is 0, which keeps the revision (default: 1000000000, or 0 under
    /// the names etcdutl and etcdctl)
    #[arg(long, value_name = "REVISIONS")]
    pub bump_revision: Option<u64>,
    /// With --bump-revision, mark all revisions of the backup as compacted, so that watchers of the
    /// old cluster have to resynchronise. The default amount does this too
    #[arg(long)]
    pub mark_compacted: bool,
    /// Storage engine of the new directory. With bbolt, etcd can use the directory too. Run
    /// 'quorate engines' to list the engines
    #[arg(long, value_name = "NAME", default_value = "bbolt")]
    pub engine: String,
    /// Options of the engine
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    pub engine_options: String,
    /// No effect: accepted for compatibility with etcdutl
    #[arg(long, value_name = "BYTES", default_value_t = 0, hide = true)]
    pub initial_memory_map_size: u64,
}

/// etcd's default of `--initial-cluster-token`.
pub const DEFAULT_TOKEN: &str = "etcd-cluster";
pub const DEFAULT_NAME: &str = "default";
pub const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

/// The member that a restore makes.
#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// The member's configuration file, which gives its name, directories, peer URLs, cluster,
    /// engine and engine options
    #[arg(long, value_name = "FILE", conflicts_with_all = [
        "data_dir", "wal_dir", "initial_advertise_peer_urls", "engine", "engine_options",
    ])]
    pub config_file: Option<PathBuf>,
    /// Data directory to create (default: the member's name followed by .etcd)
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// WAL directory, if the member will be started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
    /// Name of this member
    #[arg(long, default_value = DEFAULT_NAME)]
    pub name: String,
    /// Members of the new cluster
    #[arg(long, value_name = "NAME=URL,...", default_value = DEFAULT_CLUSTER)]
    pub initial_cluster: String,
    /// Token of the new cluster, which distinguishes it from the old cluster
    #[arg(long, value_name = "TOKEN", default_value = DEFAULT_TOKEN)]
    pub initial_cluster_token: String,
    /// Peer URLs of this member
    #[arg(long, value_name = "URL,...", default_value = "http://localhost:2380")]
    pub initial_advertise_peer_urls: String,
}

impl MemberArgs {
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", self.name).into())
    }
}

#[derive(Args, Debug)]
pub struct HashkvArgs {
    /// Backup, database file or data directory
    #[arg(value_name = "FILE or DIR")]
    pub path: PathBuf,
    /// Revision to hash up to; 0 hashes all
    #[arg(long, value_name = "REVISION", default_value_t = 0, allow_hyphen_values = true)]
    pub rev: i64,
}

#[derive(Args, Debug)]
pub struct DefragArgs {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
}

#[derive(Args, Debug)]
pub struct MigrateArgs {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Release to migrate the storage version to, 3.5 or later
    #[arg(long, value_name = "X.Y")]
    pub target_version: String,
    /// Set the version even if the WAL has entries that the target release does not support
    #[arg(long)]
    pub force: bool,
}

#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Data directory of a stopped member
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// WAL directory, if the member was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct AcceptRollbackArgs {
    #[command(flatten)]
    pub place: CheckArgs,
    /// Name or ID of the member whose copy the cluster recovers from
    #[arg(long, value_name = "MEMBER")]
    pub from: Option<String>,
    /// Raise the revision of the --from copy by this amount at its next start, so that watchers
    /// resynchronise; 0 keeps the revision
    #[arg(long, value_name = "REVISIONS", default_value_t = ADVISED_AMOUNT, alias = "bump-revision",
        value_parser = clap::value_parser!(u64).range(..=AMOUNT_MAX))]
    pub force_new_cluster_bump_amount: u64,
}

#[derive(Args, Debug)]
pub struct CompletionArgs {
    #[arg(value_parser = ["bash", "zsh", "fish", "powershell"])]
    pub shell: String,
}

#[derive(Subcommand, Debug)]
pub enum EngineTask {
    /// Copy the data directory of a stopped member, converting it to another storage engine
    ///
    /// The source is not modified. The WAL and the snapshots are copied too, so that the member can
    /// restart on the new directory. At the end, every row is compared between the two engines, and
    /// their HashKV results must match. If the command is interrupted at any point, run it again.
    Convert(ConvertArgs),
}

#[derive(Args, Debug)]
pub struct ConvertArgs {
    /// Data directory to read; its member must be stopped
    #[arg(long, value_name = "DIR")]
    pub from_dir: PathBuf,
    /// WAL directory, if the member was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub from_wal_dir: Option<PathBuf>,
    /// Options that the source engine needs to open its files
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    pub from_engine_options: String,
    /// Data directory to create; if it exists, it must be empty or left over from an interrupted
    /// conversion
    #[arg(long, value_name = "DIR")]
    pub to_dir: PathBuf,
    /// Storage engine of the new directory; run 'quorate engines' to list the engines
    #[arg(long, value_name = "NAME")]
    pub engine: String,
    /// Options of the new engine
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    pub engine_options: String,
}

/// Rewrites the single-dash long flags of `dump-logs` to two dashes.
pub fn with_two_dashes(args: &[String]) -> Vec<String> {
    let widened = args.iter().map(|arg| match arg.strip_prefix('-') {
        // Short flags, including `-w` with an attached value, keep their single dash.
        Some(name)
            if !name.starts_with('-') && name.len() > 2 && !name.starts_with('w')
                || is_wal_dir(arg) =>
        {
            format!("-{arg}")
        }
        _ => arg.clone(),
    });
    widened.collect()
}

/// `-wal-dir` needs a special case, because it starts like the short flag `-w`.
fn is_wal_dir(arg: &str) -> bool {
    arg.starts_with("-wal-dir")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &[&str]) -> Result<Cli, clap::Error> {
        quorate_flags::command::parse(crate::command(), words)
    }

    #[test]
    fn the_tree_of_commands_is_sound() {
        crate::command().debug_assert();
    }

    #[test]
    fn flags_are_read_as_by_etcdutl() {
        let restore = |words: &[&str]| match parse(words).unwrap().command {
            Task::Snapshot(SnapshotTask::Restore(args)) => args,
            other => panic!("{other:?}"),
        };
        let args =
            restore(&["sn", "restore", "a.db", "--skip-hash-check=true", "--name=a", "--name=b"]);
        assert_eq!(
            (args.skip_hash_check, &*args.member.name, args.mark_compacted),
            (true, "b", false)
        );
        let args =
            restore(&["snapshot", "restore", "--mark-compacted", "a.db", "--skip-hash-check=0"]);
        assert_eq!((args.skip_hash_check, args.mark_compacted), (false, true));
        assert_eq!(args.files, [PathBuf::from("a.db")]);
        let cli = parse(&["-wjson", "version", "--timeout", "1m"]).unwrap();
        assert_eq!((&*cli.write_out, cli.timeout), ("json", Duration::from_secs(60)));
        let error = parse(&["defrag", "--data-dri=x"]).unwrap_err().to_string();
        assert!(error.contains("--data-dir"), "{error}");
    }

    #[test]
    fn a_single_dash_is_enough_for_the_flags_of_the_dump() {
        let args =
            ["-start-index=3", "-raw", "-w", "json", "-wal-dir", "x", "--end-index", "-wjson"];
        let args = with_two_dashes(&args.map(str::to_owned));
        let wanted =
            ["--start-index=3", "--raw", "-w", "json", "--wal-dir", "x", "--end-index", "-wjson"];
        assert_eq!(args, wanted);
    }
}
