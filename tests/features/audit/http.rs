//! Tests the audit log lines of JSON, WebSocket and v2 requests, and of requests that the client
//! port's access rules deny.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use quorate_proto::authpb::permission::Type;
use serde_json::json;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use super::{Log, api};
use crate::kit::login::{login, secure};
use crate::kit::process::{Setup, http};

/// Returns the status.
pub(super) async fn send(setup: &Setup, request: &str, authorization: &str, body: &str) -> u16 {
    let stream = TokioIo::new(TcpStream::connect(setup.client).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (method, path) = request.split_once(' ').unwrap();
    let form = if body.starts_with('{') { "json" } else { "x-www-form-urlencoded" };
    let mut request =
        ::http::Request::builder().method(method).uri(path).header("host", "localhost");
    request = request.header("content-type", format!("application/{form}"));
    if !authorization.is_empty() {
        request = request.header("authorization", authorization);
    }
    let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
    sender.send_request(request).await.unwrap().status().as_u16()
}

#[tokio::test]
async fn json_and_websocket_calls_have_the_lines_of_grpc() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    secure(api(&setup), &[("alice", &[(Type::Readwrite, "a", "b")])]).await;
    let token = login(&api(&setup), "alice", "alice-secret").await.unwrap();
    assert_eq!(send(&setup, "POST /v3/kv/put", &token, r#"{"key":"YQ=="}"#).await, 200);
    assert_eq!(send(&setup, "POST /v3/kv/range", &token, r#"{"key":"Yg=="}"#).await, 403);
    let mut handshake =
        format!("ws://{}/v3/kv/deleterange", setup.client).into_client_request().unwrap();
    handshake.headers_mut().insert("cookie", format!("token={token}").parse().unwrap());
    let stream = TcpStream::connect(setup.client).await.unwrap();
    let from = stream.local_addr().unwrap();
    let (mut socket, _) = tokio_tungstenite::client_async(handshake, stream).await.unwrap();
    socket.send(r#"{"key":"YQ=="}"#.into()).await.unwrap();
    socket.next().await.unwrap().unwrap();

    let keys = json!([{"op": "delete", "key": "a", "deleted": 1}]);
    log.expect(json!({"op": "KV.DeleteRange", "user": "alice", "address": from, "keys": keys}));
    log.expect(json!({"op": "KV.Put", "user": "alice", "revision": 2}));
    log.expect(json!({"op": "KV.Range", "user": "alice", "code": "PermissionDenied"}));
    assert_eq!(log.count(json!({"result": "denied"})), 1);
}

#[tokio::test]
async fn v2_requests_show_keys_and_users_and_no_values() {
    let log = Log::new();
    let setup = log.setup(&["--enable-v2"]);
    let _daemon = setup.start();
    let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
    let (root, wrong) = (basic("root:root-secret"), basic("root:wrong-secret"));
    let no_writes = r#"{"role":"guest","revoke":{"kv":{"write":["/*"]}}}"#;
    for (request, authorization, body, status) in [
        ("PUT /v2/keys/dir/a%0Ab?value=query-secret", "", "", 201),
        ("PUT /v2/keys/dir/a%0Ab", "", "value=form-secret&prevValue=other-secret", 412),
        ("GET /v2/keys/dir", "", "", 200),
        ("PUT /v2/auth/users/root", "", r#"{"user":"root","password":"root-secret"}"#, 201),
        ("PUT /v2/auth/enable", "", "", 200),
        ("PUT /v2/auth/roles/guest", &root, no_writes, 200),
        ("PUT /v2/auth/users/root", &root, r#"{"user":"root","grant":["guest"]}"#, 200),
        ("GET /v2/keys/dir", &wrong, "", 401),
        ("POST /v2/members", "", r#"{"peerURLs":["http://127.0.0.1:1"]}"#, 401),
        ("DELETE /v2/%6beys/dir?recursive=true", &root, "", 200),
    ] {
        assert_eq!(send(&setup, request, authorization, body).await, status, "{request}");
    }
    let keys = |op, key| json!([{"op": op, "key": key}]);
    let revoked = json!([{"op": "revoke", "key": "/*", "permission": "WRITE"}]);
    let deleted = log.expect(json!({
        "op": "v2.DELETE", "result": "ok", "user": "root", "recursive": true, "keys": keys("delete", "/dir"),
    }));
    assert!(deleted["index"].is_u64() && deleted["address"].is_string(), "{deleted}");
    for wanted in [
        json!({"op": "v2.PUT", "result": "ok", "status": 201, "keys": keys("put", "/dir/a\nb")}),
        json!({"op": "v2.PUT", "result": "failed", "status": 412}),
        json!({"op": "v2.PUT", "result": "ok", "path": "/v2/auth/enable"}),
        json!({"op": "v2.PUT", "user": "root", "path": "/v2/auth/roles/guest", "keys": revoked}),
        json!({"op": "v2.PUT", "user": "root", "path": "/v2/auth/users/root", "grant": ["guest"]}),
        json!({"op": "v2.GET", "result": "denied", "user": null, "target_user": "root"}),
        json!({"op": "v2.POST", "result": "denied", "path": "/v2/members"}),
    ] {
        log.expect(wanted);
    }
    assert_eq!(log.lines().len(), 10, "the start, and all but the read");
    assert!(!log.text().contains("-secret"));
}

#[test]
fn a_host_that_is_not_listed_is_a_denial() {
    let log = Log::new();
    let setup = log.setup(&["--host-whitelist=127.0.0.1"]);
    let daemon = setup.start();
    assert_eq!(daemon.http("/health").status, 200);
    let path = "/v3/kv/put?value=query-secret";
    assert_eq!(http(setup.client, "POST", path, &[("Host", "other.example")]).status, 421);
    log.expect(json!({"op": "http.POST", "result": "denied", "path": "/v3/kv/put", "status": 421}));
    assert_eq!(log.lines().len(), 2, "the start and the denial");
}
