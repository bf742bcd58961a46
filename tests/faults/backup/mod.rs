//! End-to-end tests of continuous backup: members with `--backup-to`, and `quorate utl backup`.

mod checks;
mod clocks;
mod config_file;
mod damage;
mod disaster;
mod histories;
mod kubernetes;
mod manual;
mod outage;
mod past;
mod refusals;
mod restore;
mod second_site;
mod secrets;
mod servers;
mod shipper;
mod shipping;
mod slips;
mod stores;
mod times;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_backup::time;
use quorate_proto::{KeyValue, etcdserverpb as pb};
use serde_json::Value;
use tempfile::TempDir;

use crate::kit::deadlines::ctl_timeouts;
use crate::kit::process::{binary, files};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::s3::CREDENTIALS;
use crate::kit::server::{kv, op, span};

/// Makes a segment of nearly each write.
const OFTEN: &str = "--backup-interval=10ms";

/// A backup, and the operator who runs the tools on it.
struct Store {
    url: String,
    /// The program of the tools.
    program: PathBuf,
    /// The working directory of the tools.
    dir: TempDir,
    /// For members and tools.
    env: Vec<(&'static str, String)>,
}

impl Store {
    fn at(url: String) -> Store {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("tmp")).unwrap();
        let env = CREDENTIALS.map(|(name, value)| (name, value.to_owned())).into();
        Store { url, program: binary().into(), dir, env }
    }

    /// A directory, whose name a shell needs quotes for.
    fn directory() -> Store {
        let store = Store::at(String::new());
        std::fs::create_dir(store.path("mount")).unwrap();
        Store { url: format!("file://{}", store.root().display()), ..store }
    }

    /// The directory of [`Store::directory`].
    fn root(&self) -> PathBuf {
        self.path("mount/Ann's backup")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The sorted names of the histories' objects in a directory that nobody changes, as far as
    /// they have `part`.
    fn objects(&self, part: &str) -> Vec<String> {
        let names = files(&self.root()).into_keys().map(|name| name.display().to_string());
        // A member that is killed may leave the temporary file of a put.
        let is_wanted = |name: &String| !name.contains('#') && !name.starts_with("records/");
        names.filter(|name| name.contains(part) && is_wanted(name)).collect()
    }

    /// Members that will ship to this store.
    fn prepare(&self, members: usize, options: Options) -> Cluster {
        let options = Options { is_direct: true, ..options };
        let mut cluster = Cluster::prepare(Program::Quorate, members, options);
        for member in &mut cluster.members {
            member.args.push(format!("--backup-to={}", self.url));
            member.env.extend(self.env.iter().map(|(name, value)| (*name, value.into())));
        }
        cluster
    }

    /// A single member that ships to this store, once the store can restore it.
    async fn member(&self, args: &[&str]) -> (Cluster, Client) {
        let mut cluster = self.prepare(1, Options::default().with(args));
        start(&mut cluster).await;
        let client = cluster.client(0);
        self.wait_for(client.put("first", "").await.unwrap()).await;
        (cluster, client)
    }

    fn run(&self, mut command: Command) -> Output {
        command.env_clear().env("TZ", "UTC").envs(self.env.clone()).env("TMPDIR", self.path("tmp"));
        let output = command.current_dir(self.dir.path()).stdin(Stdio::null()).output().unwrap();
        assert_eq!(names(&self.path("tmp")), [""; 0], "{command:?} has left temporary files");
        output
    }

    /// `quorate utl backup TASK --from URL ARGS`.
    fn tool(&self, task: &str, args: &[&str]) -> Output {
        let mut command = Command::new(&self.program);
        command.args(["utl", "backup", task, "--from", &self.url]).args(args);
        self.run(command)
    }

    fn ok(&self, task: &str, args: &[&str]) -> String {
        succeeded(&self.tool(task, args))
    }

    fn json(&self, task: &str, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(task, &[args, &["-w", "json"]].concat())).unwrap()
    }

    /// All output of a tool that has to fail.
    fn refused(&self, task: &str, args: &[&str]) -> String {
        let output = self.tool(task, args);
        let said = text(&[&output.stdout[..], &output.stderr].concat());
        assert!(matches!(output.status.code(), Some(1 | 2)), "{task} {args:?}: {output:?}");
        said
    }

    /// Runs printed commands in a shell.
    fn paste(&self, lines: &str) -> String {
        let mut shell = Command::new("/bin/sh");
        let script = format!("quorate() {{ \"$0\" \"$@\"; }}; URL=$1\n{lines}");
        shell.args(["-ec", &script]).arg(&self.program).arg(&self.url);
        succeeded(&self.run(shell))
    }

    /// Makes a private key in the file `name`, and returns the public key.
    fn keygen(&self, name: &str) -> String {
        let mut command = Command::new(&self.program);
        command.args(["utl", "backup", "keygen", name]);
        succeeded(&self.run(command)).trim().to_owned()
    }

    fn histories(&self) -> Vec<Value> {
        self.json("list", &[])["histories"].as_array().unwrap().clone()
    }

    /// Waits until `list` shows a history that is `wanted`, and returns it.
    async fn wait_for_history(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        wait_for(what, || async {
            let output = self.tool("list", &["-w", "json"]);
            let listed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let found = listed["histories"].as_array().into_iter().flatten().find(|it| wanted(it));
            if found.is_none() {
                // Each look is a process.
                tokio::time::sleep(Duration::from_millis(80)).await;
            }
            found.cloned().ok_or(format!("{output:?}"))
        })
        .await
    }

    /// Waits until `revision` or a later one can be restored, and returns its history.
    async fn wait_for(&self, revision: i64) -> Value {
        self.wait_for_history(&format!("revision {revision} in the backup"), |history| {
            !history["first"].is_null() && number(&history["last"]["revision"]) >= revision
        })
        .await
    }

    /// The keys that `show` prints.
    fn show(&self, args: &[&str]) -> Vec<KeyValue> {
        let parse = |line: &str| {
            let json: Value = serde_json::from_str(line).unwrap();
            let bytes = |name: &str| STANDARD.decode(json[name].as_str().unwrap()).unwrap().into();
            KeyValue {
                key: bytes("key"),
                value: bytes("value"),
                create_revision: number(&json["create_revision"]),
                mod_revision: number(&json["mod_revision"]),
                version: number(&json["version"]),
                lease: number(&json["lease"]),
            }
        };
        self.ok("show", &[args, &["-w", "json"]].concat()).lines().map(parse).collect()
    }

    /// Waits until the backup has all that `client` sees, and checks it.
    async fn assert_has_all(&self, client: &Client) {
        self.wait_for(client.revision().await.unwrap()).await;
        assert_eq!(self.show(&[]), keys(client, 0).await);
        assert_has(&self.ok("verify", &[]), &["the backup is sound"]);
    }

    /// Restores the first member of `cluster`, and the others by the commands that this prints.
    /// Returns the revision in the backup that it names.
    fn restore(&self, cluster: &Cluster, args: &[&str]) -> i64 {
        let first = &cluster.members[0];
        let flags = [
            format!("--name={}", first.name),
            format!("--data-dir={}", first.data.display()),
            format!("--initial-cluster={}", first.initial_cluster),
            format!("--initial-cluster-token={}", first.token),
            format!("--initial-advertise-peer-urls={}", first.peer_url),
        ];
        let output = self.tool("restore", &[&flags.each_ref().map(|it| &**it), args].concat());
        let commands = succeeded(&output);
        assert_eq!(commands.lines().count(), cluster.members.len() - 1, "{commands}");
        assert_eq!(self.paste(&commands), "");
        let said = text(&output.stderr);
        after(after(&said, "the state is that of "), "+00:00, revision ")
            .split(',')
            .next()
            .and_then(|revision| revision.parse().ok())
            .expect(&said)
    }

    /// A new single member with `flags` and without a backup, which runs on a restore with `args`.
    async fn restored(&self, args: &[&str], flags: &[&str]) -> (Cluster, Client) {
        let options = Options { is_direct: true, ..Options::default().with(flags) };
        let mut cluster = Cluster::prepare(Program::Quorate, 1, options);
        self.restore(&cluster, args);
        start(&mut cluster).await;
        let client = cluster.client(0);
        (cluster, client)
    }
}

/// Starts all members that do not run.
async fn start(cluster: &mut Cluster) {
    cluster.heal();
    cluster.wait_ready().await;
}

fn doctor(cluster: &Cluster, node: usize) -> String {
    let mut doctor = Command::new(binary());
    doctor.env_clear().env("TZ", "UTC").args([
        "ctl",
        "doctor",
        "--endpoints",
        &cluster.client_url(node),
    ]);
    text(&doctor.args(ctl_timeouts()).output().unwrap().stdout)
}

/// Kills all members, and removes their disks.
fn destroy(cluster: &mut Cluster) {
    cluster.running().into_iter().for_each(|node| cluster.kill(node));
    cluster.members.iter().for_each(|member| std::fs::remove_dir_all(&member.data).unwrap());
}

/// All keys at `revision`, or with 0 now.
async fn keys(client: &Client, revision: i64) -> Vec<KeyValue> {
    let all = pb::RangeRequest { revision, ..span("\0", "\0") };
    client.range(all).await.unwrap().kvs.iter().map(kv).collect()
}

/// Makes `count` revisions that add, change and delete keys. Returns the last.
async fn write(client: &Client, count: usize) -> i64 {
    let mut revision = client.revision().await.unwrap();
    for _ in 0..count {
        let (key, other) = (format!("k{:02}", revision % 17), format!("k{:02}", revision % 5 + 17));
        let second = match revision % 3 {
            0 => op::delete(&other, "", false),
            _ => op::put(&other, ""),
        };
        let success = vec![op::put(&key, &format!("after {revision}")), second];
        let done = client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        revision = done.header.unwrap().revision;
    }
    revision
}

/// A time after all earlier writes, and before all later ones.
async fn moment() -> String {
    tokio::time::sleep(Duration::from_millis(20)).await;
    let now = time::rfc3339(time::now());
    tokio::time::sleep(Duration::from_millis(20)).await;
    now
}

/// The sorted names in a directory, if there is one.
fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn id(history: &Value) -> &str {
    history["id"].as_str().unwrap()
}

fn number(json: &Value) -> i64 {
    json.as_i64().unwrap_or_else(|| panic!("{json} is no number"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[track_caller]
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}

/// The rest of `text` behind `words`.
#[track_caller]
fn after<'a>(text: &'a str, words: &str) -> &'a str {
    assert_has(text, &[words]);
    text.split_once(words).unwrap().1
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}
