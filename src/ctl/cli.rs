//! The commands and their flags.

use std::ffi::OsString;

use clap::{Parser, Subcommand};

use crate::auth::role::RoleCommand;
use crate::auth::switch::AuthCommand;
use crate::auth::user::UserCommand;
use crate::check::CheckCommand;
use crate::cluster::{AlarmCommand, DefragArgs, DowngradeCommand, MoveLeaderArgs};
use crate::completion::CompletionArgs;
use crate::concurrency::elect::ElectArgs;
use crate::concurrency::lock::LockArgs;
use crate::doctor::DoctorArgs;
use crate::endpoint::EndpointArgs;
use crate::globals::Globals;
use crate::inspect::diff::DiffArgs;
use crate::inspect::du::DuArgs;
use crate::inspect::export::ExportArgs;
use crate::inspect::history::HistoryArgs;
use crate::inspect::import::ImportArgs;
use crate::inspect::ls::LsArgs;
use crate::inspect::revert::RevertArgs;
use crate::inspect::undo::UndoArgs;
use crate::kv::compaction::CompactionArgs;
use crate::kv::del::DelArgs;
use crate::kv::get::GetArgs;
use crate::kv::put::PutArgs;
use crate::kv::txn::TxnArgs;
use crate::lease::LeaseCommand;
use crate::limit::LimitCommand;
use crate::maintenance::ok_to_stop::OkToStopArgs;
use crate::member::MemberCommand;
use crate::mirror::MirrorArgs;
use crate::snapshot::SnapshotCommand;
use crate::top::TopArgs;
use crate::watch::WatchArgs;

/// Talks to servers of etcd's v3 API.
#[derive(Parser, Debug)]
#[command(name = "etcdctl")]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The commands under their headings in the help.
pub const GROUPS: [(&str, &[&str]); 6] = [
    ("Key-value commands", &["compaction", "del", "get", "lease", "put", "txn", "watch"]),
    ("Inspection commands", &["diff", "du", "export", "history", "import", "ls", "revert", "undo"]),
    (
        "Cluster maintenance commands",
        &[
            "alarm",
            "defrag",
            "doctor",
            "downgrade",
            "endpoint",
            "limit",
            "member",
            "move-leader",
            "ok-to-stop",
            "snapshot",
            "top",
        ],
    ),
    ("Concurrency commands", &["elect", "lock"]),
    ("Authentication commands", &["auth", "role", "user"]),
    ("Utility commands", &["check", "completion", "help", "make-mirror", "options", "version"]),
];

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Compact the key history, discarding revisions older than the given one
    #[command(override_usage = "compaction [flags] <revision>")]
    Compaction(CompactionArgs),
    /// Delete a key, or the keys in [key, range_end)
    #[command(override_usage = "del [flags] <key> [range_end]")]
    Del(DelArgs),
    /// Print a key, or the keys in [key, range_end)
    #[command(override_usage = "get [flags] <key> [range_end]")]
    Get(GetArgs),
    /// Grant, renew, list and revoke leases
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Write a key
    ///
    /// Without <value>, the value is read from standard input: cat file | etcdctl put key
    ///
    /// If the value begins with -, put -- before it: etcdctl put key -- -1
    #[command(override_usage = "put [flags] <key> [value]")]
    Put(PutArgs),
    /// Run several requests as a single transaction
    ///
    /// Standard input has three parts: comparisons, the requests for the case that all of them
    /// hold, and the requests for the other case. An empty line ends each part.
    ///
    ///   mod("key1") > "0"
    ///
    ///   put key1 "overwritten"
    ///
    ///   put key1 "created"
    ///   put key2 "also created"
    ///
    /// A comparison compares the value, version, create revision, mod revision or lease of a key:
    /// val, ver, create, mod, lease, each by =, !=, < or >.
    #[command(override_usage = "txn [flags]", verbatim_doc_comment)]
    Txn(TxnArgs),
    /// Print changes of keys as they happen
    ///
    /// A command given after -- runs for each event, with ETCD_WATCH_REVISION,
    /// ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment.
    #[command(override_usage = "watch [flags] <key> [range_end] [-- command [arguments]]")]
    Watch(WatchArgs),

    /// Show how a key or a prefix has changed since a revision or a time
    ///
    /// Added keys are marked with +, deleted keys with -, and keys whose value or lease changed
    /// with ~.
    #[command(
        override_usage = "diff [flags] <key> (--rev <revision> | --at <time>) [--from <backup>]"
    )]
    Diff(DiffArgs),
    /// Show space usage by prefix, key or Kubernetes kind
    ///
    /// Sizes count the bytes of keys and values at one revision. The database also holds free pages
    /// and older revisions. Use --history to count the older revisions too.
    #[command(override_usage = "du [flags] [prefix]")]
    Du(DuArgs),
    /// Print the keys under a prefix at one revision, as JSON Lines, YAML or JSON for import
    #[command(override_usage = "export [flags] <prefix> > <file>")]
    Export(ExportArgs),
    /// List the revisions that changed a key or a prefix, the newest first
    #[command(override_usage = "history [flags] <key>")]
    History(HistoryArgs),
    /// Import keys from a file: an export, a YAML or JSON map, or JSON output of etcdctl or Consul
    ///
    /// Validates the entire file, shows the diff and asks for confirmation before writing. Use - to
    /// read from standard input. A key that has changed in this cluster since the export is a
    /// conflict, and is skipped. The exit code is 7 if any key in the file is not written.
    #[command(override_usage = "import [flags] <file>")]
    Import(ImportArgs),
    /// List the keys and directories below a prefix, or search them
    #[command(override_usage = "ls [flags] [prefix]")]
    Ls(LsArgs),
    /// Restore a key or a prefix to its state at an earlier revision or time
    ///
    /// Shows the diff and asks for confirmation. The writes use transactions of up to 128 keys, so
    /// the revert as a whole is not atomic. Keys that had a lease are skipped, as are keys that
    /// change while the command runs. The exit code is 7 if any key is not restored.
    ///
    /// All later changes to the selected keys are reverted. To reverse a single revision, use undo.
    #[command(
        override_usage = "revert [flags] <key> (--rev <revision> | --at <time>) [--from <backup>]"
    )]
    Revert(RevertArgs),
    /// Undo only the changes made by one revision, or by a range such as 812..815
    ///
    /// Shows the diff and asks for confirmation. A key that was modified again later is a conflict,
    /// and is skipped. If a key or a prefix is given, only changes to those keys are undone. The
    /// exit code is 7 if any key is not restored.
    #[command(override_usage = "undo [flags] <revision>[..<revision>] [key]")]
    Undo(UndoArgs),

    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Defragment members' databases to release free space to the file system
    #[command(override_usage = "defrag [flags]")]
    Defrag(DefragArgs),
    /// Diagnose problems in an etcd or Quorate cluster, and suggest fixes
    ///
    /// Reads each member's status and metrics. It changes nothing and never prints stored values.
    /// The exit code is 1 if a problem needs action or, with --strict, if any aspect of the
    /// cluster's health is unknown.
    #[command(override_usage = "doctor [flags]")]
    Doctor(DoctorArgs),
    /// Prepare the cluster for a downgrade to an older release
    // etcdctl accepts the abbreviation `do`, which `doctor` would make ambiguous.
    #[command(subcommand, alias = "do")]
    Downgrade(DowngradeCommand),
    /// Show health, status and hash of servers
    Endpoint(EndpointArgs),
    /// List, add and remove limits per key prefix, user or client address
    ///
    /// Works only with Quorate, and contacts every member. Requires the root role if authentication
    /// is enabled.
    #[command(subcommand)]
    Limit(LimitCommand),
    /// List, add, change and remove members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Transfer leadership to another member
    #[command(override_usage = "move-leader [flags] <member id>")]
    MoveLeader(MoveLeaderArgs),
    /// Check whether members can be stopped without losing quorum
    ///
    /// Observes an etcd or Quorate cluster for the --stable-for period. The exit code is 0 if the
    /// remaining healthy voters form a quorum, no member's data differs, all running members are
    /// connected to each other, none knows that it would not start again, and no other maintenance
    /// holds the lock. Otherwise it is 1.
    ///
    /// Only with --lock can nobody else get a yes at the same time.
    #[command(override_usage = "ok-to-stop [flags] <member name or id>...")]
    OkToStop(OkToStopArgs),
    /// Save, inspect and restore backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Show the users, addresses and key prefixes that put the most load on each member
    ///
    /// The figures cover the last 30 to 60 seconds. Cost is a weighted sum of requests, keys
    /// visited, and bytes sent and received. If authentication is disabled, users are identified by
    /// the name in their client certificate. A prefix is the first two directories of a key. The
    /// connection and watcher counts show those currently open.
    ///
    /// Works only with Quorate. Requires the root role if authentication is enabled.
    #[command(override_usage = "top [flags]")]
    Top(TopArgs),

    /// Campaign in an election, or observe it
    #[command(override_usage = "elect [flags] <election> [proposal]")]
    Elect(ElectArgs),
    /// Hold a lock, or run a command while holding it
    ///
    /// The command runs with ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment. etcdctl exits with
    /// the command's exit code. If the lock is lost, it ends the command's process group, and exits
    /// with 75.
    #[command(override_usage = "lock [flags] <lock> [-- command [arguments]]")]
    Lock(LockArgs),

    /// Switch authentication on and off
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(RoleCommand),
    /// Manage users and their roles
    // etcdctl accepts the abbreviation `u`, which `undo` would make ambiguous.
    #[command(subcommand, alias = "u")]
    User(UserCommand),

    /// Check how a cluster performs under load
    #[command(subcommand)]
    Check(CheckCommand),
    /// Print a script that completes commands in a shell
    ///
    ///   bash:        source <(etcdctl completion bash)
    ///   zsh:         etcdctl completion zsh > "${fpath[1]}/_etcdctl"
    ///   fish:        etcdctl completion fish > ~/.config/fish/completions/etcdctl.fish
    ///   PowerShell:  etcdctl completion powershell | Out-String | Invoke-Expression
    #[command(override_usage = "completion <bash|zsh|fish|powershell>", verbatim_doc_comment)]
    Completion(CompletionArgs),
    /// Show help for a command
    #[command(override_usage = "help [command]")]
    Help { command: Vec<OsString> },
    /// Copy keys to another cluster, and keep the copy up to date
    #[command(override_usage = "make-mirror [flags] <destination>")]
    MakeMirror(MirrorArgs),
    /// List the global flags
    // etcdctl accepts the abbreviation `o`, which `ok-to-stop` would make ambiguous.
    #[command(override_usage = "options", alias = "o")]
    Options,
    /// Print the version
    #[command(override_usage = "version")]
    Version,
}
