//! Tests `quorate-client` against a member with TLS and authentication.

use std::time::Duration;

use quorate_client::{Client, Credentials, Dialer, Options, Security, methods};
use quorate_proto::etcdserverpb as pb;

use crate::kit::deck::Deck;
use crate::kit::login::{CHEAP, password};
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::rig::secure::Secure;
use crate::kit::rig::{self, TIMEOUT, run};
use crate::kit::server::{get, put_of};

/// Seconds after which the member forgets a token that is not used.
const TOKEN_TTL_S: u64 = 1;

/// Makes the users, of whom only root may do anything, and turns authentication on.
async fn enable(anyone: &Client) {
    for name in ["root", "alice"] {
        let (name, password) = (name.to_owned(), password(name));
        let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
        anyone.call(methods::USER_ADD, &user).await.unwrap();
    }
    let role = pb::AuthRoleAddRequest { name: "root".into() };
    anyone.call(methods::ROLE_ADD, &role).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    anyone.call(methods::USER_GRANT_ROLE, &grant).await.unwrap();
    anyone.call(methods::AUTH_ENABLE, &pb::AuthEnableRequest {}).await.unwrap();
}

#[test]
fn a_member_with_tls_and_users_serves_the_client() {
    needs::require!(Slow);
    let deck = Deck::new();
    let shown = deck.write(&deck.user, "user");
    let (cacert, cert, key) = (deck.ca.clone(), shown.cert, shown.key);
    let security = Security { cacert, cert, key, ..Security::default() };
    run(async {
        let mut args = deck.client_args();
        args.extend(CHEAP.map(str::to_string));
        args.push(format!("--auth-token-ttl={TOKEN_TTL_S}"));
        let secure = Some(Secure { client: Some(deck.connector()), peers: false });
        let options = rig::cluster::Options { args, secure, ..rig::cluster::Options::default() };
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let port = cluster.members[0].client_port;
        let open = |user: Option<&str>| {
            let credentials = user.map(|user| Credentials::new(user, password(user)));
            let call_timeout = Some(TIMEOUT);
            let security = security.clone();
            let options = Options {
                security,
                credentials,
                call_timeout,
                dial_timeout: TIMEOUT,
                ..Options::default()
            };
            let endpoint = format!("https://127.0.0.1:{port}").parse().unwrap();
            Client::new(Dialer::new(options).unwrap(), vec![endpoint])
        };
        enable(&open(None)).await;
        let (root, alice) = (open(Some("root")), open(Some("alice")));
        root.call(methods::PUT, &put_of("k")).await.unwrap();
        let refused = alice.call(methods::PUT, &put_of("k")).await.unwrap_err();
        assert_eq!(
            refused.to_string(),
            format!("https://127.0.0.1:{port}: PermissionDenied: etcdserver: permission denied")
        );

        let mut watch = root.stream(methods::WATCH).await.unwrap();
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        watch.send_message(&pb::WatchRequest { request_union: Some(create) }).unwrap();
        assert!(watch.message().await.unwrap().unwrap().created);

        tokio::time::sleep(Duration::from_secs(3 * TOKEN_TTL_S)).await;
        root.call(methods::PUT, &put_of("k")).await.expect("a new token");
        assert_eq!(watch.message().await.unwrap().unwrap().events.len(), 1);
        let found = root.call(methods::RANGE, &get("k")).await.unwrap();
        assert_eq!(found.count, 1);
    });
}
