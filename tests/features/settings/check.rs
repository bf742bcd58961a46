//! Tests `quorate config check` against slips in a file, and against real starts.

use std::fs;
use std::process::{Command, Stdio};

use seeded::Random;

use crate::kit::process::{Daemon, Setup, binary};

/// A member's directory, in which it starts from `q.yml`.
pub struct Home(pub Setup);

impl Home {
    pub fn new() -> Self {
        Home(Setup::new(&[]))
    }

    /// Writes `text` as the file. Those settings of a sole member that it lacks come first.
    pub fn write(&self, text: &str) {
        let (client, peer) = (self.0.client_url(), self.0.peer_url());
        let base = [
            ("name", "m"),
            ("data-dir", "data"),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
        ];
        let line = |(key, value): (&str, &str)| match text
            .lines()
            .any(|it| it.starts_with(&format!("{key}:")))
        {
            true => "\n".to_owned(),
            false => format!("{key}: {value}\n"),
        };
        let text = text
            .replace("HOME", self.0.temp.path().to_str().unwrap())
            .replace("CLIENT", &self.0.client.to_string())
            .replace("PEER", &self.0.peer.to_string());
        self.put("q.yml", &(base.map(line).concat() + &text));
    }

    pub fn put(&self, name: &str, text: &str) {
        fs::write(self.0.temp.path().join(name), text).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.env_clear().env("TEST_WAL_SEGMENT_BYTES", "4000000");
        command.current_dir(self.0.temp.path()).args(line.split(' ')).stderr(Stdio::piped());
        command
    }

    /// Runs the program, and returns its exit code and both outputs.
    pub fn run(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    fn spawn(&self) -> Daemon {
        Daemon::of(self.command("--config-file q.yml"), self.0.client)
    }

    pub fn start(&self) -> Daemon {
        let mut daemon = self.spawn();
        daemon.wait_ready();
        daemon
    }
}

/// A slip, which begins in line 7, and how the check's line about it begins and goes on.
#[rustfmt::skip]
const SLIPS: &[(&str, &str, &str)] = &[
    ("quorate:\n  backup-to: file:///b\nquorate:\n  engine: lmdb", "error: q.yml:7: quorate:", "repeated in line 9"),
    ("quorate:\n  auto-defrag: true\n  auto-defrag: false", "error: q.yml:8: quorate.auto-defrag:", "repeated"),
    ("engine: redb\nquorate: {engine: redb}", "error: q.yml:8: quorate.engine:", "also in line 7"),
    ("engine-options: {cache-bytes: 1GiB, cache-bytes: 2GiB}", "error: q.yml:7:", "cache-bytes is set twice"),
    ("max-wals: 1\nmax-wals: 2", "warning: q.yml:7: max-wals:", "repeated in line 8"),
    ("backup_to: file:///b", "error: q.yml:7: backup_to:", "the key is backup-to"),
    ("backup: {to: 'file:///b'}", "error: q.yml:7: backup:", "the key is backup-to"),
    ("quorat:\n  backup-to: file:///b", "error: q.yml:7: quorat:", "the section is quorate"),
    ("socket-options:\n  backup-to: file:///b", "error: q.yml:8:", "in the section quorate"),
    ("quorate:\n  engin: lmdb", "error: q.yml:8: quorate.engin:", "the key is engine"),
    ("quorate:\n  colour: red", "error: q.yml:8: quorate.colour:", "unknown key"),
    ("quorate:\n  max-wals: 1", "error: q.yml:8:", "outside this section"),
    ("max_wals: 1", "warning: q.yml:7: max_wals:", "the key is max-wals"),
    ("cert-file: c", "warning: q.yml:7: cert-file:", "client-transport-security.cert-file"),
    ("---\nquorate:\n  backup-to: file:///b", "error: q.yml:8: quorate:", "second document"),
    ("---\nbackup-to: file:///b", "error: q.yml:8: backup-to:", "second document"),
    ("---\nmax-wals: 1", "warning: q.yml:8: max-wals:", "second document"),
    ("grpc-keepalive-interval: 30", "warning: q.yml:7: grpc-keepalive-interval:", "only 30ns"),
    ("scrub-interval: 86400", "error: q.yml:7: scrub-interval:", "as in 86400s"),
    ("scrub-interval: 1ms", "error: q.yml:7: scrub-interval:", "too short"),
    ("scrub-interval: 6M", "error: q.yml:7: scrub-interval:", "a duration with its unit"),
    ("auth-token-ttl: 300000000000", "warning: q.yml:7: auth-token-ttl:", "counts seconds"),
    ("backup-interval: 500", "error: q.yml:7: backup-interval:", "with its unit"),
    ("memory-budget-bytes: 512", "error: q.yml:7: memory-budget-bytes:", "at least"),
    ("quota-backend-bytes: 2 gigs", "error: q.yml:7: quota-backend-bytes:", "such as 512MiB"),
    ("snapshot-count: 010000", "warning: q.yml:7: snapshot-count:", "octal number 4096"),
    ("engine-options: {cache-bytes: 0100000000}", "error: q.yml:7:", "octal number 16777216"),
    ("enable-v2: false\nenable-v2: false", "warning: q.yml:7: enable-v2:", "repeated in line 8"),
    ("max-connection-age-grace: 500000000", "error: q.yml:7:", "as in 500ms"),
    ("backup-to: file://HOME/b", "warning: q.yml:7: backup-to:", "own file system"),
    ("Client-Transport-Security: {client-cert-auth: true}\nclient-transport-security: {}", "warning: q.yml:7:", "ignoring client cert auth"),
    ("quota-backend-bytes: 8", "warning: q.yml:7: quota-backend-bytes:", "as in 8MiB"),
    ("heartbeat-interval: 1", "warning: q.yml:7: heartbeat-interval:", "counts milliseconds"),
    ("auto-compaction-retention: 8h\nauto-compaction-mode: revision", "warning: q.yml:7:", "compacts nothing"),
    ("name: 01", "error: q.yml:7: name:", r#"quote it, as in "01""#),
    ("name: no", "error: q.yml:7: name:", "reads no as false"),
    ("initial-cluster-token: 012345", "error: q.yml:7: initial-cluster-token:", "as 5349"),
    ("peer-transport-security:\n  allowed-cn: [a, 1.10]", "error: q.yml:8:", "reads 1.10 as 1.1"),
    ("max-wals: 1\n\tpre-vote: true", "error: configuration file q.yml", "tab"),
    ("heartbeat-interval: 1s", "error: q.yml:7: heartbeat-interval:", "5 times"),
    ("log-level: verbose", "error: q.yml:7: log-level:", "unrecognized level"),
    ("log-outputs: [missing/q.log]", "error: q.yml:7: log-outputs:", "cannot write"),
    ("audit-log: q.yml/audit", "error: q.yml:7: audit-log:", "cannot write"),
    ("data-dir: q.yml", "error: q.yml:7: data-dir:", "not a directory"),
    ("engine: sled", "error: q.yml:7: engine:", "unknown engine"),
    ("engine-options: {cache: 1}", "error: q.yml:7: engine-options:", "unknown option"),
    ("limits-file: missing.yml", "error: q.yml:7: limits-file:", "No such file"),
    ("backup-to: ftp://b", "error: q.yml:7: backup-to:", "s3://"),
    ("auth-token: jwt,sign-method=RS256,pub-key=none", "error: q.yml:7: auth-token:", "none"),
    ("initial-cluster: m2=http://PEER", "error: q.yml:7: initial-cluster:", "couldn't find local name"),
    ("listen-client-urls: http://db.example:1", "error: q.yml:7: listen-client-urls:", "expected IP"),
    ("listen-client-urls: http://192.0.2.1:1", "error: q.yml:7: listen-client-urls:", "cannot listen"),
    ("listen-metrics-urls: http://CLIENT", "error: q.yml:7: listen-metrics-urls:", "the same port"),
    ("listen-client-urls: https://CLIENT", "error: q.yml:7: listen-client-urls:", "must be provided"),
    ("peer-transport-security:\n  cert-file: c\n  key-file: k\nlisten-peer-urls: https://PEER", "error: q.yml:8:", "No such file"),
    ("client-transport-security: {client-cert-auth: true}", "warning: q.yml:7:", "ignoring client cert auth"),
];

#[test]
fn each_slip_is_named_with_its_line() {
    let home = Home::new();
    for (slip, place, what) in SLIPS {
        home.write(slip);
        let (code, said) = home.run("config check q.yml");
        let is_named = said.lines().any(|line| line.starts_with(place) && line.contains(what));
        assert!(code == 1 && is_named && said.lines().count() == 2, "{slip}\n{code}: {said}");
    }
    assert_eq!(fs::read_dir(home.0.temp.path()).unwrap().count(), 1, "it has written something");
}

#[test]
fn no_message_shows_a_secret() {
    let home = Home::new();
    for auth in ["{password: 012345}", "{token: [012345]}", "root:012345"] {
        home.write(&format!("discovery-config: {{client: {{auth: {auth}}}}}"));
        let (code, said) = home.run("config check q.yml");
        assert!(code == 1 && !said.contains("12345") && !said.contains("5349"), "{said}");
    }
    home.write("backup-to: s3://b/p?region=r");
    assert!(home.run("config show q.yml").1.contains("s3://b/p?region=r"));
}

#[test]
fn all_faults_are_listed_and_flags_count() {
    let home = Home::new();
    home.write("max_wals: 1");
    assert_eq!(home.run("config check q.yml --allow-warnings").0, 0);
    let (code, said) = home.run("config check --engine sled --allow-warnings q.yml");
    assert!(code == 1 && said.contains("error: unknown engine \"sled\""), "{said}");
    home.write(
        "log-level: x\nlog-format: x\nbackup-interval: 5\nname: 01\nlimits-file: x\nmax_wals: 1",
    );
    let (_, said) = home.run("config check q.yml");
    let lines = Vec::from_iter(said.lines().filter_map(|line| line.split(':').nth(2)));
    assert_eq!(lines, ["7", "8", "9", "10", "11", "12"], "{said}");
    assert!(said.ends_with("q.yml has 5 errors and 1 warning\n"), "{said}");
    for line in ["config check", "config check missing.yml", "config check q.yml --name=m"] {
        assert_eq!(home.run(line).0, 1, "{line}");
    }
}

#[test]
fn beside_a_running_member_the_engine_is_checked_against_its_directory() {
    let home = Home::new();
    home.write("");
    let _member = home.start();
    assert_eq!(home.run("config check q.yml"), (0, "q.yml is valid\n".to_owned()));
    // A member with data ignores the initial cluster.
    home.write("initial-cluster: other=http://PEER\nquorate:\n  engine: lmdb");
    let (code, said) = home.run("config check q.yml");
    assert!(
        said.starts_with("error: q.yml:9: quorate.engine: data directory data holds"),
        "{said}"
    );
    assert_eq!((code, said.lines().count()), (1, 2), "{said}");
}

/// Lines that a start takes.
const SOUND: &[&str] = &[
    "heartbeat-interval: 50ms",
    "election-timeout: 2s",
    "quota-backend-bytes: 1.5 GB",
    "max-request-bytes: 2MiB",
    "auto-compaction-retention: 8h",
    "auth-token-ttl: 10m",
    "grpc-keepalive-timeout: 0",
    "engine: fjall",
    "engine-options: {cache-bytes: 32MiB}",
    "scrub-interval: 7d",
    "memory-budget-bytes: 64Mi",
    "audit-log: logs/audit.log",
    "wal-dir: deep/wal",
    "enable-v2: yes",
    "proxy: off",
    "peer-transport-security: {auto-tls: true}",
];

/// The judge is the start itself: it refuses exactly the files in which the check finds an error.
#[test]
fn a_file_starts_if_and_only_if_the_check_finds_no_error() {
    needs::require!(Slow);
    let mut rng = Random::new(seeded::seed("SEED"));
    let slips = SLIPS.iter().map(|it| Some(it.0));
    for slip in slips.chain([None; 12]) {
        let is_chosen = |line: &&str| {
            let key = line.split(':').next().unwrap();
            rng.one_in(3) && !slip.is_some_and(|slip| slip.contains(key))
        };
        let text = Vec::from_iter(SOUND.iter().copied().filter(is_chosen).chain(slip)).join("\n");
        let home = Home::new();
        home.write(&text);
        let (code, said) = home.run("config check --allow-warnings q.yml");
        println!("{text}\n{said}");
        let mut member = home.spawn();
        match code {
            0 => member.wait_ready(),
            _ => assert!(!member.wait().success()),
        }
        assert!(code == 0 || slip.is_some());
    }
}
