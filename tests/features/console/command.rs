//! Tests the `quorate console` process: its flags, startup and shutdown.

use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Browser;
use crate::kit::browser::{b64, command};
use crate::kit::ctl::Running;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::login::{CHEAP, password};
use crate::kit::ports::{free_address, free_listener};
use crate::kit::process::{TIMEOUT, binary};
use crate::kit::server::{Kind, Member};

#[test]
fn wrong_flags_are_refused_with_their_reason() {
    let nowhere = format!("--endpoints={}", free_address());
    let taken = free_listener();
    let listen = format!("--listen={}", taken.local_addr().unwrap());
    for (flag, reason) in [
        ("--listen=192.0.2.1:80", "only on loopback"),
        (&listen, "choose another port with --listen"),
        ("--cacert=no-such-file", "no-such-file"),
        ("--endpoint=a:1", "did you mean --endpoints?"),
        ("db:2379", "--endpoints names the servers"),
    ] {
        let (lines, errors, code) =
            Running::start(command(&[nowhere.clone(), flag.to_owned()])).end();
        assert!(lines.is_empty() && code != Some(0) && errors.contains(reason), "{flag}: {errors}");
    }
    let (help, _, code) = Running::start(command(&["--help".to_owned()])).end();
    let lists = |flag| help.iter().any(|line| line.trim_start().starts_with(flag));
    assert!(
        code == Some(0) && lists("--listen") && lists("--cacert") && !lists("--hex"),
        "{help:#?}"
    );
}

#[tokio::test]
async fn it_starts_while_the_cluster_is_down_and_ends_by_a_signal() {
    let (nowhere, port) = (free_address(), free_address().port());
    let mut command = command(&[format!("--listen={port}")]);
    command.env("ETCDCTL_ENDPOINTS", nowhere.to_string());
    let mut running = Running::start(command);
    let mut page = Browser::on_member(port);
    page.base =
        running.line().strip_prefix(&format!("http://127.0.0.1:{port}")).unwrap().to_owned();
    let (status, error) = page.call("session", json!({})).await;
    assert!(
        status == 503 && error["message"].as_str().unwrap().contains(&nowhere.to_string()),
        "{error}"
    );
    running.terminate();
    let (_, errors, code) = running.end();
    assert!(code == Some(0) && errors.contains("keeps trying"), "{errors}");
}

#[tokio::test]
async fn a_request_that_the_browser_aborts_cancels_its_call() {
    // A server that answers no read, and tells when one begins and when it is cancelled.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let flags =
        [format!("--endpoints={}", listener.local_addr().unwrap()), "--command-timeout=1h".into()];
    let (tell, mut told) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut server = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((request, mut respond))) = server.accept().await {
            if !request.uri().path().ends_with("/Range") {
                let refusal = http::Response::builder().header("grpc-status", "12").body(());
                respond.send_response(refusal.unwrap(), true).unwrap();
                continue;
            }
            let tell = tell.clone();
            tokio::spawn(async move {
                tell.send(None).unwrap();
                let reset = std::future::poll_fn(|cx| respond.poll_reset(cx)).await;
                tell.send(reset.ok()).unwrap();
            });
        }
    });
    let page = tokio::task::spawn_blocking(move || Browser::on_command(&flags)).await.unwrap();
    tokio::select! {
        reply = page.call("get", json!({ "key": b64("k") })) => panic!("{reply:?}"),
        begun = told.recv() => assert_eq!(begun, Some(None)),
    }
    assert_eq!(timeout(TIMEOUT, told.recv()).await.unwrap(), Some(Some(h2::Reason::CANCEL)));
}

#[tokio::test]
async fn a_write_that_fails_says_whether_it_may_have_been_applied() {
    // The method that times out, in a server that has no keys.
    for (late, uncertain) in [("/Range", false), ("/Txn", true)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let flags = [format!("--endpoints={}", listener.local_addr().unwrap())];
        let serve = move |stream| async move {
            let Ok(mut server) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, mut respond))) = server.accept().await {
                let head = http::Response::builder();
                if request.uri().path().ends_with(late) {
                    let head = head.header("grpc-status", "14");
                    let head = head.header("grpc-message", "etcdserver: request timed out");
                    respond.send_response(head.body(()).unwrap(), true).unwrap();
                    continue;
                }
                let mut body = respond.send_response(head.body(()).unwrap(), false).unwrap();
                body.send_data(vec![0; 5].into(), false).unwrap();
                let ok = ("grpc-status".parse().unwrap(), "0".parse().unwrap());
                body.send_trailers(http::HeaderMap::from_iter([ok])).unwrap();
                tokio::spawn(async move {
                    let mut request = request.into_body();
                    while request.data().await.is_some_and(|chunk| chunk.is_ok()) {}
                });
            }
        };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream));
            }
        });
        let page = tokio::task::spawn_blocking(move || Browser::on_command(&flags)).await.unwrap();
        let put = json!({ "key": b64("k"), "value": "", "modRevision": 0 });
        let (status, error) = page.call("put", put).await;
        assert_eq!((status, &error["uncertain"]), (503, &json!(uncertain)), "{error}");
    }
}

#[tokio::test]
async fn its_command_runs_in_its_own_environment() {
    let member = Member::with_flags(Kind::Memory, &CHEAP).await;
    super::users::prepare(&member).await;
    let user = format!("root:{}", password("root"));
    let variable = [("ETCDCTL_ENDPOINTS", member.client_url()), ("ETCDCTL_USER", user)];
    let mut console = command(&[]);
    console.envs(variable.clone());
    let session = Browser::on(console).ok("session", json!({})).await;
    let words = session["command"].as_array().unwrap().iter().map(|word| word.as_str().unwrap());
    let mut ctl = std::process::Command::new(binary());
    ctl.env_clear().envs(variable).args(words.skip(1)).args(ctl_timeouts()).args(["du", "/a/"]);
    let output = crate::kit::ctl::run(ctl, "");
    assert!(output.status.success(), "{output:?}");
}
