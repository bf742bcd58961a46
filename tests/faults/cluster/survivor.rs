//! Tests a member that has restarted and finds no quorum: it tells its status, is not ready, and
//! keeps no client from the members that serve.

use std::net::SocketAddr;
use std::process::Command;

use quorate_proto::health::health_check_response::ServingStatus;
use quorate_proto::health::health_client::HealthClient;

use crate::kit::ctl::Running;
use crate::kit::deadlines::{ctl_timeouts, stays_pending};
use crate::kit::process::{BINARY, http};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::{peers, rig, tools};

const WAITING: &str = "waiting for a quorum";

/// Three members, of which the first has restarted while it is cut off from the others.
async fn with_survivor() -> Cluster {
    let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
    cluster.let_lead(1).await;
    cluster.client(0).put("kept", "value").await.unwrap();
    cluster.terminate(0).await;
    cluster.net.part(&[0], &[1, 2]);
    cluster.run_until(0, WAITING).await;
    cluster
}

#[test]
fn it_tells_its_status_and_serves_nothing_else_until_it_has_a_quorum() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = with_survivor().await;
        let address = SocketAddr::from(([127, 0, 0, 1], cluster.members[0].client_port));
        let status = cluster.client(0).status().await.unwrap();
        assert_eq!((status.leader, status.header.unwrap().revision), (0, 2));
        assert!(status.errors.iter().any(|error| error.contains(WAITING)), "{status:?}");
        for path in ["/health", "/health?serializable=true", "/readyz?exclude=linearizable_read"] {
            let page = http(address, "GET", path, &[]);
            assert!(page.status == 503 && page.body.contains(WAITING), "{path}: {page:?}");
        }
        assert_eq!(http(address, "GET", "/livez", &[]).status, 200);
        let channel =
            tonic::transport::Endpoint::new(cluster.client_url(0)).unwrap().connect_lazy();
        let health =
            HealthClient::new(channel).check(tonic::Request::new(Default::default())).await;
        assert_eq!(health.unwrap().into_inner().status(), ServingStatus::NotServing);
        let log = cluster.members[0].log_text();
        for line in ["ready to serve client requests", "serving client traffic"] {
            assert_eq!(log.matches(line).count(), 1, "only the first start has logged {line:?}");
        }

        cluster.client(0).local_revision().await.expect_err("its data may be old");
        let refused = cluster.client(0).moving_on().put("refused", "").await.unwrap_err();
        assert_eq!(refused.message(), "there is no connection available");
        let mut held = tokio::task::spawn_blocking(move || http(address, "GET", "/version", &[]));
        assert!(stays_pending(&mut held).await);

        cluster.heal();
        cluster.wait_serving(0).await;
        assert_eq!(held.await.unwrap().status, 200);
        assert_eq!(cluster.client(0).status().await.unwrap().errors, [""; 0]);
        assert_eq!(cluster.client(0).get("refused").await.unwrap(), None);
    });
}

#[test]
fn clients_with_all_endpoints_pass_it() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = with_survivor().await;
        let endpoints = [0, 1, 2].map(|node| cluster.client_url(node)).join(",");
        let of_etcd = peers::followed().map(|folder| folder.join("etcdctl"));
        for program in of_etcd.into_iter().chain([tools::own("etcdctl")]) {
            let ctl = |args: &[&str]| {
                let mut command = Command::new(&program);
                command.env_clear().args(["--endpoints", &endpoints]).args(ctl_timeouts());
                command.args(args);
                command
            };
            let mut watch = Running::start(ctl(&["watch", "kept", "--rev=2"]));
            // The lock is held for so long that the client has connected to the survivor.
            for args in [&["put", "new", "1"][..], &["lock", "--ttl=3600", "l", "sleep", "2"]] {
                let output = ctl(args).output().unwrap();
                assert!(output.status.success(), "{program:?} {args:?}: {output:?}");
            }
            assert_eq!(watch.lines(3), ["PUT", "kept", "value"], "{program:?}");
        }
        let mut stream = Command::new(BINARY);
        stream.env_clear().args(["ctl", "--endpoints", &endpoints, "get", "kept", "--stream"]);
        assert_eq!(stream.args(ctl_timeouts()).output().unwrap().stdout, b"kept\nvalue\n");
    });
}
