use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, duplex};
use tokio::time::Instant;
use tower::Service;

use super::*;
use crate::core::apply::Machine;
use crate::core::membership::{Membership, Version};
use crate::core::types::{ClusterId, MemberId};
use crate::core::v2::{Expiry, Path, Value};
use crate::metrics::Metrics;
use crate::transport::access::tests::door;
use crate::transport::budget::Budget;
use crate::transport::http::v2::router;
use crate::transport::member::tests::silent_over;

const PATIENCE: Patience =
    Patience { first: Duration::from_secs(60), next: Duration::from_secs(100) };

/// Everybody may use the API, or nobody knows yet.
struct Always(bool);

impl Admission for Always {
    fn check(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn is_open(&self) -> bool {
        self.0
    }
}

/// A member with a few keys whose actors never answer.
fn access() -> Arc<Access> {
    let members = Membership::new(ClusterId(1), MemberId(1), 1);
    let mut machine = Machine::new(members, 2, Version::parse("3.7.1").unwrap());
    for (path, value) in [("/1/a", "x<"), ("/1/d/b c", "y"), ("/1/long", &*"z".repeat(5000))] {
        let value = Some(Value::from(value.as_bytes()));
        machine.v2.set(&Path::new(path), value, Expiry::default(), Moment(0)).unwrap();
    }
    door(silent_over(&machine, PATIENCE.first).member)
}

fn account() -> Arc<Account> {
    Budget::new(1 << 30, 100, &Metrics::new()).open(None, 1 << 20)
}

fn get(target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: x\r\n\r\n")
}

/// The next response: its head, with fields in order of their names, and its body.
async fn response(client: &mut (impl AsyncRead + Unpin)) -> (Vec<String>, String) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let mut lines: Vec<String> = head.trim_end().lines().map(str::to_owned).collect();
    lines[1..].sort();
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    client.read_exact(&mut body).await.unwrap();
    (lines, String::from_utf8(body).unwrap())
}

/// The response by way of the HTTP library, in the same form.
async fn of_library(router: &mut Router, target: &str) -> (Vec<String>, String) {
    let request = http::Request::get(target).body(Body::empty()).unwrap();
    let (head, body) = router.call(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let field = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        format!("{name}: {}", value.to_str().unwrap())
    };
    let mut fields: Vec<String> = head.headers.iter().map(field).collect();
    fields.sort();
    fields.insert(0, format!("HTTP/1.1 {}", head.status));
    (fields, String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn replies_are_those_of_the_library() {
    let (access, admission) = (access(), Arc::new(Always(true)));
    let mut router = router(access.clone(), admission.clone());
    let direct = Direct::new(access, admission);
    let (mut client, mut server) = duplex(1 << 20);
    let targets = [
        "/v2/keys/a",
        "/v2/keys",
        "/v2/keys/?recursive=true",
        "/v2/keys/d/b%20c",
        "/v2/keys/nothing",
        "/v2/keys/a/b",
        "/v2/keys/a?prevIndex=x",
        "/v2/keys/a?%zz",
        "/v2/keys/long",
    ];
    // All requests come at once.
    let requests: String = targets.map(get).concat();
    client.write_all(requests.as_bytes()).await.unwrap();
    let account = account();
    let check = async {
        for target in targets {
            let (mut lines, body) = response(&mut client).await;
            // The rules of the port and the library add these.
            lines.retain(|line| !line.starts_with("date: ") && !line.starts_with("access-control"));
            assert_eq!((lines, body), of_library(&mut router, target).await, "{target}");
        }
        client.shutdown().await.unwrap();
    };
    let leaves = Cell::new(false);
    let (unread, ()) = tokio::join!(direct.serve(&mut server, &account, &leaves, PATIENCE), check);
    assert_eq!((unread.unwrap(), account.held()), (vec![], 0));
}

#[tokio::test]
async fn what_is_not_plain_is_left_to_the_library() {
    let access = access();
    let direct = |is_open| Direct::new(access.clone(), Arc::new(Always(is_open)));
    for (is_open, target) in [
        (false, "/v2/keys/a"),
        (true, "/v2/keys/a?wait=true"),
        (true, "/v2/keys/a/%2e%2e/b"),
        (true, "/v2/stats/self"),
        (true, "/health"),
    ] {
        let (mut client, mut server) = duplex(1 << 20);
        let request = get(target);
        client.write_all(request.as_bytes()).await.unwrap();
        let leaves = Cell::new(false);
        let unread = direct(is_open).serve(&mut server, &account(), &leaves, PATIENCE).await;
        assert_eq!(String::from_utf8(unread.unwrap()).unwrap(), request);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_when_it_is_silent_or_has_to() {
    let direct = Direct::new(access(), Arc::new(Always(true)));
    let (mut client, mut server) = duplex(1 << 20);
    let (account, leaves) = (account(), Cell::new(false));
    client.write_all(b"GET /v2/k").await.unwrap();
    let mut serving = Box::pin(direct.serve(&mut server, &account, &leaves, PATIENCE));
    let has_ended = poll_fn(|cx| Poll::Ready(serving.as_mut().poll(cx).is_ready())).await;
    assert!(!has_ended);
    assert_eq!(account.held(), 9, "what has come of a request is charged");
    leaves.set(true);
    assert_eq!(serving.await.unwrap(), b"GET /v2/k");
    leaves.set(false);
    assert_eq!(account.held(), 0);

    let begun = Instant::now();
    let silent = direct.serve(&mut server, &account, &leaves, PATIENCE).await;
    assert_eq!(silent.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(begun.elapsed().as_secs(), PATIENCE.first.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_connection_stays_while_it_is_used() {
    let direct = Direct::new(access(), Arc::new(Always(true)));
    let (mut client, mut server) = duplex(1 << 20);
    let (account, leaves) = (account(), Cell::new(false));
    let calls = async {
        sleep(PATIENCE.first / 2).await;
        for _ in 0..10 {
            client.write_all(get("/v2/keys/a").as_bytes()).await.unwrap();
            response(&mut client).await;
            sleep(PATIENCE.next * 9 / 10).await;
        }
        Instant::now()
    };
    let serving = direct.serve(&mut server, &account, &leaves, PATIENCE);
    let (served, last) = tokio::join!(serving, calls);
    assert_eq!(served.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!(last.elapsed() < PATIENCE.next, "it ended long ago");
}

#[tokio::test]
async fn a_client_that_reads_slowly_gets_all_replies_in_order() {
    let direct = Direct::new(access(), Arc::new(Always(true)));
    let (client, mut server) = duplex(1000);
    let (mut reader, mut writer) = tokio::io::split(client);
    let (account, leaves) = (account(), Cell::new(false));
    let ask = async {
        for _ in 0..100 {
            let requests = [get("/v2/keys/long"), get("/v2/keys/a")].concat();
            writer.write_all(requests.as_bytes()).await.unwrap();
        }
        writer.shutdown().await.unwrap();
    };
    let read = async {
        for _ in 0..100 {
            let (long, short) = (response(&mut reader).await, response(&mut reader).await);
            assert!(long.1.contains(&"z".repeat(5000)) && short.1.contains("\"key\":\"/a\""));
        }
    };
    let serving = direct.serve(&mut server, &account, &leaves, PATIENCE);
    let (unread, (), ()) = tokio::join!(serving, ask, read);
    assert_eq!((unread.unwrap(), account.held()), (vec![], 0));
}
