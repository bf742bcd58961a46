//! The commands, their flags, and their help, as in etcdctl 3.4.

use std::fmt::Write as _;

use super::flags::{Flag, Value};

/// The etcdctl version whose v2 commands we reproduce.
pub const VERSION: &str = "3.4.23";

/// A command, or a group of commands.
pub struct Command {
    pub name: &'static str,
    pub usage: &'static str,
    /// The arguments as shown in the usage line.
    pub args: &'static str,
    pub about: &'static str,
    pub flags: &'static [Flag],
    /// The subcommands of a group. Empty for a leaf command.
    pub below: &'static [Command],
}

impl Command {
    /// Returns the number of arguments that the usage line allows.
    pub fn words_max(&self) -> usize {
        if self.args.contains("...") { usize::MAX } else { self.args.split_whitespace().count() }
    }
}

const fn flag(names: &'static [&'static str], value: Value, help: &'static str) -> Flag {
    Flag { names, value, help }
}

const fn command(
    name: &'static str,
    usage: &'static str,
    args: &'static str,
    flags: &'static [Flag],
) -> Command {
    Command { name, usage, args, about: "", flags, below: &[] }
}

const fn group(name: &'static str, usage: &'static str, below: &'static [Command]) -> Command {
    Command { name, usage, args: "", about: "", flags: &[], below }
}

const TTL: Flag = flag(&["ttl"], Value::Number, "key time-to-live in seconds");
const SORT: Flag = flag(&["sort"], Value::Bool, "returns result in sorted order");
const QUORUM: Flag = flag(&["quorum", "q"], Value::Bool, "require quorum for get request");
const AFTER: Flag = flag(&["after-index"], Value::Number, "watch after the given index");
const ROLES: Flag = flag(&["roles"], Value::Text, "List of roles to grant or revoke");

/// The global flags, which come before the command.
#[rustfmt::skip] // Keep each flag on one line.
pub const GLOBALS: &[Flag] = &[
    flag(&["debug"], Value::Bool, "output cURL commands which can be used to reproduce the request"),
    flag(&["no-sync"], Value::Bool, "don't synchronize cluster information before sending request"),
    flag(&["output", "o"], Value::Preset("simple"), "output response in the given format (simple, `extended` or `json`)"),
    flag(&["discovery-srv", "D"], Value::Text, "domain name to query for SRV records describing cluster endpoints"),
    flag(&["insecure-discovery"], Value::Bool, "accept insecure SRV records describing cluster endpoints"),
    flag(&["peers", "C"], Value::Text, "DEPRECATED - \"--endpoints\" should be used instead"),
    flag(&["endpoint"], Value::Text, "DEPRECATED - \"--endpoints\" should be used instead"),
    flag(&["endpoints"], Value::Text, "a comma-delimited list of machine addresses in the cluster (default: \"http://127.0.0.1:2379,http://127.0.0.1:4001\")"),
    flag(&["cert-file"], Value::Text, "identify HTTPS client using this SSL certificate file"),
    flag(&["key-file"], Value::Text, "identify HTTPS client using this SSL key file"),
    flag(&["ca-file"], Value::Text, "verify certificates of HTTPS-enabled servers using this CA bundle"),
    flag(&["username", "u"], Value::Text, "provide username[:password] and prompt if password is not supplied."),
    flag(&["timeout"], Value::Duration("2s"), "connection timeout per request"),
    flag(&["total-timeout"], Value::Duration("5s"), "timeout for the command execution (except watch)"),
    flag(&["help", "h"], Value::Bool, "show help"),
    flag(&["version", "v"], Value::Bool, "print the version"),
];

#[rustfmt::skip] // Keep each flag, and most commands, on one line.
pub const COMMANDS: &[Command] = &[
    command("backup", "backup an etcd directory", " ", &[
        flag(&["data-dir"], Value::Text, "Path to the etcd data dir"),
        flag(&["wal-dir"], Value::Text, "Path to the etcd wal dir"),
        flag(&["backup-dir"], Value::Text, "Path to the backup dir"),
        flag(&["backup-wal-dir"], Value::Text, "Path to the backup wal dir"),
        flag(&["with-v3"], Value::Bool, "Backup v3 backend data"),
    ]),
    command("cluster-health", "check the health of the etcd cluster", " ", &[
        flag(&["forever", "f"], Value::Bool, "forever check the health every 10 second until CTRL+C"),
    ]),
    command("mk", "make a new key with a given value", "<key> <value>", &[
        flag(&["in-order"], Value::Bool, "create in-order key under directory <key>"),
        TTL,
    ]),
    command("mkdir", "make a new directory", "<key>", &[TTL]),
    command("rm", "remove a key or a directory", "<key>", &[
        flag(&["dir"], Value::Bool, "removes the key if it is an empty directory or a key-value pair"),
        flag(&["recursive", "r"], Value::Bool, "removes the key and all child keys(if it is a directory)"),
        flag(&["with-value"], Value::Text, "previous value"),
        flag(&["with-index"], Value::Number, "previous index"),
    ]),
    command("rmdir", "removes the key if it is an empty directory or a key-value pair", "<key>", &[]),
    command("get", "retrieve the value of a key", "<key>", &[SORT, QUORUM]),
    command("ls", "retrieve a directory", "[key]", &[
        SORT,
        flag(&["recursive", "r"], Value::Bool, "returns all key names recursively for the given path"),
        flag(&["p"], Value::Bool, "append slash (/) to directories"),
        QUORUM,
    ]),
    Command {
        about: "Set sets the value of a key.\n\n   When <value> begins with '-', <value> is interpreted as a flag.\n   \
                Insert '--' for workaround:\n\n   $ set -- <key> <value>",
        ..command("set", "set the value of a key", "<key> <value>", &[
            TTL,
            flag(&["swap-with-value"], Value::Text, "previous value"),
            flag(&["swap-with-index"], Value::Number, "previous index"),
        ])
    },
    command("setdir", "create a new directory or update an existing directory TTL", "<key>", &[TTL]),
    command("update", "update an existing key with a given value", "<key> <value>", &[TTL]),
    command("updatedir", "update an existing directory", "<key>", &[TTL]),
    command("watch", "watch a key for changes", "<key>", &[
        flag(&["forever", "f"], Value::Bool, "forever watch a key until CTRL+C"),
        AFTER,
        flag(&["recursive", "r"], Value::Bool, "returns all values for key and child keys"),
    ]),
    command("exec-watch", "watch a key for changes and exec an executable", "<key> <command> [args...]", &[
        AFTER,
        flag(&["recursive", "r"], Value::Bool, "watch all values for key and child keys"),
    ]),
    group("member", "member add, remove and list subcommands", &[
        command("list", "enumerate existing cluster members", " ", &[]),
        command("add", "add a new member to the etcd cluster", "<name> <peerURL>", &[]),
        command("remove", "remove an existing member from the etcd cluster", "<memberID>", &[]),
        command("update", "update an existing member in the etcd cluster", "<memberID> <peerURLs>", &[]),
    ]),
    group("user", "user add, grant and revoke subcommands", &[
        command("add", "add a new user for the etcd cluster", "<user>", &[]),
        command("get", "get details for a user", "<user>", &[]),
        command("list", "list all current users", "<user>", &[]),
        command("remove", "remove a user for the etcd cluster", "<user>", &[]),
        command("grant", "grant roles to an etcd user", "<user>", &[ROLES]),
        command("revoke", "revoke roles for an etcd user", "<user>", &[ROLES]),
        command("passwd", "change password for a user", "<user>", &[]),
    ]),
    group("role", "role add, grant and revoke subcommands", &[
        command("add", "add a new role for the etcd cluster", "<role> ", &[]),
        command("get", "get details for a role", "<role>", &[]),
        command("list", "list all roles", " ", &[]),
        command("remove", "remove a role from the etcd cluster", "<role>", &[]),
        command("grant", "grant path matches to an etcd role", "<role>", &[
            flag(&["path"], Value::Text, "Path granted for the role to access"),
            flag(&["read"], Value::Bool, "Grant read-only access"),
            flag(&["write"], Value::Bool, "Grant write-only access"),
            flag(&["readwrite", "rw"], Value::Bool, "Grant read-write access"),
        ]),
        command("revoke", "revoke path matches for an etcd role", "<role>", &[
            flag(&["path"], Value::Text, "Path revoked for the role to access"),
            flag(&["read"], Value::Bool, "Revoke read access"),
            flag(&["write"], Value::Bool, "Revoke write access"),
            flag(&["readwrite", "rw"], Value::Bool, "Revoke read-write access"),
        ]),
    ]),
    group("auth", "overall auth controls", &[
        command("enable", "enable auth access controls", " ", &[]),
        command("disable", "disable auth access controls", " ", &[]),
    ]),
];

const HELP: Flag = flag(&["help", "h"], Value::Bool, "show help");

/// Returns the top-level help.
pub fn overview() -> String {
    let mut text = format!(
        "NAME:\n   etcdctl - A simple command line client for etcd.\n\nUSAGE:\n   etcdctl [global options] command \
         [command options] [arguments...]\n\nVERSION:\n   {VERSION}\n\nCOMMANDS:\n"
    );
    let commands =
        COMMANDS.iter().map(|command| (command.name.to_owned(), command.usage.to_owned()));
    let help =
        ("help, h".to_owned(), "Shows a list of commands or help for one command".to_owned());
    columns(&mut text, commands.chain([help]));
    text.push_str("\nGLOBAL OPTIONS:\n");
    columns(&mut text, GLOBALS.iter().map(described));
    text
}

/// Returns the help of a command. `path` is its name, preceded by its group's name.
pub fn explain(path: &str, command: &Command) -> String {
    let Command { usage, args, about, flags, below, .. } = command;
    let mut text = format!("NAME:\n   etcdctl {path} - {usage}\n\nUSAGE:\n   etcdctl {path}");
    if !below.is_empty() {
        text.push_str(" command [command options] [arguments...]\n\nCOMMANDS:\n");
        columns(&mut text, below.iter().map(|it| (it.name.to_owned(), it.usage.to_owned())));
        text.push_str("\nOPTIONS:\n");
        columns(&mut text, [described(&HELP)].into_iter());
        text.push_str("   \n");
        return text;
    }
    let options = if flags.is_empty() { "" } else { " [command options]" };
    writeln!(text, "{options} {args}").expect("a text takes everything");
    if !about.is_empty() {
        write!(text, "\nDESCRIPTION:\n   {about}\n").expect("a text takes everything");
    }
    if !flags.is_empty() {
        text.push_str("\nOPTIONS:\n");
        columns(&mut text, flags.iter().map(described));
        text.push_str("   \n");
    }
    text
}

/// Returns the two columns of a flag's help line: its names and its description.
fn described(flag: &Flag) -> (String, String) {
    let value = match flag.value {
        Value::Bool => "",
        Value::Preset(_) => " simple",
        Value::Text | Value::Number | Value::Duration(_) => " value",
    };
    let dashes =
        |name: &&str| if name.len() == 1 { format!("-{name}") } else { format!("--{name}") };
    let names: Vec<String> = flag.names.iter().map(|name| dashes(name) + value).collect();
    let default = match flag.value {
        Value::Bool | Value::Text => String::new(),
        Value::Preset(default) => format!(" (default: {default:?})"),
        Value::Number => " (default: 0)".to_owned(),
        Value::Duration(default) => format!(" (default: {default})"),
    };
    (names.join(", "), format!("{}{default}", flag.help))
}

fn columns(text: &mut String, rows: impl Iterator<Item = (String, String)>) {
    let rows: Vec<_> = rows.collect();
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    for (name, help) in rows {
        writeln!(text, "   {name:width$}  {help}").expect("a text takes everything");
    }
}
