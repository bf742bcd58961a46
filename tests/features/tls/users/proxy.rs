//! Tests `--proxy` in front of Quorate and of etcd, where its certificate or theirs names the user
//! root.

use pki::Leaf;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::v3lockpb::LockRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use tonic::Code;

use super::{api, enable};
use crate::features::proxy::Front;
use crate::features::proxy::forward::{proxy, send};
use crate::features::tls::etcdctl::serve;
use crate::kit::deck::Deck;
use crate::kit::login::{CHEAP, Session, login, password};
use crate::kit::peers;
use crate::kit::process::{Setup, binary, http, http_with};
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::error;

async fn member(deck: &Deck, program: Program, more: &[&str]) -> Cluster {
    let mut args = deck.client_args();
    args.extend(CHEAP.iter().chain(more).map(|flag| flag.to_string()));
    serve(program, &args, deck.connector()).await
}

/// Starts a proxy that asks its clients for no certificate.
async fn proxy_as_root(deck: &Deck, cluster: &Cluster, more: &[&str]) -> Front {
    let root = deck.write(&deck.signer.issue(&Leaf::named("root")), "root");
    let shown = deck.peer_args(&root);
    let flags = ["--proxy=on"].into_iter().chain(shown.iter().map(String::as_str));
    let flags: Vec<&str> = flags.chain(more.iter().copied()).collect();
    let dir = tempfile::tempdir_in(deck.path()).unwrap().keep();
    proxy(&dir, &format!("m=http://127.0.0.1:{}", cluster.members[0].peer_port), &flags).await
}

#[test]
fn grpc_clients_get_the_rights_of_its_certificate_only_by_a_flag() {
    run(async {
        let deck = Deck::new();
        for program in [Program::Quorate, Program::judge()] {
            let cluster = member(&deck, program, &[]).await;
            enable(api(cluster.members[0].client_port, deck.connector())).await;
            let front = proxy_as_root(&deck, &cluster, &[]).await;
            Session::of(front.api(), "root").await.put("b/secret", "s").await.unwrap();

            let (nobody, mut api) = (Session::nobody(front.api()), front.api());
            let refused = error(Code::InvalidArgument, "etcdserver: user name is empty");
            assert_eq!(nobody.get("b/secret").await, Err(refused.clone()), "{program:?}");
            assert_eq!(nobody.add_user("x", "y").await, Err(refused), "{program:?}");
            // A member serves a lock by calls to itself, and a snapshot is a stream.
            let lock = LockRequest { name: "b/lock".into(), lease: 0 };
            let locked = LockClient::new(api.channel.clone()).lock(lock).await;
            assert!(locked.unwrap_err().message().contains("user name is empty"), "{program:?}");
            let snapshot = async {
                api.maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner().message().await
            };
            assert!(snapshot.await.is_err(), "{program:?}");

            let alice = Session::of(front.api(), "alice").await;
            alice.put("a/own", "v").await.unwrap();
            assert_eq!(alice.get("b/secret").await.unwrap_err().0, Code::PermissionDenied);
            assert!(front.log().contains("gRPC clients have to log in"), "{}", front.log());

            let lender = proxy_as_root(&deck, &cluster, &["--proxy-allow-cert-common-name"]).await;
            let read = Session::nobody(lender.api()).get("b/secret").await;
            assert_eq!(read, Ok(Some("s".to_owned())), "{program:?}");
        }
    });
}

/// etcd's gateway calls its own gRPC server with the member's certificate.
#[test]
fn json_clients_never_get_the_rights_of_the_members_certificate() {
    let followed = peers::followed().map(|folder| folder.join("etcd"));
    let old = needs::Need::Etcd34.is_met().then(|| "etcd".into());
    for program in [Some(binary().into()), followed, old].into_iter().flatten() {
        let mut deck = Deck::new();
        deck.member = deck.write(&deck.signer.issue(&Leaf::named("root")), "root");
        let mut setup = Setup { client_scheme: "https", ..Setup::of(&program, &CHEAP) };
        setup.args.extend(deck.client_args());
        let _member = setup.start();
        run(async {
            let direct = api(setup.client.port(), deck.connector());
            Session::nobody(direct.clone()).put("s", "secret").await.unwrap();
            enable(direct).await;
            let nameless = deck.write(
                &deck.signer.issue(&Leaf { common_name: None, ..Leaf::default() }),
                "nameless",
            );
            let mut flags = deck.peer_args(&nameless);
            let dir = deck.path().join("proxy");
            flags.push("--proxy=on".to_owned());
            let flags = Vec::from_iter(flags.iter().map(String::as_str));
            let front = proxy(&dir, &format!("m={}", setup.peer_url()), &flags).await;
            let read = |method, headers: &[(&str, &str)]| {
                let key = r#"{"key":"cw=="}"#;
                http_with(front.address, method, "/v3/kv/range", headers, key).unwrap()
            };
            for headers in [
                &[][..],
                &[("Accept", "")],
                &[("Accept", "é")],
                &[("Accept", "*/*"), ("Connection", "Accept, Grpc-Metadata-Grpcgateway-Accept")],
                &[("Grpc-Metadata-Grpcgateway-Accept", "é")],
            ] {
                let answer = read("POST", headers);
                assert!(answer.body.contains("user name is empty"), "{program:?}: {answer:?}");
            }
            let socket = [
                ("Connection", "Upgrade"),
                ("Upgrade", "websocket"),
                ("Sec-WebSocket-Version", "13"),
                ("Sec-WebSocket-Key", "AAAAAAAAAAAAAAAAAAAAAA=="),
            ];
            let answer = read("GET", &socket);
            assert!(matches!(answer.status, 405 | 501), "{program:?}: {answer:?}");

            let token = login(&front.api(), "root", &password("root")).await.unwrap();
            let answer = read("POST", &[("Authorization", &token)]);
            assert!(answer.body.contains("c2VjcmV0"), "{program:?}: {answer:?}");
        });
    }
}

#[test]
fn v2_clients_get_the_rights_of_its_certificate_only_by_a_flag() {
    let old = needs::Need::Etcd34.is_met().then(|| "etcd".into());
    for program in [Some(std::path::PathBuf::from(binary())), old].into_iter().flatten() {
        let deck = Deck::new();
        let mut setup = Setup { client_scheme: "https", ..Setup::of(&program, &CHEAP) };
        setup.args.extend(deck.client_args().into_iter().chain(["--enable-v2=true".to_owned()]));
        let _member = setup.start();
        run(async {
            let shown =
                deck.peer_args(&deck.write(&deck.signer.issue(&Leaf::named("root")), "root"));
            let start = async |dir: &str, more: &[&str]| {
                let flags = ["--proxy=on"].into_iter().chain(shown.iter().map(String::as_str));
                let flags = Vec::from_iter(flags.chain(more.iter().copied()));
                proxy(&deck.path().join(dir), &format!("m={}", setup.peer_url()), &flags).await
            };
            let front = start("front", &[]).await;
            let root = r#"{"user":"root","password":"secret"}"#;
            let added = send(front.address, "PUT", "/v2/auth/users/root", root);
            assert_eq!(added.status, 201, "{program:?}: {added:?}");
            assert_eq!(http(front.address, "PUT", "/v2/auth/enable", &[]).status, 200);
            let login = ("Authorization", "Basic cm9vdDpzZWNyZXQ=");
            for (headers, status) in
                [(&[][..], 401), (&[("Authorization", "")], 401), (&[login], 200)]
            {
                let answer =
                    http_with(front.address, "GET", "/v2/auth/users", headers, "").unwrap();
                assert_eq!(answer.status, status, "{program:?} {headers:?}");
            }
            let lender = start("lender", &["--proxy-allow-cert-common-name"]).await;
            assert_eq!(http(lender.address, "GET", "/v2/auth/users", &[]).status, 200);
        });
    }
}
