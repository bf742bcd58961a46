//! Tests that no open call gets a later value once its rights have ended: each method of `rows.rs`,
//! by each route of `routes.rs`, and for each way in which rights can end.

mod routes;
mod rows;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use pki::{Issued, Leaf};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::methods::Method;

use self::routes::{Door, Open, Route};
use self::rows::Row;
use crate::features::proxy::{Front, forward};
use crate::kit::deck::{Deck, client_config, flag, shows};
use crate::kit::login::{Session, login, password};
use crate::kit::rig::secure::Connector;
use crate::kit::rig::wait_for;
use crate::kit::server::{Dial, Kind, Member, span};

/// What the calls show. Their user is `app`, which has the role root.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Shown {
    Nothing,
    SimpleToken,
    SignedToken,
    /// A certificate that names the user. Only gRPC to a member takes the name.
    Name,
    /// A simple token, on a connection that needs a certificate.
    TokenOverMtls,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    AuthEnable,
    NewPassword,
    /// The password is changed while authentication is off.
    NewPasswordMeanwhile,
    DeletedUser,
    /// The user is deleted, and added again with the same password and role.
    ReplacedUser,
    RevokedRole,
    RevokedCertificate,
    OthersPassword,
}

const ENDS: bool = true;
const GOES_ON: bool = false;

/// The ways that do not end rights show that the calls would get the later values.
const WAYS: [(Shown, Change, bool); 12] = [
    (Shown::Nothing, Change::AuthEnable, ENDS),
    (Shown::SimpleToken, Change::NewPassword, ENDS),
    (Shown::SignedToken, Change::NewPassword, ENDS),
    (Shown::SimpleToken, Change::NewPasswordMeanwhile, ENDS),
    (Shown::SignedToken, Change::DeletedUser, ENDS),
    (Shown::SimpleToken, Change::ReplacedUser, ENDS),
    (Shown::Name, Change::DeletedUser, ENDS),
    (Shown::SimpleToken, Change::RevokedRole, ENDS),
    (Shown::TokenOverMtls, Change::RevokedCertificate, ENDS),
    (Shown::SimpleToken, Change::OthersPassword, GOES_ON),
    (Shown::Name, Change::AuthEnable, GOES_ON),
    (Shown::Name, Change::NewPassword, GOES_ON),
];

/// A call has to end with one of these. The last two are the console's.
const REASONS: [&str; 6] = [
    "invalid auth token",
    "user name is empty",
    "user name not found",
    "permission denied",
    r#""code":"login""#,
    r#""code":"denied""#,
];

/// A member, its proxies, and the certificate that the calls show.
struct Site {
    member: Member,
    proxies: Vec<(Route, Front)>,
    deck: Deck,
    certificate: Issued,
    shown: Shown,
}

impl Site {
    async fn start(shown: Shown) -> Site {
        let deck = Deck::new();
        let certificate = deck.signer.issue(&Leaf::client("app"));
        pki::replace(&list(&deck), &deck.signer.revoke(&[]));
        let key = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokens/hmac");
        let mut flags = vec!["--auth-token-ttl=3600".to_owned()];
        let mut tls = deck.client_args();
        let connector = deck.connector();
        let dial: Dial = Arc::new(move |to| to.connect_with_connector_lazy(connector.clone()));
        let mut proxy = vec!["grpc-proxy".to_owned(), "start".to_owned()];
        match shown {
            Shown::Nothing | Shown::SimpleToken => {}
            Shown::SignedToken => {
                flags.push(format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={key}"));
            }
            Shown::Name => flags.extend(tls),
            Shown::TokenOverMtls => {
                tls.retain(|flag| flag != "--client-cert-auth");
                tls.push(flag("client-crl-file", &list(&deck)));
                proxy.extend(shows(&deck.ca, &deck.write(&deck.user, "proxy")));
                proxy.extend(tls.iter().cloned().chain(["--allow-cert-common-name".to_owned()]));
                flags.extend(tls);
            }
        }
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        let member = match has_tls(shown) {
            true => Member::with_tls(Kind::Memory, &flags, dial).await,
            false => Member::with_flags(Kind::Memory, &flags).await,
        };
        let mut proxies = Vec::new();
        if shown != Shown::Name {
            proxy.push(format!("--endpoints={}", member.client_url()));
            let words = Vec::from_iter(proxy.iter().map(String::as_str));
            proxies.push((Route::GrpcProxy, Front::start(&words).await));
        }
        if !has_tls(shown) {
            proxies.push((Route::Proxy, forward::before(&member, &["--proxy=on"]).await));
        }
        Site { member, proxies, deck, certificate, shown }
    }

    fn doors(&self, token: Option<String>) -> Vec<Door> {
        let direct: &[Route] = match self.shown {
            Shown::Name => &[Route::Grpc],
            _ => &[Route::Grpc, Route::Json, Route::WebSocket, Route::Console],
        };
        let direct = direct.iter().map(|route| (*route, self.member.client_port));
        let proxied = self.proxies.iter().map(|(route, front)| (*route, front.address.port()));
        let tls = has_tls(self.shown)
            .then(|| client_config(&self.deck.root.pem, Some(&self.certificate)));
        let door = |(route, port)| Door { route, port, tls: tls.clone(), token: token.clone() };
        direct.chain(proxied).map(door).collect()
    }

    async fn root(&self) -> Session {
        Session::of(self.member.api(), "root").await
    }

    /// Revokes the certificate, and waits until all ports refuse it.
    async fn revoke(&self) {
        pki::replace(&list(&self.deck), &self.deck.signer.revoke(&[&self.certificate]));
        for Door { port, tls, .. } in self.doors(None) {
            let connector = Connector::new(move || tls.clone().unwrap());
            wait_for("a refused certificate", || async {
                let mut stream = connector.connect(port).await.unwrap();
                tokio::io::AsyncWriteExt::write_all(&mut stream, PREFACE).await.ok();
                match tokio::io::AsyncReadExt::read_u8(&mut stream).await {
                    Ok(_) => Err(format!("port {port} answers")),
                    Err(_) => Ok(()),
                }
            })
            .await;
        }
    }

    /// The user's rightful owner goes on, also through the proxies that the old calls use.
    async fn log_in_anew(&self, secret: &str) {
        let proxied = self.proxies.iter().map(|(_, front)| front.api());
        for api in proxied.chain([self.member.api()]) {
            let token = login(&api, "app", secret).await.unwrap();
            let owner = Session::with_token(api, &token);
            owner.get("k").await.unwrap();
            let mut watching = owner.api.watching_with(owner.ask(()).metadata().clone());
            let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
            assert!(!watching.created(create).await.canceled);
        }
    }

    async fn make(&self, change: Change, root: &Session) {
        match change {
            Change::AuthEnable => root.enable().await.unwrap(),
            Change::NewPassword => {
                root.change_password("app", "new").await.unwrap();
                self.log_in_anew("new").await;
            }
            Change::NewPasswordMeanwhile => {
                root.disable().await.unwrap();
                root.change_password("app", "new").await.unwrap();
                root.enable().await.unwrap();
            }
            Change::DeletedUser => root.delete_user("app").await.unwrap(),
            Change::ReplacedUser => {
                root.delete_user("app").await.unwrap();
                add_root(root, "app").await;
                self.log_in_anew(&password("app")).await;
            }
            Change::RevokedRole => root.revoke_role("app", "root").await.unwrap(),
            Change::RevokedCertificate => self.revoke().await,
            Change::OthersPassword => {
                root.change_password("root", &password("root")).await.unwrap();
            }
        }
    }
}

/// The start of HTTP/2, which a server answers with its settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn has_tls(shown: Shown) -> bool {
    matches!(shown, Shown::Name | Shown::TokenOverMtls)
}

fn list(deck: &Deck) -> PathBuf {
    deck.path().join("list.crl")
}

async fn add_root(root: &Session, name: &str) {
    root.add_user(name, &password(name)).await.unwrap();
    root.grant_role(name, "root").await.unwrap();
}

/// Opens the row's call, and waits until the member serves it.
async fn begin(door: &Door, row: &Row, root: &Session) -> Option<Open> {
    let Some(queue) = &row.queue else {
        let mut open = door.open(&row.call)?;
        let first = open.next().await;
        assert!(first.is_ok(), "{:?} by {:?}: {first:?}", row.call.method, door.route);
        return Some(open);
    };
    rows::hold(root, queue).await;
    let open = door.open(&row.call)?;
    wait_for(&format!("a waiter in {queue}"), || async {
        let request = root.ask(span(&format!("{queue}/"), &format!("{queue}0")));
        let count = root.api.kv.clone().range(request).await.unwrap().into_inner().count;
        (count == 2).then_some(()).ok_or(format!("{count} keys"))
    })
    .await;
    Some(open)
}

/// Reads a call up to a later value, or else returns the error with which it has ended.
async fn finish(mut open: Open, row: &Row) -> Result<(), String> {
    if row.call.method == Method::LeaseKeepAlive {
        open.repeat();
    }
    while !(row.is_later)(&open.next().await?) {}
    Ok(())
}

/// Returns the calls that have not behaved.
async fn faults_of((shown, change, ends): (Shown, Change, bool)) -> Vec<String> {
    let site = Site::start(shown).await;
    let mut root = Session::nobody(site.member.api());
    rows::write_earlier(&root).await;
    add_root(&root, "root").await;
    add_root(&root, "app").await;
    let mut token = None;
    if change != Change::AuthEnable {
        root.enable().await.unwrap();
        root = site.root().await;
        if shown != Shown::Name {
            token = Some(login(&root.api, "app", &password("app")).await.unwrap());
        }
    }
    let mut calls = Vec::new();
    let doors = site.doors(token);
    for door in &doors {
        for row in rows::rows(&format!("{:?}", door.route)) {
            calls.extend(begin(door, &row, &root).await.map(|open| (door.route, row, open)));
        }
    }
    let (began, trial) = (Instant::now(), doors[0].open(&rows::trial().call));
    root.put("observed", "").await.unwrap();
    site.make(change, &root).await;
    // After a stall, the trial may have been over in time.
    let trial = trial.filter(|_| began.elapsed() < rows::TRIAL);
    calls.extend(trial.map(|open| (doors[0].route, rows::trial(), open)));
    rows::write_later(&site.root().await).await;
    let judge = async |(route, row, open): (Route, Row, Open)| {
        let method = row.call.method;
        let is_explained = |end: &str| {
            REASONS.iter().any(|reason| end.contains(reason))
                // As in etcd, a denied observer is not told why.
                || method == Method::Observe && end.is_empty()
                // The connection is closed.
                || change == Change::RevokedCertificate && !end.contains("neither")
        };
        let fault = match finish(open, &row).await {
            Ok(()) => ends.then_some("it has got a later value".to_owned()),
            Err(end) => (!ends || !is_explained(&end)).then(|| format!("its end is {end:?}")),
        };
        Some(format!("{shown:?}, {change:?}, {method:?} by {route:?}: {}", fault?))
    };
    join_all(calls.into_iter().map(judge)).await.into_iter().flatten().collect()
}

/// The ways run side by side, because some watches wait for 30 s before they end.
#[tokio::test]
async fn no_open_call_gets_a_later_value_once_its_rights_have_ended() {
    needs::require!(Slow);
    let faults = join_all(WAYS.map(faults_of)).await.concat();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
