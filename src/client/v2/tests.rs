//! Tests of the client against mock servers. Each test scripts the responses.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use launcher::TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::Credentials;

/// A server that sends its scripted responses in order, one per connection, and records the
/// requests. After the last response it hangs.
struct Server {
    port: u16,
    asked: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(answers: &[&str]) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = asked.clone();
        let answers: Vec<String> = answers.iter().map(|answer| (*answer).to_owned()).collect();
        tokio::spawn(async move {
            let mut silent = Vec::new();
            let mut answers = answers.into_iter();
            while let Ok((mut stream, _)) = listener.accept().await {
                let asked = request(&mut stream).await;
                kept.lock().unwrap().push(asked);
                match answers.next() {
                    Some(answer) => stream.write_all(answer.as_bytes()).await.unwrap(),
                    None => silent.push(stream),
                }
            }
        });
        Server { port, asked }
    }

    fn endpoint(&self) -> crate::Endpoint {
        format!("127.0.0.1:{}", self.port).parse().unwrap()
    }

    fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().clone()
    }
}

/// Reads a request with its body.
async fn request(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    loop {
        let text = String::from_utf8(bytes.clone()).unwrap();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            if body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
                return text;
            }
        }
        assert!(stream.read_buf(&mut bytes).await.unwrap() > 0, "half a request: {text}");
    }
}

fn answer(status: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n{headers}\r\n{body}")
}

/// Returns the default options, with time limits that a busy machine does not reach.
fn unhurried() -> Options {
    Options { dial_timeout: TIMEOUT, call_timeout: Some(TIMEOUT), ..Options::default() }
}

fn client(options: &Options, servers: &[&Server]) -> Client {
    Client::new(options, servers.iter().map(|server| server.endpoint()).collect()).unwrap()
}

#[tokio::test]
async fn a_key_is_written_and_read_with_the_index_of_the_tree() {
    let created = answer(
        "201 Created",
        "X-Etcd-Index: 7\r\nX-Etcd-Cluster-Id: ab\r\n",
        r#"{"action":"create","node":{"key":"/a","value":"x y","modifiedIndex":7,"createdIndex":7}}"#,
    );
    let missing = answer(
        "404 Not Found",
        "",
        r#"{"errorCode":100,"message":"Key not found","cause":"/b","index":7}"#,
    );
    let server = Server::start(&[&created, &missing, &answer("200 OK", "", "<html>")]).await;
    let credentials = Some(Credentials::new("me", "secret"));
    let keys = Keys::new(client(&Options { credentials, ..unhurried() }, &[&server]));
    let response = keys.create("a", "x y").await.unwrap();
    let node = response.node.unwrap();
    assert_eq!((&*node.key, &*node.value, node.created_index), ("/a", "x y", 7));
    assert_eq!((response.index, &*response.cluster_id), (7, "ab"));
    let refused = keys.get("/b").await.unwrap_err();
    assert_eq!(refused.code(), Some(KeyError::KEY_NOT_FOUND));
    assert_eq!(refused.to_string(), "100: Key not found (/b) [7]");
    assert!(matches!(keys.get("/c").await, Err(Error::NotJson)));

    let asked = server.asked();
    assert!(asked[0].starts_with("PUT /v2/keys/a?prevExist=false HTTP/1.1\r\n"), "{}", asked[0]);
    assert!(asked[0].contains("\r\nauthorization: Basic bWU6c2VjcmV0\r\n"), "{}", asked[0]);
    assert!(asked[0].ends_with("\r\n\r\nvalue=x+y"), "{}", asked[0]);
    let get = "GET /v2/keys/b?quorum=false&recursive=false&sorted=false HTTP/1.1\r\n";
    assert!(asked[1].starts_with(get), "{}", asked[1]);
}

#[tokio::test]
async fn a_failed_server_is_replaced_unless_a_write_may_have_been_executed() {
    let down = answer("503 Service Unavailable", "", "");
    let late = answer(
        "500 Internal Server Error",
        "",
        r#"{"errorCode":300,"message":"Raft Internal Error","cause":"etcdserver: request timed out","index":0}"#,
    );
    let good = answer("200 OK", "", r#"{"action":"get","node":{"key":"/a","value":"1"}}"#);
    let bad = Server::start(&[&down, &late]).await;
    let well = Server::start(&[&good, &good, &late]).await;
    let client = client(&unhurried(), &[&bad, &well]);
    let keys = Keys::new(client.clone());
    assert_eq!(keys.get("a").await.unwrap().node.unwrap().value, "1");
    keys.get("a").await.unwrap();
    assert_eq!((bad.asked().len(), well.asked().len()), (1, 2), "it stays with the good server");
    let failed = keys.create("a", "2").await.unwrap_err().to_string();
    let url = &client.urls()[1];
    assert_eq!(
        failed,
        format!(
            "client: etcd cluster is unavailable or misconfigured; error #0: client: etcd member \
             {url} has no leader (etcdserver: request timed out)\n"
        )
    );
    assert_eq!((bad.asked().len(), well.asked().len()), (1, 3));
}

#[tokio::test]
async fn silence_and_absence_are_failures_of_the_endpoint() {
    let silent = Server::start(&[]).await;
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let call_timeout = Some(Duration::from_millis(100));
    let options = Options { call_timeout, ..unhurried() };
    let endpoints = vec![closed.to_string().parse().unwrap(), silent.endpoint()];
    let keys = Keys::new(Client::new(&options, endpoints).unwrap());
    let Err(Error::Unavailable(failures)) = keys.get("a").await else { panic!("it was answered") };
    assert!(matches!(&failures[..], [Failure::Connect(_), Failure::Late { .. }]), "{failures:?}");
}

#[tokio::test]
async fn a_watch_goes_on_behind_the_last_change() {
    let event = |index: u64| {
        let body = format!(r#"{{"action":"set","node":{{"key":"/a","modifiedIndex":{index}}}}}"#);
        answer("200 OK", "", &body)
    };
    let empty = answer("200 OK", "X-Etcd-Index: 4\r\n", "");
    let server = Server::start(&[&empty, &event(9), &event(11)]).await;
    // The call timeout does not apply to a watch.
    let options = Options { call_timeout: Some(Duration::ZERO), ..unhurried() };
    let mut watch = Keys::new(client(&options, &[&server])).watch("/a", true, 0);
    for index in [9, 11] {
        assert_eq!(watch.next().await.unwrap().node.unwrap().modified_index, index);
    }
    let from: Vec<String> = server
        .asked()
        .iter()
        .map(|asked| asked.split(['=', ' ']).nth(4).unwrap_or_default().to_owned())
        .collect();
    assert_eq!(from, ["0", "5", "10"]);
}

#[tokio::test]
async fn redirects_are_followed_and_the_password_stays_with_its_server() {
    let good = answer("200 OK", "", r#"{"action":"get","node":{"key":"/a"}}"#);
    let last = Server::start(&[&good]).await;
    let there = format!("Location: http://127.0.0.1:{}/else?x=1\r\n", last.port);
    let away = answer("307 Temporary Redirect", &there, "");
    let within = answer("301 Moved Permanently", "Location: /clean\r\n", "");
    let round = answer("307 Temporary Redirect", "Location: /round\r\n", "");
    let answers: Vec<&str> = [&within, &away].into_iter().map(String::as_str).collect();
    let first = Server::start(&[answers, vec![&round; 11]].concat()).await;
    let credentials = Some(Credentials::new("me", "secret"));
    let keys = Keys::new(client(&Options { credentials, ..unhurried() }, &[&first]));
    keys.write("a", &Write::default()).await.unwrap();
    let (asked, elsewhere) = (first.asked(), last.asked());
    assert!(asked[1].starts_with("PUT /clean HTTP/1.1\r\n"), "{}", asked[1]);
    assert!(asked[1].contains("authorization: "), "{}", asked[1]);
    assert!(elsewhere[0].starts_with("PUT /else?x=1 HTTP/1.1\r\n"), "{}", elsewhere[0]);
    assert!(!elsewhere[0].contains("authorization: "), "{}", elsewhere[0]);
    let Err(Error::Unavailable(failures)) = keys.get("a").await else { panic!("it has an end") };
    assert!(matches!(&failures[..], [Failure::TooManyRedirects]), "{failures:?}");
}

#[tokio::test]
async fn a_proxy_makes_requests_itself_and_connects_for_tls() {
    let good = answer("200 OK", "", r#"{"action":"get","node":{"key":"/a"}}"#);
    let denied = "HTTP/1.1 403 Forbidden\r\n\r\n";
    let proxy = Server::start(&[&good, denied]).await;
    let address = format!("me:secret@127.0.0.1:{}", proxy.port);
    let options = Options { proxy: Some(address.parse().unwrap()), ..unhurried() };
    let at =
        |endpoint: &str| Keys::new(Client::new(&options, vec![endpoint.parse().unwrap()]).unwrap());
    at("http://far.test:80").get("a").await.unwrap();
    let refused = at("https://far.test:1").get("a").await.unwrap_err().to_string();
    assert!(refused.contains("the proxy refuses to connect: 403 Forbidden"), "{refused}");
    let asked = proxy.asked();
    assert!(asked[0].starts_with("GET http://far.test:80/v2/keys/a?"), "{}", asked[0]);
    assert!(asked[0].contains("\r\nhost: far.test\r\n"), "{}", asked[0]);
    assert!(asked[1].starts_with("CONNECT far.test:1 HTTP/1.1\r\n"), "{}", asked[1]);
    for asked in asked {
        let login = "proxy-authorization: basic bwu6c2vjcmv0";
        assert!(asked.to_lowercase().contains(login), "{asked}");
    }
}

#[tokio::test]
async fn members_and_users_answer_with_messages() {
    let list = answer("200 OK", "", r#"{"members":[{"id":"ab"}]}"#);
    let gone = answer("410 Gone", "", r#"{"message":"Member permanently removed: ab"}"#);
    let odd = answer("418 I'm a teapot", "", "short and stout");
    let server = Server::start(&[&list, &gone, &odd]).await;
    let client = client(&unhurried(), &[&server]);
    let members = Request::new(http::Method::GET, "/v2/members");
    let listed: serde_json::Value = client.call(&members).await.unwrap();
    assert_eq!(listed["members"][0]["id"], "ab");
    let failed = client.call::<serde_json::Value>(&members).await.unwrap_err();
    assert_eq!(failed.to_string(), "Member permanently removed: ab");
    let failed = client.send(&members).await.unwrap().accepted().unwrap_err();
    assert_eq!(failed.to_string(), "unexpected status code 418");
}
