//! Tests how JSON gateway requests are authenticated.

use http::Method;
use http_body_util::Full;
use quorate_proto::{PROBE_DISKS, etcdserverpb, quoratepb};
use serde_json::{Value, json};

use crate::compatibility::gateway::http::{Answer, post, refusal, request, send};
use crate::compatibility::gateway::socket::watches_with;
use crate::kit::deadlines::LONG_TTL;
use crate::kit::server::{Kind, Member, subjects};

async fn ask(member: &Member, path: &str, token: Option<&str>, body: Value) -> Answer {
    let mut request = request(member, Method::POST, path);
    if let Some(token) = token {
        request = request.header("authorization", token);
    }
    send(member, request.body(Full::from(body.to_string())).unwrap()).await
}

/// Turns authentication on; returns root's token.
async fn guarded(member: &Member) -> String {
    for (path, body) in [
        ("/v3/auth/user/add", json!({"name": "root", "password": "pw"})),
        ("/v3/auth/role/add", json!({"name": "root"})),
        ("/v3/auth/user/grant", json!({"user": "root", "role": "root"})),
        ("/v3/auth/user/add", json!({"name": "u", "password": "up"})),
        ("/v3/auth/enable", json!({})),
    ] {
        let answer = post(member, path, body.to_string()).await;
        assert_eq!(answer.status, 200, "{path}: {}", answer.body);
    }
    login(member, "root", "pw").await
}

async fn login(member: &Member, name: &str, password: &str) -> String {
    let body = json!({"name": name, "password": password}).to_string();
    let answer = post(member, "/v3/auth/authenticate", body).await;
    assert_eq!(answer.status, 200, "{}", answer.body);
    answer.json()["token"].as_str().expect("a token").to_owned()
}

/// The use of tokens that both programs allow.
async fn tokens_open_what_their_user_may(kind: Kind) {
    let member = Member::start(kind).await;
    let root = guarded(&member).await;
    let key = json!({"key": "YQ=="});
    assert_eq!(ask(&member, "/v3/kv/put", Some(&root), key.clone()).await.status, 200);
    assert_eq!(ask(&member, "/v3/kv/range", Some(&root), key.clone()).await.status, 200);
    let nobody = ask(&member, "/v3/kv/range", None, key.clone()).await;
    assert_eq!(refusal(&nobody), (400, 3, "etcdserver: user name is empty".to_owned()));
    let stranger = ask(&member, "/v3/kv/range", Some("nonsense.1"), key.clone()).await;
    assert_eq!(refusal(&stranger), (401, 16, "etcdserver: invalid auth token".to_owned()));
    let user = login(&member, "u", "up").await;
    let denied = ask(&member, "/v3/kv/range", Some(&user), key).await;
    assert_eq!(refusal(&denied), (403, 7, "etcdserver: permission denied".to_owned()));
    let wrong = json!({"name": "root", "password": "x"}).to_string();
    let wrong = post(&member, "/v3/auth/authenticate", wrong).await;
    let text = "etcdserver: authentication failed, invalid user ID or password".to_owned();
    assert_eq!(refusal(&wrong), (400, 3, text));
}

#[tokio::test]
async fn tokens_open_in_etcd_what_is_asked_of_us() {
    let Some(etcd) = Kind::etcd() else { return };
    tokens_open_what_their_user_may(etcd).await;
}

#[tokio::test]
async fn tokens_open_what_their_user_may_and_may_come_with_their_kind() {
    needs::require!(Slow);
    tokens_open_what_their_user_may(Kind::Redb).await;
    for kind in subjects() {
        let member = Member::start(kind).await;
        let root = format!("Bearer {}", guarded(&member).await);
        let put = ask(&member, "/v3/kv/put", Some(&root), json!({"key": "YQ=="})).await;
        assert_eq!(put.status, 200, "{kind:?}");
        let stranger = ask(&member, "/v3/kv/range", Some("nonsense.1"), json!({"key": "YQ=="}));
        let told = stranger.await;
        assert_eq!(told.header("www-authenticate"), Some("etcdserver: invalid auth token"));
        let protocols = root.replace(' ', ", ");
        watches_with(&member, ("sec-websocket-protocol", &protocols)).await;
        watches_with(&member, ("cookie", &root.replace("Bearer ", "token="))).await;
    }
}

#[tokio::test]
async fn a_setting_serves_the_member_list_and_nothing_else_without_a_login() {
    for (flags, statuses) in [(&[][..], [400, 401]), (&["--member-list-without-login"], [200, 200])]
    {
        let member = Member::with_flags(Kind::Memory, flags).await;
        guarded(&member).await;
        for (token, status) in [None, Some("nonsense.1")].into_iter().zip(statuses) {
            for body in [json!({}), json!({"linearizable": true})] {
                let answer = ask(&member, "/v3/cluster/member/list", token, body).await;
                assert_eq!(answer.status, status, "{flags:?} {answer:?}");
                assert_eq!(answer.json()["members"][0]["name"] == "default", status == 200);
            }
            for path in ["/v3/maintenance/status", "/v3/lease/leases", "/v3/cluster/member/remove"]
            {
                assert_ne!(ask(&member, path, token, json!({})).await.status, 200, "{path}");
            }
        }
    }
}

#[tokio::test]
async fn a_setting_serves_the_status_and_nothing_else_without_a_login() {
    for (flags, statuses) in [(&[][..], [400, 401]), (&["--status-without-login"], [200, 200])] {
        let member = Member::with_flags(Kind::Memory, flags).await;
        guarded(&member).await;
        for (token, status) in [None, Some("nonsense.1")].into_iter().zip(statuses) {
            let answer = ask(&member, "/v3/maintenance/status", token, json!({})).await;
            assert_eq!(answer.status, status, "{flags:?} {answer:?}");
            assert_eq!(answer.json()["leader"].is_string(), status == 200);
            assert_eq!(answer.json()["header"]["leader_id"], answer.json()["leader"]);
            for path in ["/v3/cluster/member/list", "/v3/maintenance/alarm", "/v3/maintenance/hash"]
            {
                assert_ne!(ask(&member, path, token, json!({})).await.status, 200, "{path}");
            }
        }
        let mut monitor = quoratepb::monitor_client::MonitorClient::new(member.channel());
        let mut times = quoratepb::times_client::TimesClient::new(member.channel());
        let mut probe = tonic::Request::new(etcdserverpb::StatusRequest {});
        probe.metadata_mut().insert(PROBE_DISKS, "true".parse().unwrap());
        for refused in [
            monitor.metrics(quoratepb::MetricsRequest {}).await.unwrap_err(),
            times.revision_times(quoratepb::RevisionTimesRequest::default()).await.unwrap_err(),
            member.api().maintenance.status(probe).await.unwrap_err(),
        ] {
            assert_eq!(refused.message(), "etcdserver: user name is empty");
        }
    }
}

#[tokio::test]
async fn only_patroni_gets_a_keep_alive_that_needs_a_new_login_refused_with_status_200() {
    let member = Member::start(Kind::Memory).await;
    let root = guarded(&member).await;
    let (lease, leased) = (json!({"ID": 7, "TTL": LONG_TTL}), json!({"key": "YQ==", "lease": 7}));
    assert_eq!(ask(&member, "/v3/lease/grant", Some(&root), lease).await.status, 200);
    assert_eq!(ask(&member, "/v3/kv/put", Some(&root), leased).await.status, 200);
    let user = login(&member, "u", "up").await;
    for (agent, call, statuses) in [
        ("Patroni/4.1.0 Python/3.11.2 Linux", "keepalive", [200, 200, 403]),
        ("Patroni/3.0.2 Python/3.11.2 Linux", "keepalive", [400, 200, 403]),
        ("Patroni/4.1.0 Python/3.11.2 Linux", "revoke", [400, 401, 403]),
        ("curl/7.88.1", "keepalive", [400, 401, 403]),
    ] {
        for (token, status) in [None, Some("nonsense.1"), Some(&user)].into_iter().zip(statuses) {
            let mut request = request(&member, Method::POST, &format!("/v3/lease/{call}"));
            if let Some(token) = token {
                request = request.header("authorization", token);
            }
            let request = request.header("user-agent", agent).body(Full::from(r#"{"ID":7}"#));
            let answer = send(&member, request.unwrap()).await;
            assert_eq!(answer.status, status, "{agent} {call} {token:?}");
            let body = answer.json();
            assert!(body["result"].is_null() && !body["error"].is_null(), "{answer:?}");
        }
    }
}
