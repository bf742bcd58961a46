//! Tests a member that has restarted and finds no quorum: it tells its status, is not ready, and is
//! as silent as etcd to all other clients.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::kit::ctl::Running;
use crate::kit::deadlines::{TIMEOUT, ctl_timeouts, stays_pending};
use crate::kit::deck::{Deck, shows};
use crate::kit::process::{binary, http};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::{peers, rig, tools};

const WAITING: &str = "waiting for a quorum";

/// Three members, of which the first has stopped and is cut off from the others.
async fn before_restart(options: Options) -> Cluster {
    let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
    cluster.let_lead(1).await;
    cluster.client(0).put("kept", "value").await.unwrap();
    cluster.terminate(0).await;
    cluster.net.part(&[0], &[1, 2]);
    cluster
}

/// Runs `quorate ctl` against the first member, and returns all that it prints.
fn ctl(cluster: &Cluster, flags: &[String], args: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.env_clear().args(["ctl", "--endpoints", &cluster.client_url(0)]).args(ctl_timeouts());
    let output = command.args(flags).args(args).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn it_tells_its_status_and_serves_nothing_else_until_it_has_a_quorum() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = before_restart(Options::default()).await;
        let temp = tempfile::tempdir().unwrap();
        let systemd = UnixDatagram::bind(temp.path().join("notify")).unwrap();
        cluster.members[0].env.push(("NOTIFY_SOCKET", temp.path().join("notify")));
        cluster.run_until(0, WAITING).await;

        let status = ctl(&cluster, &[], &["endpoint", "status"]);
        assert!(status.contains("no leader") && status.contains(WAITING), "{status}");
        let address = SocketAddr::from(([127, 0, 0, 1], cluster.members[0].client_port));
        for path in ["/health", "/health?serializable=true", "/readyz?exclude=linearizable_read"] {
            let page = http(address, "GET", path, &[]);
            assert!(page.status == 503 && page.body.contains(WAITING), "{path}: {page:?}");
        }
        assert_eq!(http(address, "GET", "/livez", &[]).status, 200);

        // A gRPC library counts a connection as ready once it gets the server's settings.
        let mut library = TcpStream::connect(address).await.unwrap();
        library.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        assert!(stays_pending(library.read_u8()).await);
        let client = cluster.client(0);
        let mut put = std::pin::pin!(client.put("early", "value"));
        assert!(stays_pending(&mut put).await);
        let mut page = tokio::task::spawn_blocking(move || http(address, "GET", "/version", &[]));
        assert!(stays_pending(&mut page).await);
        let mut text = [0; 64];
        systemd.set_nonblocking(true).unwrap();
        let length = systemd.recv(&mut text).unwrap();
        assert_eq!(&text[..length], b"STATUS=waiting for a quorum: start the other members");
        systemd.recv(&mut text).expect_err("it is not ready");

        cluster.heal();
        put.await.unwrap();
        assert_eq!(page.await.unwrap().status, 200);
        library.read_u8().await.unwrap();
        systemd.set_nonblocking(false).unwrap();
        systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
        for message in ["STATUS=", "READY=1"] {
            let length = systemd.recv(&mut text).unwrap();
            assert_eq!(&text[..length], message.as_bytes());
        }
        assert_eq!(cluster.client(0).status().await.unwrap().errors, [""; 0]);
    });
}

#[test]
fn over_tls_only_a_client_that_wants_the_status_gets_a_handshake() {
    needs::require!(Slow);
    let deck = Deck::new();
    let flags = shows(&deck.ca, &deck.write(&deck.user, "user"));
    rig::run(async {
        let mut cluster = Cluster::start(Program::Quorate, 2, deck.options()).await;
        cluster.kill(0);
        cluster.kill(1);
        cluster.run_until(0, WAITING).await;
        let status = ctl(&cluster, &flags, &["endpoint", "status"]);
        assert!(status.contains("no leader") && status.contains(WAITING), "{status}");
        let report = ctl(&cluster, &flags, &["doctor"]);
        assert!(report.contains("The cluster has no quorum"), "{report}");

        let connector = deck.connector();
        let mut handshake = std::pin::pin!(connector.connect(cluster.members[0].client_port));
        assert!(stays_pending(&mut handshake).await);
        cluster.run(1);
        handshake.await.unwrap();
    });
}

#[test]
fn clients_with_all_endpoints_pass_it() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = before_restart(Options::default()).await;
        cluster.run_until(0, WAITING).await;
        let endpoints = [0, 1, 2].map(|node| cluster.client_url(node)).join(",");
        let of_etcd = peers::followed().map(|folder| folder.join("etcdctl"));
        let [_, command_timeout] = ctl_timeouts();
        for program in of_etcd.into_iter().chain([tools::own("etcdctl")]) {
            // Quorate's client goes on to the next endpoint after the default dial timeout.
            let ctl = |args: &[&str]| {
                let mut command = Command::new(&program);
                command.env_clear().args(["--endpoints", &endpoints, &command_timeout]).args(args);
                if program != tools::own("etcdctl") {
                    command.arg(&ctl_timeouts()[0]);
                }
                command
            };
            let mut watch = Running::start(ctl(&["watch", "kept", "--rev=2"]));
            let output = ctl(&["put", "new", "1"]).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{program:?}: {output:?}");
            assert_eq!(watch.lines(3), ["PUT", "kept", "value"], "{program:?}");
        }
    });
}
