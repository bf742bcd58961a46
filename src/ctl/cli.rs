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
    /// Drop the revisions before a revision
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
    /// Without <value>, the value is read from standard input: `cat file | etcdctl put key`.
    ///
    /// A value that begins with - stands behind --: `etcdctl put key -- -1`.
    #[command(override_usage = "put [flags] <key> [value]")]
    Put(PutArgs),
    /// Run several requests as a single transaction
    ///
    /// Standard input has three parts: comparisons, the requests for the case that all of them hold, and the requests for
    /// the other case. An empty line ends each part.
    ///
    ///   mod("key1") > "0"
    ///
    ///   put key1 "overwritten"
    ///
    ///   put key1 "created"
    ///   put key2 "also created"
    ///
    /// A comparison compares the value, version, create revision, mod revision or lease of a key: val, ver, create, mod,
    /// lease, each by =, !=, < or >.
    #[command(override_usage = "txn [flags]", verbatim_doc_comment)]
    Txn(TxnArgs),
    /// Print changes of keys as they happen
    ///
    /// The command behind -- runs for each change, with ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE,
    /// ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment.
    #[command(override_usage = "watch [flags] <key> [range_end] [-- command [arguments]]")]
    Watch(WatchArgs),

    /// Show how a key or a prefix has changed since a revision or a time
    ///
    /// An added key has the mark +, a deleted key has -, and a key with another value or lease
    /// has ~.
    #[command(
        override_usage = "diff [flags] <key> (--rev <revision> | --at <time>) [--from <backup>]"
    )]
    Diff(DiffArgs),
    /// Show which prefixes, keys or Kubernetes kinds take the space
    ///
    /// Sizes are the bytes of keys and values at one revision. The database also holds free pages,
    /// and the older revisions that --history adds up.
    #[command(override_usage = "du [flags] [prefix]")]
    Du(DuArgs),
    /// Print one revision of a prefix as JSON Lines, YAML or JSON, which import reads
    #[command(override_usage = "export [flags] <prefix> > <file>")]
    Export(ExportArgs),
    /// List the revisions that changed a key or a prefix, the newest first
    #[command(override_usage = "history [flags] <key>")]
    History(HistoryArgs),
    /// Write the keys of a file: an export, a YAML or JSON map, or the JSON of etcdctl or Consul
    ///
    /// It checks the whole file, shows the difference and asks first. The file - is standard input.
    /// The exit code is 7 if a key of the file is not written.
    #[command(override_usage = "import [flags] <file>")]
    Import(ImportArgs),
    /// List the keys and directories below a prefix, or search them
    #[command(override_usage = "ls [flags] [prefix]")]
    Ls(LsArgs),
    /// Put a key or a prefix back as it was at a revision or a time
    ///
    /// It shows the difference and asks first. Then it writes in transactions of up to 128 keys, so
    /// the whole is not atomic. Keys that had a lease are left out, and so are keys that change
    /// meanwhile.
    ///
    /// It takes back all later changes of these keys. To take back one revision, use undo.
    #[command(
        override_usage = "revert [flags] <key> (--rev <revision> | --at <time>) [--from <backup>]"
    )]
    Revert(RevertArgs),
    /// Take back the changes of a revision, or of a range such as 812..815, and nothing else
    ///
    /// It shows the difference and asks first. A key that has changed since is a conflict, and is
    /// left alone. With a key or a prefix, changes of other keys stay. The exit code is 7 if
    /// something is not restored.
    #[command(override_usage = "undo [flags] <revision>[..<revision>] [key]")]
    Undo(UndoArgs),

    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Give the free space of members back to their disks
    #[command(override_usage = "defrag [flags]")]
    Defrag(DefragArgs),
    /// Say what is wrong with a cluster of etcd or Quorate, and what to do
    ///
    /// It reads the status and the metrics of each member, changes nothing, and prints no value.
    /// The exit code is 1 if something needs action, and with --strict also if a part of its health
    /// is unknown.
    #[command(override_usage = "doctor [flags]")]
    Doctor(DoctorArgs),
    /// Prepare the cluster for an older release
    // etcdctl accepts the abbreviation `do`, which `doctor` would make ambiguous.
    #[command(subcommand, alias = "do")]
    Downgrade(DowngradeCommand),
    /// Show health, status and hash of servers
    Endpoint(EndpointArgs),
    /// List, add and remove limits by prefix, user and address
    ///
    /// Only Quorate has this command. It asks every member. While authentication is on, it needs
    /// the role root.
    #[command(subcommand)]
    Limit(LimitCommand),
    /// List, add, change and remove members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Make another member the leader
    #[command(override_usage = "move-leader [flags] <member id>")]
    MoveLeader(MoveLeaderArgs),
    /// Say whether members may be stopped without costing the quorum
    ///
    /// It watches a cluster of etcd or Quorate for --stable-for. The exit code is 0 if the sound
    /// voters without those named are a quorum, and no member differs or lacks a connection.
    /// Otherwise it is 1.
    #[command(override_usage = "ok-to-stop [flags] <member name or id>...")]
    OkToStop(OkToStopArgs),
    /// Save, inspect and restore backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Show the users, addresses and key prefixes that cost each member the most
    ///
    /// The figures cover the last 30 to 60 seconds. Cost weighs requests, visited keys, and bytes
    /// in both directions. While authentication is off, a user is the name in the client's
    /// certificate. A prefix is the first two directories of a key. Connections and watchers are
    /// those that are open now.
    ///
    /// Only Quorate has this command. While authentication is on, it needs the role root.
    #[command(override_usage = "top [flags]")]
    Top(TopArgs),

    /// Take part in an election, or watch it
    #[command(override_usage = "elect [flags] <election> [proposal]")]
    Elect(ElectArgs),
    /// Hold a lock, or run a command while holding it
    ///
    /// The command has ETCD_LOCK_KEY and ETCD_LOCK_REV in its environment. etcdctl ends with its
    /// exit code.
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
    /// Explain a command
    #[command(override_usage = "help [command]")]
    Help { command: Vec<OsString> },
    /// Copy keys to another cluster, and keep the copy up to date
    #[command(override_usage = "make-mirror [flags] <destination>")]
    MakeMirror(MirrorArgs),
    /// List the flags that all commands have
    // etcdctl accepts the abbreviation `o`, which `ok-to-stop` would make ambiguous.
    #[command(override_usage = "options", alias = "o")]
    Options,
    /// Print the version
    #[command(override_usage = "version")]
    Version,
}
