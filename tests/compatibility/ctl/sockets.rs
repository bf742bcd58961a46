//! Compares `quorate ctl` with etcdctl over Unix sockets. Both tools talk to the same member.

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::error;
use crate::kit::ctl;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::{Deck, shows};
use crate::kit::peers;
use crate::kit::process::Setup;
use crate::kit::process::binary;

/// What ours and etcdctl print, how they end, and their error. They run in the folder `dir`.
fn both(dir: &Path, args: &[String]) -> [(String, Option<i32>, Option<String>); 2] {
    let theirs = peers::etcdctl();
    ctl::both(&[binary().into(), theirs], |program| {
        let mut command = Command::new(program);
        command.arg0("etcdctl").env_clear().current_dir(dir);
        command.args(args);
        let output = ctl::run(command, "");
        let text = String::from_utf8(output.stdout.clone()).unwrap();
        (text, output.status.code(), error(&output))
    })
}

#[test]
fn a_socket_is_named_in_four_ways() {
    let mut setup = Setup::new(&[]);
    let dir = setup.temp.path().to_owned();
    let path = dir.join("etcd.sock").display().to_string();
    setup.listen = Some(format!("unix://{path}"));
    let daemon = setup.start();
    for (value, url) in [
        ("1", format!("unix://{path}")),
        ("2", format!("unix:{path}")),
        ("3", "unix://etcd.sock".to_owned()),
        ("4", "unix:etcd.sock".to_owned()),
    ] {
        let put = (vec!["put", "a", value], "OK\n".to_owned());
        for (command, printed) in [put, (vec!["get", "a"], format!("a\n{value}\n"))] {
            let args = ["--endpoints", &url].into_iter().chain(command);
            let args: Vec<String> = args.map(str::to_owned).chain(ctl_timeouts()).collect();
            let results = both(&dir, &args);
            for result in results {
                assert_eq!(result, (printed.clone(), Some(0), None), "{url}");
            }
        }
    }
    daemon.stop();
}

#[test]
fn the_name_of_a_socket_is_that_of_the_certificate() {
    needs::require!(Slow);
    let deck = Deck::new();
    let mut setup = Setup::new(&[]);
    setup.args.extend(deck.client_args());
    let dir = setup.temp.path().to_owned();
    let path = dir.join("localhost");
    setup.listen = Some(format!("unixs://{}", path.display()));
    let daemon = setup.start();
    symlink(&path, dir.join("elsewhere")).unwrap();
    let user = shows(&deck.ca, &deck.write(&deck.user, "user"));
    for (url, served) in
        [("unixs://localhost", true), ("unix://localhost", true), ("unixs://elsewhere", false)]
    {
        let mut args = user.clone();
        args.extend(["--endpoints", url, "put", "a", "1"].map(str::to_owned));
        // A client that distrusts the server tries again until its time is over.
        let expiring = ["--dial-timeout=2s", "--command-timeout=2s"].map(str::to_owned);
        args.extend(if served { ctl_timeouts() } else { expiring });
        let [ours, theirs] = both(&dir, &args);
        assert_eq!(ours, theirs, "{url}");
        assert_eq!(ours.1 == Some(0), served, "{url}: {ours:?}");
    }
    daemon.stop();
}
