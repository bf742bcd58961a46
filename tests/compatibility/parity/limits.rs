//! Tests that the client programs recover from being temporarily blocked, and from losing their
//! read permission. etcd has neither feature.
//!
//! The programs reach their member through a relay, which authenticates them as the user `app`.

use std::convert::Infallible;
use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quorate_proto::authpb::permission::Type;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::application::Application;
use super::cells::{Cell, Knows, PATRONI_4_1};
use super::fault::Fault;
use super::journal::{Entries, now};
use super::observer::Observer;
use super::patroni::Mode;
use super::program::Program::{self, *};
use crate::features::limits::Ctl;
use crate::kit::login::{CHEAP, Session, login, password};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program as Members;
use crate::kit::rig::{self, TIMEOUT, run, wait_for};
use crate::kit::server::Api;

const PROGRAMS: [Program; 8] =
    [KubeApiserver, Patroni(PATRONI_4_1, Mode::Etcd3), Go, PythonEtcd3, Etcd3gw, Node, Jetcd, Rust];
/// Longer than Patroni's loop, so that every program meets it.
const OUTAGE: Duration = Duration::from_secs(12);
/// Longer than a watch waits for its right.
const BEYOND_GRACE: Duration = Duration::from_secs(34);

async fn forward(
    mut request: http::Request<Incoming>,
    port: u16,
    token: &str,
) -> http::Response<Incoming> {
    request.headers_mut().insert("authorization", token.parse().unwrap());
    let stream = TokioIo::new(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    let sent = if request.version() == http::Version::HTTP_2 {
        let (mut sender, driver) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(driver);
        sender.send_request(request).await
    } else {
        let (mut sender, driver) = http1::handshake(stream).await.unwrap();
        tokio::spawn(driver);
        sender.send_request(request).await
    };
    // It fails only if the program has given the request up.
    match sent {
        Ok(response) => response,
        Err(_) => std::future::pending().await,
    }
}

/// Runs the relay on a thread of its own. The test's thread parses the journals again and again
/// while it waits, and on a busy machine that leaves too little time to forward all calls.
fn start_relay(listener: std::net::TcpListener, port: u16, token: String) {
    listener.set_nonblocking(true).unwrap();
    let serve = async move { relay(TcpListener::from_std(listener).unwrap(), port, token).await };
    std::thread::spawn(move || run(serve));
}

async fn relay(listener: TcpListener, port: u16, token: String) {
    while let Ok((stream, _)) = listener.accept().await {
        let token = token.clone();
        let service = service_fn(move |request| {
            let token = token.clone();
            async move { Ok::<_, Infallible>(forward(request, port, &token).await) }
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            server.serve_connection(TokioIo::new(stream), service).await.ok();
        });
    }
}

/// Waits until the journal of each program `shows` something, which `what` names.
async fn all_show(
    applications: &[Application],
    what: &str,
    shows: impl Fn(&Application, &Entries) -> bool,
) {
    for application in applications {
        let path = application.journal.path().display().to_string();
        wait_for(what, || async {
            shows(application, &application.journal.read()).then_some(()).ok_or(path.clone())
        })
        .await;
    }
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn programs_carry_on_after_a_block_and_after_a_lost_right() {
    let logs = super::folder().join("limits");
    fs::remove_dir_all(&logs).ok();
    fs::create_dir_all(&logs).unwrap();
    let cell =
        |program| Cell { fault: Fault::LinksReset, program, knows: Knows::One, demand: None };
    let cells = PROGRAMS.map(cell).into_iter().filter(Cell::prepare);
    let cells = Vec::from_iter(cells);
    rig::run(async {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let relayed = listener.local_addr().unwrap();
        let advertised = format!("--advertise-client-urls=http://{relayed}");
        let options = Options::default().with(&CHEAP).with(&[&advertised]);
        let mut cluster = Cluster::start(Members::Quorate, 1, options).await;
        let channel = tonic::transport::Endpoint::from_shared(cluster.client_url(0)).unwrap();
        let (api, mut observer) = (Api::new(channel.connect_lazy()), Observer::new(&cluster));
        observer.require_login().await;
        let root = Session::of(api.clone(), "root").await;
        root.add_user("app", &password("app")).await.unwrap();
        for (role, kind) in [("reader", Type::Read), ("writer", Type::Write)] {
            root.add_role(role).await.unwrap();
            root.grant(role, (kind, "\0", "\0")).await.unwrap();
            root.grant_role("app", role).await.unwrap();
        }
        let port = std::mem::replace(&mut cluster.members[0].client_port, relayed.port());
        start_relay(listener, port, login(&api, "app", &password("app")).await.unwrap());
        let ctl = Ctl([Ctl::at(port).0, vec!["--user=root:root-secret".to_owned()]].concat());

        let markers = observer.write_markers(0);
        let mut applications = Vec::new();
        for cell in cells {
            let application = Application::start(cell, &cluster, 0, &logs).await;
            application.wait_working(&observer).await;
            applications.push(application);
        }
        // Patroni stops being the primary while it cannot renew its lock, as it must, and becomes
        // it again. The others have to keep their watches, locks and sessions.
        let carry_on = async |after: &str| {
            let since = now();
            all_show(&applications, after, |_, entries| entries.has_succeeded_since(since)).await;
            let libraries = applications.iter().filter(|it| it.patroni().is_none());
            let verdicts =
                join_all(libraries.clone().map(|it| it.verdicts(&observer, &markers, TIMEOUT)));
            for (application, verdicts) in libraries.zip(verdicts.await) {
                let name = application.cell.name();
                assert!(verdicts.values().all(Result::is_ok), "{name} after {after}: {verdicts:?}");
                println!("{name} has kept {:?} after {after}", Vec::from_iter(verdicts.keys()));
            }
        };

        let began = now();
        ctl.ok("limit add --name stop --client app --block --force --for 1h").await;
        sleep(OUTAGE).await;
        all_show(&applications, "a refusal", |application, entries| {
            let errors = entries.calls.values().filter(|call| call.began > began);
            application.patroni().is_some() || errors.into_iter().any(|call| call.error.is_some())
        })
        .await;
        ctl.ok("limit remove stop").await;
        carry_on("a block").await;

        root.revoke_role("app", "reader").await.unwrap();
        sleep(OUTAGE).await;
        root.grant_role("app", "reader").await.unwrap();
        carry_on("a right that came back in time").await;

        root.revoke_role("app", "reader").await.unwrap();
        let last = *markers.until_now().await.last().unwrap();
        sleep(BEYOND_GRACE).await;
        let is_library = |it: &Application| !matches!(it.cell.program, KubeApiserver | Patroni(..));
        let is_told = |application: &Application, entries: &Entries| {
            let text = fs::read_to_string(application.journal.path()).unwrap();
            let has_error =
                text.lines().any(|it| it.contains(" note ") && it.contains("permission denied"));
            assert!(
                entries.markers.iter().all(|marker| *marker < last),
                "an event without the right"
            );
            // The thread of etcd3gw ends silently, however a watch ends.
            entries.lost.contains_key("watch") || has_error || application.cell.program == Etcd3gw
        };
        all_show(&applications, "the end of its watch", |it, entries| {
            !is_library(it) || is_told(it, entries)
        })
        .await;
        root.grant_role("app", "reader").await.unwrap();
        let since = now();
        let api_server = applications.iter().find(|it| it.cell.program == KubeApiserver);
        let events = api_server.map(|it| it.journal.read().markers.len());
        all_show(&applications, "calls that succeed", |it, entries| {
            // The API server lists again, and its own watches either go on or end.
            let is_stale = it.cell.program == KubeApiserver
                && Some(entries.markers.len()) == events
                && !entries.lost.contains_key("watch");
            entries.has_succeeded_since(since) && !is_stale
        })
        .await;
        fs::write(logs.join("member.log"), cluster.members[0].log_text()).unwrap();
    });
}
