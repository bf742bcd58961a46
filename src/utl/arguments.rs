//! The commands and their flags. `dump-logs` also takes flags with a single dash, as
//! `etcd-dump-logs` does.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use quorate_flags::value::duration;

use super::audit::AuditArgs;
use super::backup::BackupTask;
use super::dump_db::DbCommand;
use super::dump_logs::LogsArgs;

/// Tools for data directories and backups
#[derive(Parser, Debug)]
#[command(name = "utl", disable_version_flag = true)]
pub struct Cli {
    /// How the result is written: simple, json, fields or table
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple", global = true)]
    pub write_out: String,
    /// How long to wait for a process that uses the files; 0s waits for ever
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration, global = true)]
    pub timeout: Duration,
    #[command(subcommand)]
    pub command: Task,
}

// A process has only one value of this type, so its size does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Subcommand, Debug)]
pub enum Task {
    /// Describe and restore backups
    #[command(subcommand)]
    Snapshot(SnapshotTask),
    /// List, verify, restore and read a continuous backup, as --backup-to writes it
    #[command(subcommand)]
    Backup(BackupTask),
    /// Hash the keys of a backup or a data directory, as members do to compare their data
    Hashkv(HashkvArgs),
    /// Give the free space of a data directory back to the file system
    Defrag(DefragArgs),
    /// Give a data directory the storage version of another release
    Migrate(MigrateArgs),
    /// Read all of a data directory, and say what is damaged and what to do
    Check(CheckArgs),
    /// Continue a stopped cluster whose members were all put back to copies, such as VM snapshots
    ///
    /// Without --from, it shows the last term and index of this copy, and changes nothing. Choose a
    /// copy, as a rule the newest. Then run it with the same --from on every member, and start them
    /// in any order. Writes that the chosen copy lacks are lost.
    AcceptRollback(AcceptRollbackArgs),
    /// Search audit logs: who changed or deleted a key, and when
    ///
    /// Give it the files of all members, rotated and gzipped ones too. It prints the requests that
    /// match all flags, oldest first, and warns of holes in the logs. With -w json, it prints their
    /// lines as they are.
    Audit(AuditArgs),
    /// Show the WAL (write-ahead log) of a data directory
    ///
    /// With -w json, each entry is a JSON object in a line of its own, with its keys and values in
    /// base64. Passwords are left out.
    DumpLogs(LogsArgs),
    /// Show the tables of a data directory or a backup
    #[command(subcommand)]
    DumpDb(DbCommand),
    /// Storage engines
    #[command(subcommand)]
    Engine(EngineTask),
    /// Print a script that completes commands and flags in a shell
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
    /// Make the data directory of a new cluster's member from a backup
    ///
    /// The directory gets its name when all of it is on disk. Each member of the new cluster is
    /// restored from the same file, with the same --initial-cluster and --initial-cluster-token.
    Restore(RestoreArgs),
    /// Check a backup, and print its hash, revision, number of keys, size and storage version
    Status {
        /// The backup
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The backup; or a copy of etcd's `db`, with --skip-hash-check; or the data directory of a
    /// member that does not run
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    #[command(flatten)]
    pub member: MemberArgs,
    /// Take a file whose SHA-256 is missing or wrong
    #[arg(long)]
    pub skip_hash_check: bool,
    /// How far to raise the revision, so that it does not go back for clients; needs
    /// --mark-compacted
    #[arg(long, value_name = "REVISIONS", default_value_t = 0)]
    pub bump_revision: u64,
    /// Mark all revisions of the backup as compacted, so that watchers of the old cluster start
    /// anew
    #[arg(long)]
    pub mark_compacted: bool,
    /// Storage engine of the new directory. With `bbolt`, etcd starts on it too; `quorate engines`
    /// lists the engines
    #[arg(long, value_name = "NAME", default_value = "bbolt")]
    pub engine: String,
    /// Options of the engine
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    pub engine_options: String,
    /// Without effect, for scripts that were written for etcdutl
    #[arg(long, value_name = "BYTES", default_value_t = 0, hide = true)]
    pub initial_memory_map_size: u64,
}

/// etcd's default of `--initial-cluster-token`.
pub const DEFAULT_TOKEN: &str = "etcd-cluster";

/// The member that a restore makes.
#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// Data directory to make; by default the member's name and .etcd
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// WAL directory, if the member will be started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
    /// Name of this member
    #[arg(long, default_value = "default")]
    pub name: String,
    /// Members of the new cluster
    #[arg(long, value_name = "NAME=URL,...", default_value = "default=http://localhost:2380")]
    pub initial_cluster: String,
    /// Token of the new cluster, which keeps it apart from the old cluster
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
    /// Data directory of a member that does not run
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
}

#[derive(Args, Debug)]
pub struct MigrateArgs {
    /// Data directory of a member that does not run
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Release whose version the directory gets, 3.5 or later
    #[arg(long, value_name = "X.Y")]
    pub target_version: String,
    /// Set the version even if the WAL has entries that the release does not know
    #[arg(long)]
    pub force: bool,
}

#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Data directory of a member that does not run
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
    /// Name or ID of the member whose copy the cluster continues from
    #[arg(long, value_name = "MEMBER")]
    pub from: Option<String>,
    /// Raise the named copy's revision by this much at its next start, so that watchers list again;
    /// use 1000000000
    #[arg(long, value_name = "REVISIONS", default_value_t = 0, alias = "bump-revision",
        value_parser = clap::value_parser!(u64).range(..=quorate_core::repair::bump::AMOUNT_MAX))]
    pub force_new_cluster_bump_amount: u64,
}

#[derive(Args, Debug)]
pub struct CompletionArgs {
    #[arg(value_parser = ["bash", "zsh", "fish", "powershell"])]
    pub shell: String,
}

#[derive(Subcommand, Debug)]
pub enum EngineTask {
    /// Copy the data directory of a stopped member into another engine
    ///
    /// The source is only read. The new directory also gets the WAL and the snapshots, so that the
    /// member can continue on it. At the end, every row of both engines is read and compared, and
    /// both must have the same HashKV. If the command is interrupted at any point, run it again.
    Convert(ConvertArgs),
}

#[derive(Args, Debug)]
pub struct ConvertArgs {
    /// Data directory to read; its member must not run
    #[arg(long, value_name = "DIR")]
    pub from_dir: PathBuf,
    /// WAL directory, if the member was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    pub from_wal_dir: Option<PathBuf>,
    /// Options without which the engine of the source refuses its files
    #[arg(long, value_name = "NAME=VALUE,...", default_value = "")]
    pub from_engine_options: String,
    /// Data directory to make; absent, empty, or left by an interrupted conversion
    #[arg(long, value_name = "DIR")]
    pub to_dir: PathBuf,
    /// Engine of the new directory; `quorate engines` lists the engines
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
