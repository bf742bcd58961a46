//! A real kube-apiserver that stores its objects in a [`Cluster`], and a client of its REST API.
//!
//! A test begins with `needs::require!(KubeApiserver)`, and starts its cluster with
//! [`Deck::options`] or without TLS.

use std::fs;
use std::process::Command;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pki::Leaf;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::kit::Process;
use crate::kit::deck::{Deck, flag};
use crate::kit::ports::free_port;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::{TIMEOUT, wait_for};

/// The bearer token of an administrator.
const TOKEN: &str = "test-admin";

/// The process ends with this value. It has no state, so a new one on the same cluster is a
/// restart.
pub struct ApiServer {
    connection: SendRequest<Full<Bytes>>,
    port: u16,
    _process: Process,
    dir: Directory,
}

/// Prints the end of the log if the test fails.
struct Directory(TempDir);

impl Drop for Directory {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.0.path().join("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!(
                "--- kube-apiserver:\n{}",
                lines[lines.len().saturating_sub(50)..].join("\n")
            );
        }
    }
}

impl ApiServer {
    /// Starts an API server on all members, and waits until it is ready. Its certificate has the
    /// name `kube-apiserver`.
    pub async fn start(cluster: &Cluster, deck: &Deck, args: &[&str]) -> ApiServer {
        let (dir, port) = (Directory(tempfile::tempdir().unwrap()), free_port());
        let path = dir.0.path();
        let own = deck.signer.issue(&Leaf::named("kube-apiserver")).write(path, "apiserver");
        fs::write(path.join("tokens"), format!("{TOKEN},admin,admin,system:masters\n")).unwrap();
        let members: Vec<_> =
            (0..cluster.members.len()).map(|node| cluster.client_url(node)).collect();
        let mut command = Command::new(needs::path("kube-apiserver"));
        command.env_clear().current_dir(path).args([
            format!("--etcd-servers={}", members.join(",")),
            flag("etcd-cafile", &deck.ca),
            flag("etcd-certfile", &own.cert),
            flag("etcd-keyfile", &own.key),
            format!("--secure-port={port}"),
            flag("tls-cert-file", &own.cert),
            flag("tls-private-key-file", &own.key),
            format!("--service-account-issuer=https://127.0.0.1:{port}"),
            flag("service-account-key-file", &own.cert),
            flag("service-account-signing-key-file", &own.key),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            // The reconciler refuses a loopback address.
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
        ]);
        command.args(args);
        let mut process = Process::spawn(command, &path.join("log"));
        let connector = &deck.connector();
        let stream = wait_for("kube-apiserver to listen", || {
            assert_eq!(process.ended(), None, "kube-apiserver has ended");
            async move {
                let connected = timeout(TIMEOUT, connector.connect(port)).await;
                connected.expect("a TLS handshake").map_err(|error| error.to_string())
            }
        })
        .await;
        let (connection, driver) =
            handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(driver);
        let server = ApiServer { connection, port, _process: process, dir };
        server.wait_for_status("/readyz", 200).await;
        server
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Starts a kube-controller-manager with these controllers, as the administrator. The test
    /// needs `Program("kube-controller-manager")`.
    pub fn start_controllers(&self, deck: &Deck, controllers: &str) -> Process {
        let (path, server) = (self.dir.0.path(), format!("https://127.0.0.1:{}", self.port));
        let cluster = json!({"server": server, "certificate-authority": deck.ca});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        fs::write(path.join("kubeconfig"), config.to_string()).unwrap();
        let mut command = Command::new(needs::path("kube-controller-manager"));
        command.env_clear().current_dir(path).arg(format!("--controllers={controllers}"));
        command.args(["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false"]);
        Process::spawn(command, &path.join("controllers.log"))
    }

    async fn send(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> http::Response<Incoming> {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("https://127.0.0.1:{}{path}", self.port))
            .header("authorization", format!("Bearer {TOKEN}"))
            .header("content-type", "application/json")
            .body(Full::from(body.map(Value::to_string).unwrap_or_default()));
        let response = self.connection.clone().send_request(request.unwrap());
        timeout(TIMEOUT, response).await.expect(path).expect(path)
    }

    /// The status and the body of the response. A body that is not JSON becomes a string.
    pub async fn request(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let (head, body) = self.send(method, path, body).await.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await.expect(path).expect(path).to_bytes();
        let text = |_| Value::from(String::from_utf8_lossy(&body));
        (head.status.as_u16(), serde_json::from_slice(&body).unwrap_or_else(text))
    }

    /// The body of a request that must succeed.
    pub async fn ok(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let (status, body) = self.request(method, path, body).await;
        assert!((200..300).contains(&status), "{method} {path}: {status} {body}");
        body
    }

    /// Repeats a GET until it has this status, and returns its body.
    pub async fn wait_for_status(&self, path: &str, wanted: u16) -> Value {
        wait_for(path, || async {
            let (status, body) = self.request("GET", path, None).await;
            if status == wanted { Ok(body) } else { Err(format!("{status} {body}")) }
        })
        .await
    }

    /// All objects of a collection, in pages of `limit`.
    pub async fn pages(&self, path: &str, limit: usize) -> Vec<Vec<Value>> {
        let (mut pages, mut next) = (Vec::new(), String::new());
        loop {
            let page = self.ok("GET", &format!("{path}?limit={limit}&continue={next}"), None).await;
            pages.push(page["items"].as_array().expect("a list has items").clone());
            match page["metadata"]["continue"].as_str() {
                Some(token) => token.clone_into(&mut next),
                None => return pages,
            }
        }
    }

    /// Watches a collection for the changes after a resource version.
    pub async fn watch(&self, path: &str, version: &str) -> Watch {
        self.try_watch(path, version).await.expect(path)
    }

    /// Like [`ApiServer::watch`], with the status of a refusal.
    pub async fn try_watch(&self, path: &str, version: &str) -> Result<Watch, u16> {
        let path = format!("{path}?watch=1&resourceVersion={version}");
        let response = self.send("GET", &path, None).await;
        match response.status().as_u16() {
            200 => Ok(Watch { body: response.into_body(), unread: Vec::new() }),
            status => Err(status),
        }
    }
}

pub struct Watch {
    body: Incoming,
    unread: Vec<u8>,
}

impl Watch {
    /// The next event, with its `type` and `object`. `None` if the API server has ended the watch.
    pub async fn event(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                return Some(serde_json::from_slice(self.unread.drain(..=end).as_slice()).unwrap());
            }
            let frame = timeout(TIMEOUT, self.body.frame()).await.expect("a watch event")?;
            self.unread.extend(frame.unwrap().into_data().unwrap_or_default());
        }
    }
}

/// The resource version of an object or a list.
pub fn version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().expect("a resource version")
}
