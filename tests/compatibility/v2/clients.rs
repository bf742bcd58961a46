//! Tests that the v2 clients `etcdctl`, `curl` and python-etcd get the same results from Quorate as
//! from etcd.

use std::process::Command;

use super::member::{Member, Program};
use crate::compatibility::libraries::environment::{installed, output};

/// Runs the same commands against etcd and Quorate, and compares what they print.
fn compare(commands: impl Fn(&Member) -> Vec<String>) {
    let printed = [Program::etcd(), Program::Quorate].map(|program| {
        let dir = tempfile::tempdir().unwrap();
        let member = Member::start(program, dir.path(), &[]);
        let addresses = [(member.client, "CLIENT"), (member.peer, "PEER")];
        let mask = |text: String| {
            addresses.iter().fold(text, |text, (at, name)| text.replace(&at.to_string(), name))
        };
        commands(&member).into_iter().map(mask).collect::<Vec<_>>()
    });
    let [etcd, quorate] = printed;
    assert_eq!(quorate, etcd);
    assert!(etcd.len() > 3);
}

/// What a command prints, with its exit code.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let args: Vec<_> = command.get_args().map(|arg| arg.to_string_lossy()).collect();
    format!("{args:?} {:?}\n{}{}", output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn etcdctl_prints_what_it_prints_with_etcd() {
    needs::require!(Slow, Etcd34);
    let commands: &[&[&str]] = &[
        &["set", "/dir/a", "1"],
        &["get", "/dir/a"],
        &["-o", "extended", "get", "/dir/a"],
        &["mk", "/dir/a", "2"],
        &["mk", "/dir/b", "<2>"],
        &["update", "/dir/b", "3"],
        &["set", "/dir/b", "4", "--swap-with-value", "1"],
        &["set", "/dir/b", "4", "--swap-with-value", "3"],
        &["mkdir", "/empty"],
        &["ls", "--recursive", "-p", "--sort", "/"],
        &["rmdir", "/dir"],
        &["rm", "/dir"],
        &["rm", "--recursive", "/dir"],
        &["get", "/dir/a"],
        &["cluster-health"],
        &["role", "add", "r"],
        &["role", "grant", "r", "--path", "/r/*", "--readwrite"],
        &["role", "get", "r"],
        &["role", "list"],
        &["auth", "enable"],
    ];
    compare(|member| {
        let run = |args: &&[&str]| {
            let mut command = Command::new(crate::kit::tools::etcdctl());
            command.env_clear().env("ETCDCTL_API", "2");
            let seconds = launcher::TIMEOUT.as_secs();
            command.args(["timeout", "total-timeout"].map(|flag| format!("--{flag}={seconds}s")));
            let text =
                run(command.arg(format!("--endpoints=http://{}", member.client)).args(*args));
            let id = member.get("/v2/members").json()["members"][0]["id"].clone();
            text.replace(id.as_str().unwrap(), "ID")
        };
        commands.iter().map(run).collect()
    });
}

#[test]
fn curl_gets_what_it_gets_of_etcd() {
    needs::require!(Slow, Etcd34, Curl);
    let requests: &[&[&str]] = &[
        &["-X", "PUT", "-d", "value=Hello world", "/v2/keys/message"],
        &["/v2/keys/message"],
        &["-L", "/v2/keys//message"],
        &["-L", "//v2/keys/message"],
        &["-X", "PUT", "--data-urlencode", "value=a&b=c", "/v2/keys/message?prevExist=true"],
        &["-X", "POST", "-d", "value=Job1", "/v2/keys/queue"],
        &["-X", "DELETE", "/v2/keys/queue?recursive=true"],
        &["/v2/keys/message?wait=true&waitIndex=4"],
        &["/v2/keys/message?wait=true&waitIndex=x"],
    ];
    compare(|member| {
        let run = |args: &&[&str]| {
            let (path, args) = args.split_last().unwrap();
            let url = format!("http://{}{path}", member.client);
            let format = ["-s", "-g", "-w", "%{http_code}"];
            run(Command::new("curl").args(format).args(args).arg(url))
        };
        requests.iter().map(run).collect()
    });
}

#[test]
fn python_etcd_gets_what_it_gets_of_etcd() {
    needs::require!(Slow, ClientLibraries, Etcd34, Python);
    let requirements = include_str!("../libraries/requirements-python-etcd.txt");
    let dir = installed("python-etcd", requirements, |dir| {
        let file = dir.join("requirements.txt");
        std::fs::write(&file, requirements).map_err(|error| error.to_string())?;
        output(Command::new("python3").args(["-m", "venv"]).arg(dir.join("venv")), dir)?;
        let mut pip = Command::new(dir.join("venv/bin/python"));
        pip.args([
            "-m",
            "pip",
            "--disable-pip-version-check",
            "--no-input",
            "install",
            "--no-compile",
            "--requirement",
        ]);
        output(pip.arg(&file), dir).map(drop)
    });
    let Some(dir) = dir else { return };
    compare(|member| {
        let mut python = Command::new(dir.join("venv/bin/python"));
        let text =
            run(python.args(["-c", include_str!("python_etcd.py")]).arg(member.client.to_string()));
        assert!(text.contains("] Some(0)\n"), "{text}");
        text.lines().skip(1).map(Into::into).collect()
    });
}
