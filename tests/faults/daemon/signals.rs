//! Tests shutdown by signals, and what systemd is told.

use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::Pid;

use crate::kit::process::{
    Client, Daemon, Setup, TIMEOUT, binary, heed_signals, runtime, wait_for,
};

#[test]
fn a_signal_drains_and_the_next_start_replays_nothing() {
    let setup = Setup::new(&[]);
    for (n, signal) in [Signal::SIGTERM, Signal::SIGINT].into_iter().enumerate() {
        let mut daemon = setup.start();
        if n == 0 {
            // The member proposes this entry once it is ready, and so perhaps while it stops.
            daemon.wait_logged("cluster version is updated");
        }
        let n = n as i64;
        runtime().block_on(async {
            let client = daemon.client();
            for m in 0..10 {
                client.put(&format!("k{m}"), "v").await.unwrap();
            }
            let (_sender, mut responses) = client.watch_all(0).await.unwrap();
            daemon.signal(signal);
            // The watch has no end of its own.
            let ended = tokio::time::timeout(TIMEOUT, responses.message()).await;
            let ended = ended.expect("the watch ends");
            assert!(!matches!(ended, Ok(Some(_))), "{ended:?}");
        });
        let status = daemon.wait();
        assert_eq!(status.signal(), Some(signal as i32), "{}", daemon.log_text());
        let said = daemon.logged("received signal; shutting down").unwrap();
        let name = if signal == Signal::SIGTERM { "terminated" } else { "interrupt" };
        assert_eq!(said["signal"], name);
        let left: Vec<_> =
            std::fs::read_dir(setup.wal_dir()).unwrap().map(Result::unwrap).collect();
        let is_log = |file: &std::fs::DirEntry| file.path().extension().is_some_and(|e| e == "wal");
        let others = left.iter().filter(|file| !is_log(file)).map(std::fs::DirEntry::file_name);
        assert_eq!(others.collect::<Vec<_>>(), [quorate_storage::wal::SYNC_MARK]);
        let on_disk = daemon.logged("engine is on disk").unwrap();
        let closed = daemon.logged("closed etcd server").unwrap();
        assert_eq!(
            (&closed["name"], &closed["data-dir"]),
            (&"m".into(), &setup.data.display().to_string().into())
        );

        let daemon = setup.start();
        let found = daemon.logged("restarting local member").unwrap();
        assert_eq!(found["applied-index"], on_disk["applied-index"], "{found}");
        assert_eq!(found["commit-index"], found["applied-index"], "{found}");
        assert_eq!(found["revision"], 1 + 10 * (n + 1), "{found}");
        daemon.stop();
    }
}

/// The program `own` as the first process of a PID namespace, as in a container, and its ID
/// outside. `more` are further options of unshare(1).
fn first_process(setup: &Setup, own: &Command, more: &[&str]) -> (Daemon, Pid) {
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--fork", "--kill-child"])
        .args(more)
        .arg(own.get_program())
        .args(own.get_args())
        .current_dir(setup.temp.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let daemon = Daemon::of(command, setup.client);
    let children = format!("/proc/{0}/task/{0}/children", daemon.pid());
    let child = wait_for("the process in the namespace", || {
        let children = std::fs::read_to_string(&children).map_err(|error| error.to_string())?;
        let first = children.split_whitespace().next().ok_or("there is none")?;
        first.parse().map_err(|_| children.clone())
    });
    (daemon, Pid::from_raw(child))
}

#[test]
fn the_first_process_of_a_container_ends_by_signals_too() {
    needs::require!(Namespaces("--pid --fork"));
    // The system gives such a process no signal that it has no handler for, at no moment of its
    // life.
    let ends = |setup: &Setup, more: &[&str], message: &str, signal: Signal| {
        let (mut daemon, first) = first_process(setup, &setup.command(), more);
        daemon.wait_logged(message);
        kill(first, signal).unwrap();
        assert_eq!(daemon.wait().code(), Some(2), "{signal}: {}", daemon.log_text());
    };
    let mut setup = Setup::new(&[]);
    let others = "a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    setup.args = vec![format!("--initial-cluster=m=http://{},{others}", setup.peer)];
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        ends(&setup, &[], "now serving peer/client/metrics", signal);
    }
    // No DNS server is in reach, so the member keeps trying to resolve the name.
    let setup = Setup::new(&["--initial-cluster=m=http://nowhere.invalid:1"]);
    ends(&setup, &["--net"], "failed to resolve URL Host", Signal::SIGTERM);

    let setup = Setup::new(&[]);
    let (mut daemon, first) = first_process(&setup, &setup.command(), &[]);
    daemon.wait_ready();
    kill(first, Signal::SIGTERM).unwrap();
    assert_eq!(daemon.wait().code(), Some(0), "{}", daemon.log_text());
    assert!(daemon.logged("closed etcd server").is_some(), "{}", daemon.log_text());
}

#[test]
fn tools_end_by_signals_as_the_first_process_of_a_container_too() {
    needs::require!(Namespaces("--pid --fork"));
    let setup = Setup::new(&[]);
    let daemon = setup.start();
    let endpoint = format!("--endpoints={}", setup.client);
    let data = setup.data.display().to_string();
    // Both would go on for ever: the second waits until no process uses the directory.
    let watch = ["ctl", &endpoint, "watch", "k"];
    let wait = ["utl", "dump-db", "list-bucket", "--timeout=0s", &data];
    for args in [&watch[..], &wait] {
        let mut tool = Command::new(binary());
        tool.args(args);
        for signal in [Signal::SIGTERM, Signal::SIGINT] {
            let (mut tool, first) = first_process(&setup, &tool, &[]);
            wait_for("the end of the tool", || {
                // It may not have got to its handler yet.
                match kill(first, signal) {
                    Ok(()) => Err(format!("{args:?} goes on after {signal}")),
                    Err(_) => Ok(()),
                }
            });
            assert_eq!(tool.wait().code(), Some(2), "{args:?}: {}", tool.log_text());
        }
    }
    daemon.stop();
}

#[test]
fn a_second_signal_changes_nothing_and_a_client_that_hangs_is_not_waited_for_without_end() {
    let setup = Setup::new(&[]);
    let mut daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..20 {
            client.put(&format!("k{n}"), vec![b'v'; 1_000_000]).await.unwrap();
        }
        // A snapshot that the client does not read stays in flight.
        let request = quorate_proto::etcdserverpb::SnapshotRequest {};
        let _unread = client.maintenance.clone().snapshot(request).await.unwrap();
        daemon.signal(Signal::SIGTERM);
        daemon.wait_logged("received signal; shutting down");
        // The member must not end while the other one starts.
        daemon.child.pause();
        let late = Setup::on(setup.data.clone(), &[]).refused();
        assert!(late.contains("is in use by process"), "it has not ended: {late}");
        for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGCONT] {
            daemon.signal(signal);
        }
        let status = daemon.wait();
        assert_eq!(status.signal(), Some(Signal::SIGTERM as i32), "{}", daemon.log_text());
        assert!(daemon.gave_up_on_clients(), "{}", daemon.log_text());
        assert!(daemon.logged("engine is on disk").is_some(), "{}", daemon.log_text());
    });
    let daemon = setup.start();
    runtime().block_on(async { assert_eq!(daemon.client().count().await.unwrap(), 20) });
    daemon.stop();
}

/// LLVM writes the counts for `scripts/optimise` only at a normal exit.
#[test]
fn a_member_that_counts_for_a_profile_exits_normally() {
    let mut setup = Setup::new(&[]);
    setup.env.insert("LLVM_PROFILE_FILE".into(), setup.temp.path().join("counts").into());
    let mut daemon = setup.start();
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait().code(), Some(0), "{}", daemon.log_text());
    assert!(daemon.logged("engine is on disk").is_some(), "{}", daemon.log_text());
}

#[test]
fn without_a_file_a_hang_up_is_only_logged() {
    let setup = Setup::new(&[]);
    let mut command = setup.command();
    heed_signals(&mut command);
    let mut daemon = Daemon::of(command, setup.client);
    daemon.wait_ready();
    daemon.signal(Signal::SIGHUP);
    daemon.wait_logged("received SIGHUP; there is no configuration file to reload");
    runtime().block_on(async { daemon.client().put("a", "1").await.unwrap() });
    runtime().block_on(async {
        assert_eq!(daemon.client().get("a").await.unwrap().unwrap().value, "1");
    });
    daemon.stop();
}

/// Starts a member with this socket as `NOTIFY_SOCKET`, and checks its messages.
fn is_notified(name: &str, socket: &UnixDatagram) {
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut setup = Setup::new(&["--name=other"]);
    setup.env.insert("NOTIFY_SOCKET".to_string(), name.into());
    // A start that fails is never ready.
    setup.refused();
    socket.set_nonblocking(true).unwrap();
    let mut text = [0; 64];
    let nothing = socket.recv(&mut text).unwrap_err();
    assert_eq!(nothing.kind(), std::io::ErrorKind::WouldBlock);
    socket.set_nonblocking(false).unwrap();

    setup.args.clear();
    let mut daemon = setup.spawn();
    let length = socket.recv(&mut text).unwrap();
    assert_eq!(&text[..length], b"READY=1");
    // The member is ready at once.
    let health = daemon.http("/health");
    assert_eq!(health.status, 200, "{health:?}");
    daemon.wait_logged("published local member to cluster through raft");
    daemon.stop();
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv(&mut text).is_err(), "it is told once");
}

#[test]
fn lines_have_priorities_only_on_the_stream_of_the_journal() {
    for is_journal in [true, false] {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let named = nix::sys::stat::fstat(if is_journal { &theirs } else { &ours }).unwrap();
        let setup = Setup::new(&["--name=other"]);
        let mut command = setup.command();
        command.env("JOURNAL_STREAM", format!("{}:{}", named.st_dev, named.st_ino));
        command.stderr(std::os::fd::OwnedFd::from(theirs)).status().unwrap();
        drop(command);
        let mut log = String::new();
        ours.read_to_string(&mut log).unwrap();
        for (priority, level) in [("<6>", "info"), ("<2>", "fatal")] {
            let start =
                format!("{}{{\"level\":\"{level}\"", if is_journal { priority } else { "" });
            assert!(log.lines().any(|line| line.starts_with(&start)), "{log}");
        }
    }
}

#[test]
fn systemd_is_told_when_it_is_ready_and_not_before() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("notify");
    is_notified(path.to_str().unwrap(), &UnixDatagram::bind(&path).unwrap());

    let name = format!("quorate-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    is_notified(&format!("@{name}"), &UnixDatagram::bind_addr(&address).unwrap());

    // No program listens on the socket. The member logs this, and serves.
    let mut setup = Setup::new(&[]);
    setup.env.insert("NOTIFY_SOCKET".to_string(), temp.path().join("nobody").into());
    let mut daemon = setup.start();
    let line = daemon.wait_logged("failed to notify systemd for readiness");
    assert_eq!(line["level"], "warn");
    daemon.stop();
}

#[test]
fn clients_can_be_listened_for_on_a_unix_socket() {
    let mut setup = Setup::new(&[]);
    let path = setup.temp.path().join("etcd.sock");
    setup.listen = Some(format!("unix://{}", path.display()));
    // A killed process leaves such a file behind. A real listener could outlive its drop, in a
    // process that another test has just forked.
    mknod(&path, SFlag::S_IFSOCK, Mode::S_IRWXU, 0).unwrap();
    assert!(path.exists());
    let mut daemon = setup.start();
    let line =
        daemon.wait_logged("serving client traffic insecurely; this is strongly discouraged!");
    assert_eq!(line["address"], path.display().to_string());
    let url = format!("unix://{}", path.display());
    runtime().block_on(async {
        let client = Client::new(&url);
        client.put("a", "1").await.unwrap();
        assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");
    });
    let mut stream = UnixStream::connect(&path).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    daemon.stop();
    assert!(!path.exists());

    let daemon = setup.start();
    daemon.kill();
    assert!(path.exists());
    let daemon = setup.start();
    runtime().block_on(async {
        assert_eq!(Client::new(&url).get("a").await.unwrap().unwrap().value, "1");
    });
    daemon.stop();

    // A file that is not a socket may belong to another program.
    std::fs::write(&path, "mine").unwrap();
    let said = setup.refused();
    assert!(said.contains(&path.display().to_string()), "{said}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
}

#[test]
fn a_stop_removes_the_unix_sockets_of_all_ports() {
    let mut setup = Setup::new(&[]);
    let paths = ["client", "peer", "metrics"].map(|port| {
        let path = setup.temp.path().join(port);
        setup.args.push(format!("--listen-{port}-urls=unix://{}", path.display()));
        path
    });
    let daemon = setup.start();
    assert!(paths.iter().all(|path| path.exists()));
    daemon.stop();
    for path in paths {
        assert!(!path.exists(), "{} is left", path.display());
    }
}

#[test]
fn an_idle_connection_does_not_hold_up_the_end() {
    let setup = Setup::new(&[]).patient();
    let mut daemon = setup.start();
    let mut idle = std::net::TcpStream::connect(setup.client).unwrap();
    idle.set_read_timeout(Some(TIMEOUT)).unwrap();
    idle.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let mut byte = [0];
    idle.read_exact(&mut byte).unwrap();
    let silent = std::net::TcpStream::connect(setup.client).unwrap();
    assert_eq!(daemon.child.terminate().signal(), Some(Signal::SIGTERM as i32));
    assert!(!daemon.gave_up_on_clients(), "{}", daemon.log_text());
    drop(silent);
}
