//! Follows docs/tutorial.md as a reader would: pastes each `sh` block into a single bash session,
//! compares its output with the `text` block below it, and opens the links to the cluster.
//!
//! - The page's ports are replaced by free ones, and its member ID by the ID derived from them.
//! - `…` matches any text within a line. The amount of white space is ignored.
//! - `^C` interrupts a command once it has printed the lines above.
//! - A read-only block is retried until its output matches. Other blocks run once.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quorate_core::cluster::membership::member_id;

use crate::kit::Process;
use crate::kit::ports::free_address;
use crate::kit::process::{binary, http, wait_for};

const PAGE: &str = include_str!("../../docs/tutorial.md");

/// The page's client ports, then its peer and metrics ports, and that of Prometheus.
const PORTS: [u16; 10] = [2401, 2402, 2403, 2501, 2502, 2503, 2601, 2602, 2603, 2690];

/// The commands that change nothing.
const READS: [&str; 5] =
    ["grep ", "promtool query ", "ctl get ", "ctl history ", "ctl endpoint health"];

/// The line that the shell prints after each block.
const DONE: &str = "-- done --\n";

enum Step {
    Paste { commands: String, shown: String },
    Open(String),
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for (number, part) in page.split("```").enumerate() {
        if number % 2 == 0 {
            let links = part.split("<http://").skip(1).filter_map(|rest| rest.split_once('>'));
            steps.extend(links.map(|(link, _)| Step::Open(link.to_owned())));
        } else if let Some(commands) = part.strip_prefix("sh\n") {
            steps.push(Step::Paste { commands: commands.to_owned(), shown: String::new() });
        } else {
            match (part.strip_prefix("text\n"), steps.last_mut()) {
                (Some(text), Some(Step::Paste { shown, .. })) => shown.push_str(text),
                _ => panic!("a block is neither commands nor their output: {part}"),
            }
        }
    }
    steps
}

/// The page for a cluster on `addresses`, which stand for [`PORTS`].
fn page_for(addresses: &[SocketAddr; 10]) -> String {
    let id = |peer_port: u16| {
        let id = member_id(&[format!("http://127.0.0.1:{peer_port}")], "quorate-local", None);
        format!("{:x}", id.0)
    };
    let mut words = BTreeMap::from([(id(PORTS[3]), id(addresses[3].port()))]);
    for (port, address) in PORTS.iter().zip(addresses) {
        words.insert(port.to_string(), address.port().to_string());
    }
    for word in words.keys() {
        assert!(PAGE.contains(word.as_str()), "the page no longer has {word}");
    }
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut page = String::new();
    for piece in PAGE.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        page.push_str(words.get(word).map_or(word, String::as_str));
        page.push_str(&piece[word.len()..]);
    }
    page
}

fn line_matches(shown: &str, line: &str) -> bool {
    let Some((start, rest)) = shown.split_once('…') else { return shown == line };
    line.strip_prefix(start).is_some_and(|line| {
        (0..=line.len()).filter_map(|at| line.get(at..)).any(|end| line_matches(rest, end))
    })
}

fn compare(commands: &str, shown: &str, printed: &str) -> Result<(), String> {
    let lines = |text: &str| {
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut lines: Vec<String> = text.lines().map(squeeze).collect();
        // It lists the members in the order of their answers.
        if commands.contains("endpoint health") {
            lines.sort();
        }
        lines
    };
    let (expected, found) = (lines(shown), lines(printed));
    if expected.len() == found.len() && expected.iter().zip(&found).all(|(a, b)| line_matches(a, b))
    {
        return Ok(());
    }
    Err(format!("\n{commands}--- the page shows:\n{shown}--- it printed:\n{printed}"))
}

/// A bash in a process group of its own. Whatever ends it, it first stops its jobs and waits for
/// them.
struct Shell {
    child: Process,
    home: PathBuf,
    /// The file with both outputs, and how much of it earlier blocks have printed.
    output: PathBuf,
    seen: usize,
}

impl Shell {
    fn start(temp: &Path) -> Shell {
        let (home, output) = (temp.join("home"), temp.join("output"));
        fs::create_dir(&home).unwrap();
        let file = File::options().create(true).append(true).open(&output).unwrap();
        let programs = Path::new(binary()).parent().unwrap().display();
        let timeout = format!("{}s", launcher::TIMEOUT.as_secs());
        let mut bash = Command::new(needs::path("bash"));
        bash.env_clear()
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
            // A busy machine must cause neither a timeout nor an election, which may drop a write.
            .env("ETCDCTL_DIAL_TIMEOUT", &timeout)
            .env("ETCDCTL_COMMAND_TIMEOUT", &timeout)
            .env("ETCD_ELECTION_TIMEOUT", "3000")
            .current_dir(&home)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(file.try_clone().unwrap())
            .stderr(file);
        let child = Process::start(&mut bash);
        let mut shell = Shell { child, home, output, seen: 0 };
        assert_eq!(shell.run("trap 'trap \"\" TERM; kill 0; wait' EXIT; trap exit TERM"), "");
        shell
    }

    fn send(&mut self, text: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{text}").unwrap();
    }

    fn unseen(&self) -> String {
        String::from_utf8(fs::read(&self.output).unwrap().split_off(self.seen)).unwrap()
    }

    /// Runs the commands to their end, and returns their output.
    fn run(&mut self, commands: &str) -> String {
        // A command that reads its input must not get the next block.
        self.send(&format!("{{ {commands}\n}} </dev/null; printf %s '{DONE}'"));
        let printed = wait_for(&format!("the end of {commands}"), || {
            let text = self.unseen();
            text.split_once(DONE).map(|(printed, _)| printed.to_owned()).ok_or(text)
        });
        self.seen += printed.len() + DONE.len();
        printed
    }

    fn paste(&mut self, commands: &str, shown: &str) {
        let what = "the output on the page";
        if let Some(shown) = shown.strip_suffix("^C\n") {
            self.send(&format!("{} &", commands.trim_end()));
            wait_for(what, || compare(commands, shown, &self.unseen()));
            self.run("kill $!; wait $!");
            return;
        }
        let only_reads = commands.lines().all(|line| READS.iter().any(|read| line.contains(read)));
        wait_for(what, || {
            let printed = self.run(commands);
            // The lease has expired before the put, so nothing was written.
            let may_repeat = only_reads || printed.contains("requested lease not found");
            match compare(commands, shown, &printed) {
                Err(difference) if !may_repeat => panic!("{difference}"),
                result => result,
            }
        });
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The shell is not reaped yet, so the ID of the group is still its own.
        killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM).ok();
        self.child.stdin = None;
        self.child.ended_within(launcher::TIMEOUT);
        // Only a test that has failed leaves the log behind.
        if let Ok(log) = fs::read_to_string(self.home.join("quorate-tutorial/cluster.log")) {
            eprintln!("{log}");
        }
    }
}

#[test]
fn the_commands_print_what_the_page_shows() {
    needs::require!(Slow, Program("bash"), Program("prometheus"), Program("promtool"));
    let addresses: [SocketAddr; 10] = std::array::from_fn(|_| free_address());
    let steps = steps(&page_for(&addresses));
    assert!(steps.iter().any(|step| matches!(step, Step::Open(_))), "no link to the console");
    let temp = tempfile::tempdir().unwrap();
    let mut shell = Shell::start(temp.path());
    for step in steps {
        match step {
            Step::Paste { commands, shown } => shell.paste(&commands, &shown),
            Step::Open(link) => {
                let (address, path) = link.split_at(link.find('/').unwrap());
                let address: SocketAddr = address.parse().unwrap();
                assert!(addresses.contains(&address), "{link} is not of this cluster");
                let page = http(address, "GET", path, &[]);
                assert_eq!(page.status, 200, "{link}: {}", page.body);
                assert!(page.body.contains("<title>Quorate"), "{link}: {}", page.body);
            }
        }
    }

    // The last step has left nothing behind.
    assert_eq!(fs::read_dir(&shell.home).unwrap().count(), 0);
    for address in addresses {
        assert!(TcpStream::connect(address).is_err(), "a member still listens on {address}");
    }
}

#[test]
fn only_what_the_page_leaves_out_may_vary() {
    let accepts = |shown: &str, printed: &str| compare("", shown, printed).is_ok();
    assert!(accepts("took = …ms, term …\n", "took =\t1.5ms,  term 2\n"));
    assert!(!accepts("took = …ms\n", "took = 1.5ms, failed\n"));
    assert!(!accepts("revision 7\n", "revision 8\n"));
    assert!(!accepts("OK…\n", "OK\nError\n"));
    assert!(!accepts("a\nb\n", "b\na\n"));
    assert!(!accepts("", "Error\n"));
}
