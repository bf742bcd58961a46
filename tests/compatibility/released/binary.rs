//! Checks that no released command, flag, environment variable, route, metric or JSON field
//! disappears. The lists may only grow.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use quorate_telemetry::metrics::CATALOGUE;

use super::fields::Fields;
use crate::kit::ports::free_address;
use crate::kit::process::{Daemon, Setup, TIMEOUT, binary, http, wait_for};

pub(super) fn rows(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter(|line| !line.starts_with('#'))
}

/// Both outputs of a command line in the form of commands.txt.
pub(super) fn output(line: &str, env: &[(&str, &str)]) -> String {
    let mut words = line.split(' ').peekable();
    let mut command = Command::new(binary());
    command.env_clear().envs(env.iter().copied());
    command.envs(words.next_if_eq(&"v2").map(|_| ("ETCDCTL_API", "2")));
    let output = command.arg0(words.next().unwrap()).args(words).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

pub(super) fn help(command: &str) -> String {
    let flag = if command.ends_with(" options") { "" } else { " --help" };
    output(&format!("{command}{flag}"), &[])
}

/// The words of a help's first column, and the aliases. Descriptions mention other flags.
pub(super) fn first_columns(help: &str) -> BTreeSet<&str> {
    help.lines()
        .filter(|line| line.starts_with(' '))
        .flat_map(|line| {
            let is_description = line.starts_with("        ");
            let column = line.trim().split("  ").next().filter(|_| !is_description);
            column.into_iter().chain(line.split("[alias").nth(1))
        })
        .flat_map(|column| column.split([' ', ',', '[', ']', '=']))
        .collect()
}

#[test]
fn commands_and_their_flags_stay() {
    needs::require!(Slow);
    for row in rows(include_str!("commands.txt")) {
        let (command, names) = row.split_once(": ").unwrap();
        let help = help(command);
        let listed = first_columns(&help);
        for name in names.split(' ') {
            assert!(listed.contains(name), "{command} lacks {name}:\n{help}");
        }
    }
}

#[test]
fn names_that_no_help_lists_stay() {
    for row in rows(include_str!("unlisted.txt")) {
        let (command, shown) = row.split_once(": ").unwrap();
        let text = output(command, &[]);
        assert!(text.contains(shown), "{row}:\n{text}");
    }
}

/// Those that are not named after a flag of the v3 commands. Each gets a value that the error then
/// shows.
#[test]
fn variables_of_etcdctl_stay() {
    let closed = free_address().to_string();
    let (url, other) = (format!("http://{closed}"), free_address());
    // They come before `--peers`, which keeps the command away from the default port.
    for variable in ["ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT"] {
        let error = output(&format!("v2 etcdctl --peers=http://{other} ls"), &[(variable, &url)]);
        assert!(error.contains(&closed), "{variable}: {error}");
    }
    let ls = format!("v2 etcdctl --endpoints=https://{closed} ls");
    let watch = format!("etcdctl --endpoints={closed} watch");
    for (command, env, shown) in [
        (&ls, &[("ETCDCTL_CA_FILE", "no-ca")][..], "no-ca"),
        (&ls, &[("ETCDCTL_CERT_FILE", "no-cert"), ("ETCDCTL_KEY_FILE", "no-key")], "no-cert"),
        (&watch, &[("ETCDCTL_WATCH_RANGE_END", "z")], "ETCDCTL_WATCH_RANGE_END=\"z\""),
        (&format!("{watch} a"), &[("ETCDCTL_WATCH_KEY", "b")], "ETCDCTL_WATCH_KEY"),
    ] {
        let error = output(command, env);
        assert!(error.contains(shown), "{env:?}: {error}");
    }
}

/// The status of a request without a body. The body of the response need not be text, or end.
fn status_of(address: SocketAddr, method: &str, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: 0\r\n\r\n")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line.split(' ').nth(1).unwrap_or_default().to_owned())
}

#[test]
fn routes_and_the_metrics_of_proxies_stay() {
    needs::require!(Slow);
    let now = check_routes_and_list_metrics();
    for row in rows(include_str!("metrics.txt")) {
        assert!(now.iter().any(|found| found == row), "{row}: {now:#?}");
    }
}

/// Returns the proxies' metrics, in the form of metrics.txt.
pub(super) fn check_routes_and_list_metrics() -> Vec<String> {
    let [metrics, grpc_proxy, proxy] = [(); 3].map(|()| free_address());
    let listen_metrics = format!("--listen-metrics-urls=http://{metrics}");
    let mut setup = Setup::new(&["--enable-v2", "--enable-pprof", &listen_metrics]);
    setup.args.push(format!("--discovery-service=http://{}", setup.client));
    let (member, client, peer) = (setup.start(), setup.client, setup.peer);
    let start = |address, args: String| {
        let mut command = Command::new(binary());
        command
            .env_clear()
            .current_dir(setup.temp.path())
            .args(args.split(' '))
            .stderr(Stdio::piped());
        Daemon::of(command, address)
    };
    let _grpc_proxy = start(
        grpc_proxy,
        format!(
            "grpc-proxy start --listen-addr={grpc_proxy} --advertise-client-url={grpc_proxy} \
             --endpoints={client} --experimental-leasing-prefix=leasing/"
        ),
    );
    let _proxy = start(
        proxy,
        format!("--proxy=on --listen-client-urls=http://{proxy} --initial-cluster=m=http://{peer}"),
    );
    let ports = BTreeMap::from([
        ("client", client),
        ("peer", peer),
        ("metrics", metrics),
        ("grpc-proxy", grpc_proxy),
        ("proxy", proxy),
    ]);

    for row in rows(include_str!("routes.txt")) {
        let words = Vec::from_iter(row.split(' '));
        let [port, method, status, paths @ ..] = &words[..] else {
            panic!("too few columns: {row}")
        };
        for path in paths {
            // The proxies may still be starting.
            wait_for(&format!("{status} for {method} {path} on the port {port}"), || {
                let found =
                    status_of(ports[port], method, path).map_err(|error| error.to_string())?;
                if found == *status { Ok(()) } else { Err(found) }
            });
        }
    }

    // The counter of dropped requests has no sample before the first.
    member.kill();
    assert!(http(proxy, "GET", "/v2/keys", &[]).status >= 500);
    let mut all = Vec::new();
    for (port, path) in [("grpc-proxy", "/proxy/metrics"), ("proxy", "/metrics")] {
        let page = http(ports[port], "GET", path, &[]).body;
        for declared in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
            let name = declared.split(' ').next().unwrap();
            let Some(sample) = page.lines().rfind(|line| line.starts_with(name)) else { continue };
            let labels = sample.split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
            let words = [port, declared].into_iter().chain(BTreeSet::from_iter(labels));
            all.push(Vec::from_iter(words).join(" "));
        }
    }
    all
}

/// A member's metrics, in the form of member-metrics.txt.
pub(super) fn member_metrics() -> Vec<String> {
    let described = CATALOGUE.iter().flat_map(|(_, group)| *group);
    Vec::from_iter(described.map(|it| {
        let labels = BTreeSet::from_iter(it.labels.iter().copied());
        Vec::from_iter([it.name, it.kind].into_iter().chain(labels)).join(" ")
    }))
}

/// `tests/features/metrics` compares `CATALOGUE` with the page. That table follows the product, and
/// this list does not.
#[test]
fn the_metrics_of_a_member_stay() {
    let now = BTreeSet::from_iter(member_metrics());
    for row in rows(include_str!("member-metrics.txt")) {
        assert!(now.contains(row), "{row}");
    }
}

#[test]
fn variables_for_the_flags_of_tools_stay() {
    let mut commands = rows(include_str!("commands.txt"));
    let flags = commands.find_map(|row| row.strip_prefix("quorate ctl options: ")).unwrap();
    let settings = output("etcdctl version", &[("ETCDCTL_DEBUG", "true")]);
    for flag in flags.split(' ').filter_map(|flag| flag.strip_prefix("--")) {
        let variable = format!("ETCDCTL_{}=", flag.to_uppercase().replace('-', "_"));
        assert!(settings.contains(&variable), "{variable}\n{settings}");
    }
    let error =
        output("quorate utl backup list", &[("QUORATE_BACKUP_TO", "file:///nonexistent/b")]);
    assert!(error.contains("/nonexistent/b"), "{error}");
}

#[test]
fn json_output_and_audit_lines_keep_their_fields() {
    needs::require!(Slow);
    run_json_steps();
}

/// Checks the steps of json.txt, and returns the fields that each has had.
pub(super) fn run_json_steps() -> Vec<Fields> {
    let mut found = Vec::new();
    let mut setup = Setup::new(&["--audit-log=audit.log"]);
    let (dir, endpoint) = (setup.temp.path().to_owned(), setup.client.to_string());
    let backup = format!("file://{}/backup", dir.display());
    setup.args.push(format!("--backup-to={backup}"));
    let mut member = Some(setup.start());
    let unused = free_address().to_string();
    let run = |line: &str, code: i32| {
        let args = line.split(' ').map(|arg| {
            arg.replace("$BACKUP", &backup)
                .replace("$ENDPOINT", &endpoint)
                .replace("$UNUSED", &unused)
        });
        let mut command = Command::new(binary());
        command.env_clear().current_dir(&dir).env("ETCDCTL_ENDPOINTS", &endpoint);
        let limit = format!("{}s", TIMEOUT.as_secs());
        command.env("ETCDCTL_DIAL_TIMEOUT", &limit).env("ETCDCTL_COMMAND_TIMEOUT", &limit);
        let output = command.args(args).output().unwrap();
        if output.status.code() == Some(code) {
            Ok(output.stdout)
        } else {
            Err(format!("{output:?}"))
        }
    };
    for step in include_str!("json.txt").split("\n$ ").skip(1) {
        let (line, released) = step.split_once('\n').unwrap_or((step, ""));
        let (line, code) = line.split_once(" # exit ").unwrap_or((line, "0"));
        let code = code.parse().unwrap();
        let with_fields = |text: Vec<u8>| {
            let mut fields = Fields::default();
            if !released.is_empty() {
                let values = serde_json::Deserializer::from_slice(&text).into_iter();
                values.for_each(|value| fields.add(&value.expect(line)));
            }
            match fields.lacks(released)[..] {
                [] => Ok((text, fields)),
                ref lacking => Err(format!("it lacks {lacking:?}: {fields:?}")),
            }
        };
        let (text, fields) = match line.strip_prefix("await ") {
            Some(line) => wait_for(line, || run(line, code).and_then(with_fields)),
            None if line == "stop" => {
                member.take().unwrap().stop();
                with_fields(std::fs::read(dir.join("audit.log")).unwrap()).expect(line)
            }
            None => run(line, code).and_then(with_fields).expect(line),
        };
        std::fs::write(dir.join("output"), text).unwrap();
        found.push(fields);
    }
    found
}
