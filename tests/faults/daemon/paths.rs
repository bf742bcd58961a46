//! Tests that a member or a proxy does not touch sockets and directories that are not its own.

use std::fs;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use crate::kit::process::{Setup, wait_for};

#[test]
fn a_unix_socket_is_replaced_only_if_it_is_stale() {
    let temp = tempfile::tempdir().unwrap();
    let socket = temp.path().join("socket");
    let [first, second] = [(); 2].map(|()| {
        let mut setup = Setup::new(&[]);
        setup.listen = Some(format!("http://{},unix://{}", setup.client, socket.display()));
        setup
    });
    let daemon = first.start();
    let said = second.refused().to_lowercase();
    assert!(said.contains("address already in use"), "{said}");
    UnixStream::connect(&socket).unwrap();
    daemon.kill();
    second.start().stop();
    assert!(!socket.exists());
}

#[test]
fn a_proxy_keeps_lost_and_found() {
    let setup = Setup::new(&["--proxy=on"]);
    let found = setup.member_dir().join("lost+found");
    fs::create_dir_all(&found).unwrap();
    fs::create_dir(setup.wal_dir()).unwrap();
    let proxy = setup.spawn();
    wait_for("the proxy listens", || {
        TcpStream::connect(setup.client).map_err(|_| proxy.log_text())
    });
    assert!(found.exists() && !setup.wal_dir().exists());
    proxy.kill();
}
