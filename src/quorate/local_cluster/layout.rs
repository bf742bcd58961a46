//! The members of a local cluster: their names, ports, directories and flags.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use quorate_config::flags;
use quorate_flags::value::{list, or_default};

use super::LocalError;

/// The offset of each member's port from the first member's port. The first offsets match etcd's
/// example of a local cluster. All nine ports are valid when starting from etcd's default ports.
const STEPS: [usize; MEMBERS_MAX] =
    [0, 20_000, 30_000, 40_000, 50_000, 60_000, 10_000, 25_000, 35_000];

pub(super) const MEMBERS_MAX: usize = 9;

/// A member to be run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberSpec {
    pub name: String,
    pub client_url: String,
    pub peer_url: String,
    pub data_dir: PathBuf,
    pub engine: Option<String>,
}

/// A cluster to be run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    pub base_dir: PathBuf,
    pub members: Vec<MemberSpec>,
    /// Flags that every member gets.
    pub extra: Vec<String>,
}

/// What the command line requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Invocation {
    Help,
    Run(Layout),
}

impl Layout {
    /// Parses the arguments that follow `local-cluster`.
    ///
    /// # Errors
    /// Any [`LocalError`] that can be detected from the arguments alone.
    pub fn parse(args: &[String]) -> Result<Invocation, LocalError> {
        let mut members = "3".to_owned();
        let mut base_dir = PathBuf::new();
        let (mut client, mut peer) = ("2379".to_owned(), "2380".to_owned());
        let (mut engine, mut engines) = (None, None);
        let mut words = args.iter();
        let mut extra = Vec::new();
        while let Some(word) = words.next() {
            if word == "--" {
                extra.extend(words.by_ref().cloned());
                break;
            }
            let unknown = || LocalError::UnknownFlag(word.clone());
            let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
            let (name, value) = match flag.ok_or_else(unknown)?.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (flag.unwrap_or_default(), None),
            };
            if matches!(name, "help" | "h") {
                return Ok(Invocation::Help);
            }
            let known = ["members", "base-dir", "client-port", "peer-port", "engine", "engines"];
            if !known.contains(&name) {
                return Err(unknown());
            }
            let value = value
                .or_else(|| words.next().cloned())
                .ok_or_else(|| LocalError::NoValue(word.clone()))?;
            match name {
                "members" => members = value,
                "base-dir" => base_dir = PathBuf::from(value),
                "client-port" => client = value,
                "peer-port" => peer = value,
                "engine" => engine = Some(value).filter(|name| !name.is_empty()),
                _ => engines = Some(value).filter(|names| !names.is_empty()),
            }
        }
        let base_dir = or_default(base_dir, PathBuf::from("quorate-local"));
        let count = members.parse().ok().filter(|count| (1..=MEMBERS_MAX).contains(count));
        let count = count.ok_or(LocalError::Members(members))?;
        let client = ports("client-port", &client, count)?;
        let peer = ports("peer-port", &peer, count)?;
        let mut seen = BTreeSet::new();
        if let Some(twice) = client.iter().chain(&peer).find(|port| !seen.insert(**port)) {
            return Err(LocalError::PortTwice(*twice));
        }
        let engines = match (engine, engines) {
            (Some(_), Some(_)) => return Err(LocalError::BothEngines),
            (Some(one), None) => vec![Some(one); count],
            (None, Some(each)) => list(&each).map(|name| Some(name.to_owned())).collect(),
            (None, None) => vec![None; count],
        };
        if engines.len() != count {
            let given = engines.len();
            return Err(LocalError::Count { flag: "engines", given, members: count });
        }
        if let Some(name) =
            engines.iter().flatten().find(|name| engine_built_in::find(name).is_none())
        {
            return Err(LocalError::Engine(name.clone()));
        }
        let members = (1..).zip(client.into_iter().zip(peer)).zip(engines);
        let members = members
            .map(|((n, (client, peer)), engine)| MemberSpec {
                name: format!("member-{n}"),
                client_url: format!("http://127.0.0.1:{client}"),
                peer_url: format!("http://127.0.0.1:{peer}"),
                data_dir: base_dir.join(format!("member-{n}")),
                engine,
            })
            .collect();
        Ok(Invocation::Run(Layout { base_dir, members, extra }))
    }

    /// Returns the value of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let entries = self.members.iter().map(|m| format!("{}={}", m.name, m.peer_url));
        entries.collect::<Vec<_>>().join(",")
    }

    /// The flags of a member, as pairs of name and value. [`Layout::extra`] follows them on the
    /// command line.
    pub fn flags(&self, member: &MemberSpec) -> Vec<(&'static str, String)> {
        let mut flags = vec![
            ("name", member.name.clone()),
            ("data-dir", member.data_dir.display().to_string()),
            ("listen-client-urls", member.client_url.clone()),
            ("advertise-client-urls", member.client_url.clone()),
            ("listen-peer-urls", member.peer_url.clone()),
            ("initial-advertise-peer-urls", member.peer_url.clone()),
            ("initial-cluster", self.initial_cluster()),
            ("initial-cluster-state", "new".to_owned()),
            ("initial-cluster-token", "quorate-local".to_owned()),
            ("log-format", if self.is_for_people() { "json" } else { "console" }.to_owned()),
        ];
        flags.extend(member.engine.clone().map(|engine| ("engine", engine)));
        flags
    }

    /// Whether this process reformats the members' log lines for a terminal.
    pub(super) fn is_for_people(&self) -> bool {
        let names_format =
            |word: &String| word.trim_start_matches('-').split('=').next() == Some("log-format");
        io::stdout().is_terminal() && !self.extra.iter().any(names_format)
    }

    pub(super) fn command(&self, member: &MemberSpec, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.arg("serve");
        // A member rejects an environment variable that duplicates a flag, and a configuration file
        // would override the flags.
        command.env_remove("ETCD_CONFIG_FILE");
        for (name, value) in self.flags(member) {
            command.arg(format!("--{name}={value}"));
            if let Some(flag) = flags::find(name) {
                command.env_remove(flag.env());
            }
        }
        command.args(&self.extra);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A separate process group keeps Ctrl-C from reaching the member. This process handles it,
        // and stops all members itself.
        command.process_group(0);
        // SAFETY: the closure makes one system call and touches none of our memory. The call
        // ensures that a member does not outlive this process.
        unsafe {
            command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?));
        }
        command
    }

    /// Creates the base directory. Fails if it belongs to a cluster with a different layout,
    /// because those members would keep using their stored addresses.
    pub(super) fn claim(&self) -> Result<(), LocalError> {
        let file = |what, path: &Path| {
            let path = path.to_path_buf();
            move |source| LocalError::File { what, path, source }
        };
        let note = self.base_dir.join("initial-cluster");
        let asked = self.initial_cluster();
        match fs::read_to_string(&note) {
            Ok(was) if was.trim() == asked => return Ok(()),
            Ok(was) => {
                let was = was.trim().to_owned();
                return Err(LocalError::Other { dir: self.base_dir.clone(), was, asked });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file("read", &note)(error)),
        }
        fs::create_dir_all(&self.base_dir).map_err(file("create", &self.base_dir))?;
        let aside = self.base_dir.join("initial-cluster.tmp");
        fs::write(&aside, format!("{asked}\n")).map_err(file("write", &aside))?;
        fs::rename(&aside, &note).map_err(file("write", &note))
    }

    /// Locks the base directory against a second `local-cluster`, which would overwrite the PID
    /// files.
    pub(super) fn lock(&self) -> Result<File, LocalError> {
        let failed = |source: io::Error| LocalError::File {
            what: "lock",
            path: self.base_dir.clone(),
            source,
        };
        let dir = File::open(&self.base_dir).map_err(failed)?;
        match dir.try_lock() {
            Ok(()) => Ok(dir),
            Err(TryLockError::WouldBlock) => Err(failed(io::Error::other(
                "another local-cluster is running there; stop it first",
            ))),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}

/// Parses the ports of all members: either a list with one port per member, or a single port to
/// which offsets are added, as in etcd's example of a local cluster.
fn ports(flag: &'static str, text: &str, members: usize) -> Result<Vec<u16>, LocalError> {
    let words: Vec<&str> = list(text).collect();
    let mut given = Vec::new();
    for word in &words {
        let port = word.parse::<u16>().ok().filter(|port| *port > 0);
        given.push(port.ok_or_else(|| LocalError::Port { flag, value: (*word).to_owned() })?);
    }
    if given.len() == members {
        return Ok(given);
    }
    let [first] = given[..] else {
        return Err(LocalError::Count { flag, given: given.len(), members });
    };
    (1..=members)
        .map(|member| {
            let step = STEPS[member - 1];
            u16::try_from(usize::from(first) + step).map_err(|_| LocalError::NoPortLeft {
                flag,
                first,
                member,
            })
        })
        .collect()
}

/// The text that is printed once all members run.
pub(super) struct Table<'a> {
    pub(super) layout: &'a Layout,
    pub(super) pids: Vec<u32>,
}

impl fmt::Display for Table<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let urls = self.layout.members.iter().map(|member| member.client_url.len());
        let width = urls.max().unwrap_or(0).max("CLIENT URL".len());
        writeln!(f, "{:<9}  {:<width$}  {:<8}  DATA DIRECTORY", "NAME", "CLIENT URL", "PID")?;
        for (member, pid) in self.layout.members.iter().zip(&self.pids) {
            let (name, url, dir) = (&member.name, &member.client_url, member.data_dir.display());
            writeln!(f, "{name:<9}  {url:<width$}  {pid:<8}  {dir}")?;
        }
        let bare = |url: &str| url.trim_start_matches("http://").to_owned();
        let ends: Vec<String> = self.layout.members.iter().map(|m| bare(&m.client_url)).collect();
        writeln!(f, "\nquorate ctl --endpoints={} endpoint status -w table", ends.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn layout(text: &str) -> Layout {
        match Layout::parse(&words(text)).unwrap() {
            Invocation::Run(layout) => layout,
            Invocation::Help => panic!("help was not asked for"),
        }
    }

    #[test]
    fn there_is_a_port_for_each_of_nine_members() {
        let members = layout("--members 9").members;
        let urls: Vec<&str> = members.iter().map(|member| member.client_url.as_str()).collect();
        let expected = [2379, 22379, 32379, 42379, 52379, 62379, 12379, 27379, 37379]
            .map(|port| format!("http://127.0.0.1:{port}"));
        assert_eq!(urls, expected);
    }

    #[test]
    fn three_members_on_etcds_ports_are_the_default() {
        let three = layout("");
        assert_eq!(
            three.initial_cluster(),
            "member-1=http://127.0.0.1:2380,member-2=http://127.0.0.1:22380,\
             member-3=http://127.0.0.1:32380"
        );
        let urls: Vec<&str> = three.members.iter().map(|m| m.client_url.as_str()).collect();
        assert_eq!(
            urls,
            ["http://127.0.0.1:2379", "http://127.0.0.1:22379", "http://127.0.0.1:32379"]
        );
        assert_eq!(three.members[1].data_dir, Path::new("quorate-local/member-2"));
        for (name, _) in three.flags(&three.members[0]) {
            assert!(flags::find(name).is_some(), "{name}");
        }
    }

    #[test]
    fn all_can_be_chosen() {
        let two = layout(
            "--members=2 -base-dir d --client-port 11,12 --peer-port 21,22 --engines \
             redb,memory -- --log-level debug",
        );
        assert_eq!(
            two.initial_cluster(),
            "member-1=http://127.0.0.1:21,member-2=http://127.0.0.1:22"
        );
        assert_eq!(two.members[1].client_url, "http://127.0.0.1:12");
        assert_eq!(two.members[1].engine.as_deref(), Some("memory"));
        assert_eq!(two.members[0].data_dir, Path::new("d/member-1"));
        assert_eq!(two.extra, ["--log-level", "debug"]);
        let one = layout("--members 1 --client-port 60000 --engine memory");
        assert_eq!(one.members.len(), 1);
        let flags = one.flags(&one.members[0]);
        assert!(flags.contains(&("engine", "memory".to_owned())));
        assert_eq!(Layout::parse(&words("--help")).unwrap(), Invocation::Help);
    }

    #[test]
    fn what_cannot_be_is_named() {
        for (text, expected) in [
            ("x", "flag provided but not defined: x"),
            ("--member 3", "flag provided but not defined: --member"),
            ("--members", "flag needs an argument: --members"),
            ("--members 0", r#"--members must be 1 to 9 (set to "0")"#),
            ("--members ten", r#"--members must be 1 to 9 (set to "ten")"#),
            ("--client-port 0", r#"--client-port: "0" is no port"#),
            ("--peer-port 1,x,3", r#"--peer-port: "x" is no port"#),
            (
                "--client-port 1,2",
                "--client-port has 2 values for 3 members: give one, or one for each",
            ),
            (
                "--client-port 40000",
                "--client-port 40000 leaves no port for member 3: name one for each member",
            ),
            ("--client-port 2380", "port 2380 is given twice"),
            ("--engine sled", r#"unknown engine "sled""#),
            ("--engine redb --engines redb", "--engine and --engines exclude each other"),
            (
                "--engines redb,memory",
                "--engines has 2 values for 3 members: give one, or one for each",
            ),
        ] {
            assert_eq!(Layout::parse(&words(text)).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_directory_stays_with_its_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().join("base");
        let of = |ports: &str| {
            layout(&format!("--members 1 --base-dir {} --peer-port {ports}", base.display()))
        };
        of("7001").claim().unwrap();
        of("7001").claim().unwrap();
        let error = of("7002").claim().unwrap_err().to_string();
        assert_eq!(
            error,
            format!(
                "{} holds a cluster that was made as member-1=http://127.0.0.1:7001, not as \
                 member-1=http://127.0.0.1:7002: use the flags of that cluster, or choose another \
                 --base-dir",
                base.display()
            )
        );
    }

    #[test]
    fn the_table_tells_where_everything_is() {
        let two = layout("--members 2");
        assert_eq!(
            Table { layout: &two, pids: vec![17, 4711] }.to_string(),
            "NAME       CLIENT URL              PID       DATA DIRECTORY\n\
             member-1   http://127.0.0.1:2379   17        quorate-local/member-1\n\
             member-2   http://127.0.0.1:22379  4711      quorate-local/member-2\n\
             \n\
             quorate ctl --endpoints=127.0.0.1:2379,127.0.0.1:22379 endpoint status -w table\n"
        );
    }
}
