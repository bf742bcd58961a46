use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::task::coop::unconstrained;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, timeout};
use tower::Service;

use super::*;
use crate::core::apply::Machine;
use crate::core::membership::{Membership, Version};
use crate::core::types::{ClusterId, MemberId};
use crate::core::v2::{Expiry, Moment, Path, Value};
use crate::metrics::Metrics;
use crate::transport::access::tests::door;
use crate::transport::budget::Budget;
use crate::transport::http::v2::router;
use crate::transport::member::tests::silent_over;
use crate::transport::socket::{Remote, Security, Socket};

const PATIENCE: Patience =
    Patience { first: Duration::from_secs(60), next: Duration::from_secs(100) };
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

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
    let huge = Some(Value::from(&vec![b'z'; 1 << 20][..]));
    machine.v2.set(&Path::new("/1/_hidden/huge"), huge, Expiry::default(), Moment(0)).unwrap();
    let silent = silent_over(&machine, REQUEST_TIMEOUT);
    let member = silent.member.clone();
    // Its mailboxes stay open until the test ends.
    spawn_local(async move {
        std::future::pending::<()>().await;
        drop(silent);
    });
    door(member)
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
    let length = lines.iter().find_map(|line| line.strip_prefix("Content-Length: "));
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
        let words = name.as_str().split('-').map(|word| word[..1].to_uppercase() + &word[1..]);
        format!("{}: {}", words.collect::<Vec<_>>().join("-"), value.to_str().unwrap())
    };
    let mut fields: Vec<String> = head.headers.iter().map(field).collect();
    fields.sort();
    fields.insert(0, format!("HTTP/1.1 {}", head.status));
    (fields, String::from_utf8(body.to_vec()).unwrap())
}

/// A connection in clear: the client's end and the server's.
async fn connect() -> (UnixStream, Stream) {
    let (client, server) = UnixStream::pair().unwrap();
    let opened = Security::Clear.open(Socket::Unix(server), Remote(None), Duration::ZERO).await;
    (client, opened.expect("there is no handshake").stream)
}

/// A connection that a task of its own has brought to the desk.
struct Served {
    client: UnixStream,
    account: Arc<Account>,
    task: JoinHandle<io::Result<Rest<Stream>>>,
}

async fn serve(direct: &Arc<Direct>) -> Served {
    serve_on(direct, account()).await
}

async fn serve_on(direct: &Arc<Direct>, account: Arc<Account>) -> Served {
    let (client, server) = connect().await;
    let (direct, own) = (direct.clone(), account.clone());
    let serving = async move { direct.serve(server, &own, &Cell::new(false), PATIENCE).await };
    Served { client, account, task: spawn_local(serving) }
}

impl Served {
    async fn send(&mut self, text: &str) {
        self.client.write_all(text.as_bytes()).await.unwrap();
    }

    /// Ends the client's side. Answers what the HTTP library would get to read.
    async fn end(mut self) -> String {
        self.client.shutdown().await.unwrap();
        let mut rest = String::new();
        self.task.await.unwrap().unwrap().read_to_string(&mut rest).await.unwrap();
        assert_eq!(self.account.held(), 0);
        rest
    }
}

fn direct() -> Arc<Direct> {
    Arc::new(Direct::new(access(), Arc::new(Always(true))))
}

/// Runs a test whose time passes only while all of its tasks wait.
fn run(test: impl Future<Output = ()>) {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

/// Lets all tasks do what they can.
async fn pause() {
    sleep(Duration::from_millis(10)).await;
}

#[test]
fn replies_are_those_of_the_library() {
    run(async {
        let (access, admission) = (access(), Arc::new(Always(true)));
        let mut router = router(access.clone(), admission.clone());
        let direct = Arc::new(Direct::new(access, admission));
        let targets = [
            "/v2/keys/a",
            "/v2/keys",
            "/v2/keys/?recursive=true",
            "/v2/keys/d/b%20c",
            "/v2/keys/a?quorum=false&recursive=false&sorted=false",
            "/v2/keys/nothing",
            "/v2/keys/a/b",
            "/v2/keys/a?prevIndex=x",
            "/v2/keys/a?%zz",
            "/v2/keys/long",
        ];
        // All requests come at once, on more connections than a group has, and each connection begins with another.
        let of = |connection| targets.iter().cycle().skip(connection).take(targets.len());
        let mut all = Vec::new();
        for _ in 0..70 {
            all.push(serve(&direct).await);
        }
        for (number, served) in all.iter_mut().enumerate() {
            served.send(&of(number).map(|target| get(target)).collect::<String>()).await;
        }
        for (number, mut served) in all.into_iter().enumerate() {
            for target in of(number) {
                let (mut lines, body) = response(&mut served.client).await;
                // The rules of the port and the library add these.
                lines.retain(|line| {
                    !line.starts_with("Date: ") && !line.starts_with("Access-Control")
                });
                assert_eq!((lines, body), of_library(&mut router, target).await, "{target}");
            }
            assert_eq!(served.end().await, "");
        }
    });
}

#[test]
fn what_is_not_plain_is_left_to_the_library() {
    run(async {
        for (is_open, target) in [
            (false, "/v2/keys/a"),
            (true, "/v2/keys/a?wait=true"),
            (true, "/v2/keys/a/%2e%2e/b"),
            (true, "/v2/stats/self"),
            (true, "/health"),
        ] {
            let direct = Arc::new(Direct::new(access(), Arc::new(Always(is_open))));
            let mut served = serve(&direct).await;
            let (plain, rest) = (get("/v2/keys/a"), get(target) + &get("/v2/keys/a"));
            served.send(&format!("{plain}{rest}")).await;
            if is_open {
                assert_eq!(response(&mut served.client).await.0[0], "HTTP/1.1 200 OK");
                assert_eq!(served.end().await, rest);
            } else {
                assert_eq!(served.end().await, plain + &rest);
            }
        }
    });
}

#[test]
fn a_request_may_come_in_any_parts() {
    run(async {
        let (mut served, requests) = (serve(&direct()).await, get("/v2/keys/a").repeat(2));
        for cut in 1..requests.len() {
            served.send(&requests[..cut]).await;
            pause().await;
            assert_eq!(served.account.held(), cut % (requests.len() / 2), "a part is charged");
            served.send(&requests[cut..]).await;
            for _ in 0..2 {
                assert_eq!(response(&mut served.client).await.0[0], "HTTP/1.1 200 OK");
            }
        }
        assert_eq!(served.end().await, "");
    });
}

#[test]
fn a_connection_comes_back_when_it_has_to_leave() {
    run(async {
        let (direct, (mut client, server)) = (direct(), connect().await);
        let (account, leaves) = (account(), Cell::new(false));
        let mut serving = pin!(direct.serve(server, &account, &leaves, PATIENCE));
        client.write_all(b"GET /v2/k").await.unwrap();
        assert!(timeout(REQUEST_TIMEOUT / 2, serving.as_mut()).await.is_err());
        leaves.set(true);
        let mut rest = [0; 9];
        serving.await.unwrap().read_exact(&mut rest).await.unwrap();
        assert_eq!((&rest, account.held()), (b"GET /v2/k", 0));
    });
}

#[test]
fn the_last_reply_of_a_connection_says_so() {
    // No actor answers the write. The gets wait for a client that does not read yet.
    let write = "DELETE /v2/keys/a HTTP/1.1\r\nHost: x\r\n\r\n".to_owned();
    for (request, replies) in [(write, 1), (get("/v2/keys/_hidden/huge"), 2)] {
        run(async {
            let (direct, (mut client, server)) = (direct(), connect().await);
            let (account, leaves) = (account(), Cell::new(false));
            let mut serving = pin!(direct.serve(server, &account, &leaves, PATIENCE));
            let requests = request.repeat(replies) + &get("/v2/keys/a").repeat(3);
            client.write_all(requests.as_bytes()).await.unwrap();
            assert!(timeout(REQUEST_TIMEOUT / 2, serving.as_mut()).await.is_err());
            leaves.set(true);
            let ends = async {
                let rest = serving.await.unwrap().read(&mut [0]).await.unwrap();
                assert_eq!((rest, account.held()), (0, 0), "the library gets no request");
            };
            let reads = async {
                pause().await;
                for number in 1..=replies {
                    let (head, _) = response(&mut client).await;
                    assert_eq!(head.contains(&"Connection: close".into()), number == replies);
                }
                assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
            };
            tokio::join!(ends, reads);
        });
    }
}

#[test]
fn a_connection_is_closed_with_its_task() {
    run(async {
        let direct = direct();
        let (mut stays, mut ends) = (serve(&direct).await, serve(&direct).await);
        ends.send("DELETE /v2/keys/a HTTP/1.1\r\nHost: x\r\n\r\nGET /v2/k").await;
        pause().await;
        assert_eq!(ends.account.held(), 9);
        ends.task.abort();
        assert_eq!(ends.client.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(Arc::strong_count(&ends.account), 1, "neither a call nor a charge is left");
        // The next connection gets the same seat.
        let mut next = serve(&direct).await;
        for served in [&mut next, &mut stays] {
            served.send(&get("/v2/keys/a")).await;
            assert_eq!(response(&mut served.client).await.0[0], "HTTP/1.1 200 OK");
        }
        assert_eq!((next.end().await, stays.end().await), (String::new(), String::new()));
        pause().await;
        assert_eq!(Arc::strong_count(&direct), 1, "a desk without connections ends");
        let mut later = serve(&direct).await;
        later.send(&get("/v2/keys/a")).await;
        assert_eq!(response(&mut later.client).await.0[0], "HTTP/1.1 200 OK");
    });
}

#[test]
fn a_connection_ends_when_it_is_silent() {
    run(async {
        let (direct, begun) = (direct(), Instant::now());
        let (silent, mut used) = (serve(&direct).await, serve(&direct).await);
        let ends = async {
            assert_eq!(silent.task.await.unwrap().err().unwrap().kind(), io::ErrorKind::TimedOut);
            assert_eq!(begun.elapsed().as_secs(), PATIENCE.first.as_secs());
        };
        let calls = async {
            sleep(PATIENCE.first / 2).await;
            for _ in 0..10 {
                used.send(&get("/v2/keys/a")).await;
                response(&mut used.client).await;
                sleep(PATIENCE.next * 9 / 10).await;
            }
        };
        tokio::join!(ends, calls);
        let last = Instant::now();
        assert_eq!(used.task.await.unwrap().err().unwrap().kind(), io::ErrorKind::TimedOut);
        assert!(last.elapsed() < PATIENCE.next, "it has ended late");
    });
}

#[test]
fn a_client_that_does_not_read_holds_little_and_delays_nobody() {
    run(async {
        let direct = direct();
        let (mut slow, mut other) = (serve(&direct).await, serve(&direct).await);
        slow.send(&[get("/v2/keys/long"), get("/v2/keys/a")].concat().repeat(500)).await;
        pause().await;
        assert!((1..100_000).contains(&slow.account.held()), "{}", slow.account.held());
        other.send(&get("/v2/keys/a")).await;
        assert_eq!(response(&mut other.client).await.0[0], "HTTP/1.1 200 OK");
        // To wait for the client is no silence.
        sleep(PATIENCE.next * 5).await;
        let mut replies = BufReader::new(&mut slow.client);
        for _ in 0..500 {
            let (long, short) = (response(&mut replies).await, response(&mut replies).await);
            assert!(long.1.contains(&"z".repeat(5000)) && short.1.contains("\"key\":\"/a\""));
        }
        assert_eq!(slow.end().await, "");
    });
}

#[test]
fn long_replies_of_a_group_take_no_more_than_the_room() {
    for target in ["/v2/keys/_hidden/huge", "/v2/keys/_hidden"] {
        run(async {
            let (direct, budget) = (direct(), Budget::new(4 << 20, 100, &Metrics::new()));
            let mut all = Vec::new();
            for _ in 0..20 {
                all.push(serve_on(&direct, budget.open(None, 1 << 20)).await);
            }
            pause().await;
            for served in &mut all {
                served.send(&get(target)).await;
            }
            pause().await;
            let left = all.iter().filter(|served| served.task.is_finished()).count();
            assert_eq!(left, 16, "the library lets the others wait for room: {target}");
        });
    }
}

#[test]
fn busy_connections_let_the_thread_see_its_other_sockets() {
    run(async {
        let (direct, (mut near, mut far)) = (direct(), UnixStream::pair().unwrap());
        let mut all = Vec::new();
        for _ in 0..150 {
            all.push(serve(&direct).await);
        }
        pause().await;
        // Each of these takes a turn, and the sockets have room for all replies.
        let requests = get("/v2/keys/nothing").repeat(50);
        for served in &mut all {
            unconstrained(served.send(&requests)).await;
        }
        // The desk has begun when the first reply is there.
        all[0].client.readable().await.unwrap();
        far.write_all(b"x").await.unwrap();
        near.read_u8().await.unwrap();
        assert!(
            all.iter().all(|served| served.account.held() > 0),
            "the desk has gone on to the end"
        );
    });
}
