//! Runs etcdctl with authentication against Quorate and etcd. Output, errors and exit codes must be
//! equal for every way of logging in.

mod users;
mod waiting;

use std::process::Command;
use std::sync::Arc;

use pki::{Files, Leaf};
use quorate_proto::authpb::permission::Type;

use crate::features::auth::access::{grant_lease, put_leased};
use crate::kit::ctl::{self, Printed, etcdctl};
use crate::kit::deck::{Deck, shows};
use crate::kit::login::{Session, User, password, secure};
use crate::kit::server::{Kind, Member, subjects};

/// The way in which users connect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Way {
    /// Over connections in the clear, with names and passwords.
    Clear,
    /// Over TLS, with names and passwords. The required certificate has another user's name.
    Password,
    /// Over TLS, with only the certificate that names the user.
    Certificate,
}

/// Makes a test for each list of commands and each way.
macro_rules! every_way {
    ($($list:path as $name:ident),* $(,)?) => {
        mod clear {
            $(#[tokio::test] async fn $name() { needs::require!(Slow, Etcd34); $list(super::Way::Clear).await; })*
        }
        mod tls_passwords {
            $(#[tokio::test] async fn $name() { needs::require!(Slow, Etcd34); $list(super::Way::Password).await; })*
        }
        mod tls_certificates {
            $(#[tokio::test] async fn $name() { needs::require!(Slow, Etcd34); $list(super::Way::Certificate).await; })*
        }
    };
}

every_way! {
    super::keys as keys,
    super::leases_and_maintenance as leases_and_maintenance,
    super::users::users_and_roles as users_and_roles,
    super::users::users_that_change as users_that_change,
    super::waiting::watches as watches,
    super::waiting::locks_and_elections as locks_and_elections,
}

/// The user who runs a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Who {
    Nobody,
    /// A user's name, and its password if it is not the first. A certificate has the name alone.
    User(&'static str, Option<&'static str>),
}

impl Who {
    fn logs_in(self) -> bool {
        match self {
            Who::User(name, None) => name == "root" || USERS.iter().any(|(user, _)| *user == name),
            _ => false,
        }
    }
}

const USERS: [User; 6] = [
    ("plain", &[]),
    ("reader", &[(Type::Read, "r/", "r0")]),
    ("writer", &[(Type::Write, "w/", "w0")]),
    ("both", &[(Type::Readwrite, "b", "c")]),
    ("single", &[(Type::Readwrite, "s", "")]),
    // The combined permissions of the four users before.
    (
        "each",
        &[
            (Type::Read, "r/", "r0"),
            (Type::Write, "w/", "w0"),
            (Type::Readwrite, "b", "c"),
            (Type::Readwrite, "s", ""),
        ],
    ),
];

const ROOT: Who = Who::User("root", None);
const WRONG: Who = Who::User("reader", Some("wrong"));
const STRANGER: Who = Who::User("nobody", Some("x"));

const fn user(name: &'static str) -> Who {
    Who::User(name, None)
}

impl Way {
    /// All users. Root comes first, because later commands follow from its commands. Some users may
    /// do a part, some may do nothing, and some are unknown. `access.rs` tests the meaning of each
    /// permission without a process for each call.
    fn everyone(self) -> &'static [Who] {
        match self {
            Way::Clear => {
                const { &[ROOT, user("each"), user("plain"), Who::Nobody, WRONG, STRANGER] }
            }
            Way::Password => const { &[ROOT, user("each"), user("plain"), Who::Nobody, WRONG] },
            Way::Certificate => {
                const { &[ROOT, user("each"), user("plain"), Who::Nobody, STRANGER] }
            }
        }
    }
}

/// Two members alike: one of the program under test, one of etcd.
struct Pair {
    way: Way,
    members: [Member; 2],
    /// The certificates for TLS.
    deck: Option<Deck>,
}

impl Pair {
    async fn start(way: Way) -> Pair {
        let ours = match subjects()[..] {
            [alone] => alone,
            _ => Kind::Redb,
        };
        let deck = (way != Way::Clear).then(Deck::new);
        let member = async |kind| match &deck {
            None => Member::start(kind).await,
            Some(deck) => {
                let args = deck.client_args();
                let flags: Vec<&str> = args.iter().map(String::as_str).collect();
                let connector = deck.connector();
                let dial = Arc::new(move |endpoint: tonic::transport::Endpoint| {
                    endpoint.connect_with_connector_lazy(connector.clone())
                });
                Member::with_tls(kind, &flags, dial).await
            }
        };
        let (ours, theirs) = tokio::join!(member(ours), member(Kind::judge()));
        Pair { way, members: [ours, theirs], deck }
    }

    /// Members with these users, and with authentication on.
    async fn secured(way: Way) -> Pair {
        let pair = Pair::start(way).await;
        for member in &pair.members {
            secure(member.api(), &USERS).await;
        }
        pair
    }

    /// The arguments that make a command run as this user.
    fn credentials(&self, who: Who) -> Vec<String> {
        let user = match who {
            Who::User(name, given) if self.way != Way::Certificate => {
                let secret = given.map_or_else(|| password(name), str::to_string);
                Some(format!("--user={name}:{secret}"))
            }
            _ => None,
        };
        let shown = self.deck.as_ref().map(|deck| {
            let files = match who {
                Who::Nobody => issued(deck, "nameless", Leaf::nameless),
                Who::User(name, _) => {
                    let name = if self.way == Way::Password { "somebody-else" } else { name };
                    issued(deck, name, || Leaf::client(name))
                }
            };
            shows(&deck.ca, &files)
        });
        shown.into_iter().flatten().chain(user).collect()
    }

    fn command(&self, member: &Member, who: Who, args: &[&str]) -> Command {
        let credentials = self.credentials(who);
        let args: Vec<&str> =
            credentials.iter().map(String::as_str).chain(args.iter().copied()).collect();
        let endpoint = match self.deck {
            Some(_) => member.client_url(),
            None => member.endpoint(),
        };
        etcdctl(member, &endpoint, &args)
    }

    /// Runs a command against both.
    fn both(&self, who: Who, args: &[&str], input: &str) -> [Printed; 2] {
        let commands = self.members.each_ref().map(|member| self.command(member, who, args));
        let [ours, theirs] = &self.members;
        let run = |member: &Member, command: Command| {
            let Printed { out, errors, code } = ctl::printed(member, &ctl::run(command, input));
            Printed { out: plain(&out), errors: plain(&errors), code }
        };
        let [our, their] = commands;
        std::thread::scope(|scope| {
            let theirs = scope.spawn(|| run(theirs, their));
            [run(ours, our), theirs.join().unwrap()]
        })
    }

    /// Runs a command against both and compares.
    fn compare(&self, who: Who, args: &[&str], input: &str) {
        let [ours, theirs] = self.both(who, args, input);
        let what = format!("{:?}: {who:?}: etcdctl {args:?}", self.way);
        if let Some(text) = self.refusal(who, args) {
            assert_ne!(ours.code, Some(0), "{what}: {ours:?}");
            let told = ours.errors.contains(text) || ours.out.contains(text);
            assert!(told, "{what}: {ours:?} instead of {text}");
        }
        // Sizes, log positions and hashes are each server's own.
        const OWN: [&[&str]; 3] =
            [&["endpoint", "status"], &["endpoint", "hashkv"], &["snapshot", "save"]];
        if OWN.iter().any(|start| args.starts_with(start)) && theirs.code == Some(0) {
            assert_eq!((ours.errors, ours.code), (theirs.errors, theirs.code), "{what}");
            return;
        }
        assert_eq!(ours, theirs, "{what}");
    }

    /// The text with which a command of [`NEEDS`] is refused. `reader` and `each` may read the key
    /// of the lease 7b.
    fn refusal(&self, who: Who, args: &[&str]) -> Option<&'static str> {
        let (_, need) = NEEDS.iter().find(|(start, ..)| args.starts_with(start))?;
        let name = match who {
            Who::Nobody if self.way == Way::Clear => return Some("etcdserver: user name is empty"),
            // A certificate without a name is a credential.
            Who::Nobody => "",
            // The login fails, alike.
            Who::User(..) if self.way != Way::Certificate && !who.logs_in() => return None,
            Who::User(name, _) => name,
        };
        let may = match need {
            Need::User => true,
            Need::Root | Need::Write => name == "root",
            Need::Read => ["root", "reader", "each"].contains(&name),
        };
        match need {
            _ if may => None,
            Need::Root if name.is_empty() => Some("etcdserver: user name is empty"),
            Need::Root if !user(name).logs_in() => Some("etcdserver: user name not found"),
            _ => Some("etcdserver: permission denied"),
        }
    }
}

/// A certificate of the deck, and its key; they are made when they are asked for first.
fn issued(deck: &Deck, name: &str, leaf: impl FnOnce() -> Leaf) -> Files {
    let path = |ending| deck.path().join(format!("{name}.{ending}"));
    let files = Files { cert: path("crt"), key: path("key") };
    // The key is written after the certificate, so both exist if the key does.
    if files.key.exists() { files } else { deck.write(&deck.signer.issue(&leaf()), name) }
}

/// The output without IDs and durations.
fn plain(text: &str) -> String {
    // The client's own log has times in it.
    let lines = text.lines().filter(|line| !line.starts_with("{\"level\""));
    lines.map(plain_line).collect::<Vec<_>>().join("\n")
}

fn plain_line(line: &str) -> String {
    let line = line.split_once(": took = ").map_or(line, |(told, _)| told);
    let mut out = String::new();
    let mut word = String::new();
    for c in line.chars().chain(['\n']) {
        if c.is_ascii_alphanumeric() {
            word.push(c);
            continue;
        }
        let hex = word.chars().all(|c| c.is_ascii_digit() || ('a'..='f').contains(&c));
        // An ID may have leading zeros, which are not printed. A hash has at most 10 digits.
        out += if hex && word.len() > 10 { "ID" } else { &word };
        word.clear();
        out.push(c);
    }
    out.trim_end_matches('\n').to_string()
}

/// The permission that a command requires.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    User,
    Root,
    /// Permission to read the lease's keys.
    Read,
    Write,
}

const NEEDS: &[(&[&str], Need)] = &[
    (&["compaction"], Need::Root),
    (&["lease", "grant"], Need::User),
    (&["lease", "list"], Need::Read),
    (&["lease", "timetolive", "7b", "--keys"], Need::Read),
    (&["lease", "timetolive"], Need::User),
    (&["lease", "keep-alive"], Need::Write),
    (&["lease", "revoke", "7c"], Need::User),
    (&["member", "list"], Need::User),
    // With no alarm raised, it only lists them.
    (&["alarm"], Need::User),
    (&["endpoint", "status"], Need::User),
    (&["move-leader"], Need::Root),
    (&["endpoint", "hashkv"], Need::Root),
    (&["defrag"], Need::Root),
    (&["snapshot", "save"], Need::Root),
];

async fn keys(way: Way) {
    let pair = Pair::secured(way).await;
    for key in ["r/1", "w/1", "b1", "s", "x"] {
        pair.compare(ROOT, &["put", key, "old"], "");
    }
    let commands: &[(&[&str], &str)] = &[
        (&["put", "r/1", "v"], ""),
        (&["put", "w/1", "v"], ""),
        (&["put", "w/1", "v", "--prev-kv"], ""),
        (&["put", "b1", "v", "--prev-kv"], ""),
        (&["put", "c", "v"], ""),
        (&["put", "s", "v"], ""),
        (&["put", "s", "--ignore-value"], ""),
        (&["put", "s1", "v"], ""),
        (&["get", "r/1"], ""),
        (&["get", "r/2"], ""),
        (&["get", "r/", "s"], ""),
        (&["get", "--prefix", "r/"], ""),
        (&["get", "--prefix", "r/", "--keys-only"], ""),
        (&["get", "--prefix", "r/", "--consistency", "s"], ""),
        (&["get", "--prefix", "r"], ""),
        (&["get", "--prefix", ""], ""),
        (&["get", "--from-key", "s"], ""),
        (&["get", "w/1"], ""),
        (&["get", "b", "c"], ""),
        (&["get", "b", "c", "--count-only", "-w", "simple"], ""),
        (&["get", "b1", "b2"], ""),
        (&["get", "a", "c"], ""),
        (&["get", "s"], ""),
        (&["get", "s", "s1"], ""),
        (&["get", "x"], ""),
        (&["get", ""], ""),
        (&["txn"], "val(\"r/1\") = \"v\"\n\nget r/1\n\nget r/2\n\n"),
        (&["txn"], "val(\"b1\") = \"v\"\n\nput b1 w\nget b1\n\nput b2 w\n\n"),
        (&["txn"], "val(\"b1\") = \"none\"\n\nput x w\n\nput b2 w\n\n"),
        (&["txn"], "ver(\"x\") = \"0\"\n\nput b1 w\n\nput b2 w\n\n"),
        (&["txn"], "\ndel w/2 --prev-kv\n\n\n"),
        (&["del", "w/2"], ""),
        (&["del", "b2", "--prev-kv"], ""),
        (&["del", "w/1", "--prev-kv"], ""),
        (&["del", "--prefix", "w/"], ""),
        (&["del", "--prefix", "b"], ""),
        (&["del", "--from-key", "s"], ""),
        (&["del", "s"], ""),
        (&["del", "x"], ""),
        (&["lock", "b/lock", "echo", "held"], ""),
        (&["lock", "x/lock", "echo", "held"], ""),
    ];
    for who in way.everyone() {
        for (args, input) in commands {
            // The client retries a lease that it cannot have for as long as it is let.
            if args[0] == "lock" && *who == Who::Nobody && way == Way::Clear {
                continue;
            }
            pair.compare(*who, args, input);
        }
    }
}

async fn leases_and_maintenance(way: Way) {
    let pair = Pair::secured(way).await;
    for member in &pair.members {
        let root = Session::of(member.api(), "root").await;
        root.call(&grant_lease(0x7b)).await.unwrap();
        root.call(&put_leased("r/leased", 0x7b)).await.unwrap();
        root.put("x", "1").await.unwrap();
        root.put("x", "2").await.unwrap();
    }
    let commands: &[&[&str]] = &[
        &["lease", "timetolive", "63"],
        &["lease", "list"],
        &["lease", "keep-alive", "--once", "7b"],
        &["lease", "revoke", "7b"],
        &["lease", "revoke", "7c"],
        &["lease", "grant", "1000"],
        &["member", "list"],
        &["member", "add", "m2", "--peer-urls", "nonsense"],
        &["member", "remove", "63"],
        &["member", "update", "63", "--peer-urls", "http://127.0.0.1:1"],
        &["member", "promote", "63"],
        &["alarm", "list"],
        &["alarm", "disarm"],
        &["endpoint", "status"],
        &["endpoint", "health"],
        &["endpoint", "hashkv"],
        &["defrag"],
        &["move-leader", "63"],
        &["snapshot", "save", "saved.db"],
        &["compaction", "1000"],
    ];
    // Root goes last: it may revoke the lease.
    let (root, others) = way.everyone().split_first().expect("root and others");
    for who in others.iter().chain([root]) {
        for args in commands {
            if args.starts_with(&["lease", "list"]) && who.logs_in() {
                // Other leases exist by now. They are many, and their IDs differ.
                continue;
            }
            pair.compare(*who, args, "");
        }
    }
}
