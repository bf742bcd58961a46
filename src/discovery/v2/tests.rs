use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::{DiscoveryError, Location, Registry};

/// Starts a mock registry that sends `answers` in order, and records the request lines.
async fn registry(answers: Vec<(u16, String)>) -> (Registry, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v2/keys/t", listener.local_addr().unwrap());
    let asked = Arc::new(Mutex::new(Vec::new()));
    let kept = asked.clone();
    tokio::spawn(async move {
        for (status, body) in answers {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let length = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            kept.lock().unwrap().push(request.lines().next().unwrap().to_owned());
            let answer = format!(
                "HTTP/1.1 {status} x\r\nX-Etcd-Index: 9\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    (Registry::open(Location::V2 { url, proxy: String::new() }).await.unwrap(), asked)
}

fn size(value: &str) -> (u16, String) {
    (200, format!(r#"{{"action":"get","node":{{"key":"/t/_config/size","value":"{value}"}}}}"#))
}

fn record(id: &str, since: u64) -> String {
    format!(
        r#"{{"key":"/t/{id}","value":"{id}=http://{id}:1","createdIndex":{since},"modifiedIndex":{since}}}"#
    )
}

fn list(members: &[(&str, u64)]) -> (u16, String) {
    let nodes: Vec<String> = members.iter().map(|(id, since)| record(id, *since)).collect();
    let nodes = nodes.join(",");
    (200, format!(r#"{{"action":"get","node":{{"key":"/t","dir":true,"nodes":[{nodes}]}}}}"#))
}

fn created(id: &str, since: u64) -> (u16, String) {
    (201, format!(r#"{{"action":"create","node":{}}}"#, record(id, since)))
}

fn refused(code: u32) -> (u16, String) {
    (404, format!(r#"{{"errorCode":{code},"message":"m","cause":"c","index":3}}"#))
}

async fn join(answers: Vec<(u16, String)>) -> (Result<String, String>, Vec<String>) {
    let (registry, asked) = registry(answers).await;
    let joined = registry.join("b", "b=http://b:1").await.map_err(|error| error.to_string());
    let asked = asked.lock().unwrap().clone();
    (joined, asked)
}

#[tokio::test]
async fn a_member_registers_and_waits_for_the_others() {
    let (joined, asked) = join(vec![
        (503, String::new()),
        size("3"),
        list(&[("a", 5)]),
        created("b", 9),
        size("3"),
        list(&[("b", 9), ("a", 5)]),
        (502, String::new()),
        size("3"),
        list(&[("a", 5), ("b", 9)]),
        created("c", 12),
    ])
    .await;
    assert_eq!(joined.unwrap(), "a=http://a:1,b=http://b:1,c=http://c:1");
    assert_eq!(asked[3], "PUT /v2/keys/t/b?prevExist=false HTTP/1.1");
    let wait = "GET /v2/keys/t?recursive=true&wait=true&waitIndex=10 HTTP/1.1";
    assert_eq!((&*asked[6], &*asked[9]), (wait, wait));
}

#[tokio::test]
async fn a_full_cluster_is_told_before_the_member_registers() {
    let both = [("a", 5), ("c", 6)];
    let (registry, asked) = registry(vec![size("2"), list(&both), size("2"), list(&both)]).await;
    let error = registry.join("b", "b=http://b:1").await.unwrap_err();
    assert!(matches!(error, DiscoveryError::Full { cluster } if cluster.contains("c=http://c:1")));
    assert_eq!(asked.lock().unwrap().len(), 2);
    // A proxy only wants to know the members.
    assert_eq!(registry.cluster().await.unwrap(), "a=http://a:1,c=http://c:1");
}

#[tokio::test]
async fn a_record_whose_creation_was_not_answered_is_the_own() {
    let own = (200, format!(r#"{{"action":"get","node":{}}}"#, record("b", 9)));
    let (joined, _) = join(vec![
        size("1"),
        list(&[]),
        (500, String::new()),
        refused(105),
        own,
        size("1"),
        list(&[("b", 9)]),
    ])
    .await;
    assert_eq!(joined.unwrap(), "b=http://b:1");
}

#[tokio::test]
async fn a_member_that_restarts_takes_its_record_but_not_that_of_another_name() {
    let own = format!(r#"{{"action":"get","node":{}}}"#, record("b", 9));
    let renamed = own.replace("b=http", "x=http");
    let begin = vec![size("2"), list(&[("b", 9)]), refused(105)];
    let rest = vec![
        (503, String::new()),
        refused(105),
        (200, own),
        size("2"),
        list(&[("b", 9)]),
        created("c", 12),
    ];
    let (joined, _) = join([begin.clone(), rest].concat()).await;
    assert_eq!(joined.unwrap(), "b=http://b:1,c=http://c:1");
    let (joined, _) = join([begin, vec![(200, renamed)]].concat()).await;
    assert!(joined.unwrap_err().starts_with("discovery: found duplicate id"));
}

#[tokio::test]
async fn a_registry_that_makes_no_sense_is_refused() {
    for (answers, text) in [
        (vec![refused(100)], "discovery: size key not found"),
        (vec![size("0")], "discovery: size key is bad"),
        (vec![(200, "<html>".to_owned())], "discovery: bad discovery endpoint"),
        (vec![refused(110)], "110: m (c) [3]"),
    ] {
        let error = join(answers).await.0.unwrap_err();
        assert!(error.starts_with(text), "{error}");
    }
    let twice = (200, list(&[("a", 5), ("b", 6)]).1.replace("a=http", "b=http"));
    let (joined, _) =
        join(vec![size("2"), list(&[("a", 5)]), created("b", 6), size("2"), twice]).await;
    assert!(joined.unwrap_err().starts_with("discovery: found duplicate name"));
    for url in ["", "host:1/t", "http://host:1", "http://host:1/", "ftp://host/t"] {
        let error = super::Registry::new(url, "").err().unwrap();
        assert!(matches!(error, DiscoveryError::BadUrl { .. }), "{url}: {error}");
    }
}

#[tokio::test]
async fn messages_do_not_show_the_password() {
    let registry = super::Registry::new("http://u:secret@127.0.0.1:1/t", "").unwrap();
    assert_eq!(registry.url, "http://u:(hidden)@127.0.0.1:1/t");
    let error = super::Registry::new("ftp://u:secret@host/t", "").err().unwrap().to_string();
    assert!(error.contains("ftp://u:(hidden)@host/t"), "{error}");
}
