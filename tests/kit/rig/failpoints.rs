//! Sets failpoints (`src/failpoint`) in member processes, to make them stall, fail or crash.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::cluster::Cluster;
use super::net::Node;
use super::program::Program;
use super::wait_for;
use crate::kit::process::is_given;

/// Whether the members have failpoints.
pub fn there_are(program: Program) -> bool {
    program == Program::Quorate
        && !is_given()
        && cfg!(any(debug_assertions, feature = "failpoints"))
}

async fn ask(port: u16, method: &str, path: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let length = body.len();
    let request =
        format!("{method} /{path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 20") => Ok(body.to_string()),
        _ => Err(io::Error::other(answer)),
    }
}

impl Cluster {
    /// Sets a failpoint of a running member, in gofail's terms.
    pub async fn fail(&self, node: Node, point: &str, terms: &str) {
        assert!(!is_given(), "a test with failpoints has to call use_debug_build first");
        let port = self.members[node].failpoint_port;
        wait_for("a failpoint to be set", || async move {
            ask(port, "PUT", point, terms).await.map_err(|error| error.to_string())
        })
        .await;
    }

    /// Waits until a failpoint has triggered this many `times`.
    pub async fn wait_for_failpoint(&self, node: Node, point: &str, times: u64) {
        let (port, path) = (self.members[node].failpoint_port, format!("{point}/count"));
        wait_for("a failpoint to trigger", async || {
            let count = ask(port, "GET", &path, "").await.map_err(|error| error.to_string())?;
            if count.trim().parse().is_ok_and(|it: u64| it >= times) { Ok(()) } else { Err(count) }
        })
        .await;
    }

    /// Takes back [`Cluster::fail`]; without effect if the member has died since.
    pub async fn fail_no_more(&self, node: Node, point: &str) {
        ask(self.members[node].failpoint_port, "DELETE", point, "").await.ok();
    }

    /// The names of all failpoints.
    pub async fn failpoints(&self, node: Node) -> Vec<String> {
        let all = ask(self.members[node].failpoint_port, "GET", "", "").await;
        let all = all.expect("the member serves its failpoints");
        all.lines().filter_map(|line| Some(line.split_once('=')?.0.to_string())).collect()
    }
}
