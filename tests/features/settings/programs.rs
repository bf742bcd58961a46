//! Tests command lines from scripts and service units against a member.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use crate::kit::ctl::Running;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::peers;
use crate::kit::ports::free_address;
use crate::kit::process::{Daemon, Setup, binary, wait_for};

fn quorate(setup: &Setup, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.env_clear().current_dir(setup.temp.path()).args(line.split(' ')).stderr(Stdio::piped());
    command
}

#[track_caller]
fn must(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn ctl_takes_the_endpoints_that_etcdctl_takes() {
    let setup = Setup::new(&[]);
    let _member = setup.start();
    let (at, port) = (setup.client, setup.client.port());
    let release = peers::release(peers::FOLLOWED);
    for endpoints in [
        format!(":{port}"),
        format!("http://:{port}"),
        format!("http://{at}/v3"),
        format!("[{at},{at},{at}]"),
        format!("\"{at}\","),
    ] {
        let timeouts = ctl_timeouts().join(" ");
        let line = format!("--endpoints={endpoints} --max-request-bytes=-1 {timeouts} put k v");
        assert_eq!(must(&mut quorate(&setup, &format!("ctl {line}"))), "OK\n");
        if let Some(release) = &release {
            assert_eq!(
                must(Command::new(release.join("etcdctl")).env_clear().args(line.split(' '))),
                "OK\n"
            );
        }
    }
    // A server that was not asked must not pass for healthy.
    let health =
        quorate(&setup, &format!("ctl --endpoints={at},{at}] endpoint health")).output().unwrap();
    assert_eq!(health.status.code(), Some(1), "{health:?}");
}

#[test]
fn a_restore_takes_the_flags_of_the_backup_and_empty_paths() {
    needs::require!(Slow);
    let setup = Setup::new(&[]);
    let _member = setup.start();
    let run = |line: &str| must(&mut quorate(&setup, line));
    run(&format!("ctl snapshot save s.db --endpoints {}", setup.client));
    let flags = format!("--cacert ca --cert=c --key k --debug --endpoints {}", setup.client);
    run(&format!("ctl snapshot restore s.db {flags} --data-dir r"));
    assert!(run(&format!("ctl snapshot status s.db {flags} -w json")).starts_with("{\"hash\":"));
    must(quorate(&setup, "utl snapshot restore s.db --data-dir= --wal-dir").arg(""));
    for dir in ["r", "default.etcd"] {
        assert!(setup.temp.path().join(dir).join("member/wal").is_dir(), "{dir}");
    }
}

#[test]
fn proxies_take_repeated_flags_and_zeros() {
    let setup = Setup::new(&[]);
    let _member = setup.start();
    for program in [
        "gateway start --retry-delay=1s --retry-delay=0",
        "grpc-proxy start --max-send-bytes=0 --max-recv-bytes=0 --max-concurrent-streams=0 --data-dir= --advertise-client-url=",
    ] {
        let (own, port) = (free_address(), setup.client.port());
        let line = format!("{program} --listen-addr=x --listen-addr={own} --endpoints=x,:{port},");
        let proxy = Daemon::of(quorate(&setup, &line), own);
        wait_for("the proxy", || TcpStream::connect(own).map_err(|_| proxy.log_text()));
        assert_eq!(must(&mut quorate(&setup, &format!("ctl --endpoints={own} put k v"))), "OK\n");
    }
}

#[test]
fn a_member_warns_once_of_weak_cipher_suites() {
    let weak = "TLS_RSA_WITH_AES_128_GCM_SHA256";
    let setup =
        Setup::new(&[&format!("--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,{weak}")]);
    assert_eq!(setup.start().log().iter().filter(|line| line["suites"] == weak).count(), 1);
}

#[test]
fn exec_watch_takes_the_key_first_or_last() {
    needs::require!(Slow);
    let setup = Setup::new(&["--enable-v2"]);
    let _member = setup.start();
    let ctl = |line: &str| {
        let mut command =
            quorate(&setup, &format!("ctl --endpoints=:{}, {line}", setup.client.port()));
        command.env("ETCDCTL_API", "2").env("PATH", std::env::var_os("PATH").unwrap());
        command
    };
    wait_for("the v2 API", || {
        let set = ctl("set /k v").output().unwrap();
        if set.status.success() { Ok(()) } else { Err(format!("{set:?}")) }
    });
    // This key is also the name of a program.
    must(&mut ctl("set /env v"));
    for (words, printed) in [
        ("/k printenv ETCD_WATCH_KEY", "/k"),
        ("printenv ETCD_WATCH_KEY /k", "/k"),
        ("-- printenv ETCD_WATCH_KEY k", "/k"),
        ("sh -c printenv${IFS}ETCD_WATCH_KEY /k", "/k"),
        ("env echo /x", "/x"),
        ("env printenv ETCD_WATCH_KEY", "/env"),
        ("env -- echo /x", "/x"),
    ] {
        let mut watch = Running::start(ctl(&format!("exec-watch --after-index 1 {words}")));
        assert_eq!(watch.line(), printed, "{words}");
    }
}
