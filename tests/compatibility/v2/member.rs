//! Helpers that start Quorate and etcd members with the v2 API, and send them plain HTTP requests.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use crate::kit::process::{Daemon, Setup, TIMEOUT, binary, wait_for};

/// A request.
#[derive(Clone, PartialEq, Debug)]
pub struct Call {
    pub method: String,
    /// Path and query.
    pub target: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// The HTTP version.
    pub version: &'static str,
}

impl Call {
    pub fn new(method: &str, target: &str) -> Self {
        let (method, target) = (method.to_owned(), target.to_owned());
        Call { method, target, headers: Vec::new(), body: String::new(), version: "1.1" }
    }

    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn body(mut self, body: &str) -> Self {
        self.body = body.to_owned();
        self
    }

    /// A body as `curl -d` sends it.
    pub fn form(self, body: &str) -> Self {
        self.with("Content-Type", "application/x-www-form-urlencoded").body(body)
    }

    /// The body of a request that adds or changes a member.
    pub fn peer_at(self, address: SocketAddr) -> Self {
        let urls = format!(r#"{{"peerURLs":["http://{address}"]}}"#);
        self.with("Content-Type", "application/json").body(&urls)
    }

    /// Sends the request on a connection of its own, which the server closes behind the response.
    pub fn send(&self, to: SocketAddr) -> std::io::Result<BufReader<TcpStream>> {
        // To HTTP/1.0 no body is sent in chunks.
        self.send_in("1.0", to)
    }

    fn send_in(&self, version: &str, to: SocketAddr) -> std::io::Result<BufReader<TcpStream>> {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut head = format!("{} {} HTTP/{version}\r\nHost: {to}\r\n", self.method, self.target);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("Content-Length: {}\r\n\r\n", self.body.len());
        stream.write_all(&[head.as_bytes(), self.body.as_bytes()].concat())?;
        Ok(BufReader::new(stream))
    }

    /// Sends the request and reads the response.
    pub fn reply(&self, to: SocketAddr) -> std::io::Result<Reply> {
        let mut from = self.send_in(self.version, to)?;
        if self.version == "1.1" {
            return if self.method == "HEAD" { head(&mut from) } else { whole(&mut from) };
        }
        let mut reply = head(&mut from)?;
        from.read_to_string(&mut reply.body)?;
        Ok(reply)
    }
}

/// A response.
#[derive(Clone, PartialEq, Debug)]
pub struct Reply {
    pub status: u16,
    /// Names are in lower case.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Reply {
    pub fn json(&self) -> Json {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub fn index(&self) -> u64 {
        self.headers["x-etcd-index"].parse().unwrap()
    }
}

/// Status and headers of a response, whose body follows.
pub fn head(from: &mut BufReader<TcpStream>) -> std::io::Result<Reply> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let status = line.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| std::io::Error::other(format!("no status: {line:?}")))?;
    let mut headers = BTreeMap::new();
    loop {
        let mut line = String::new();
        from.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(": ") else { break };
        headers.insert(name.to_lowercase(), value.to_owned());
    }
    Ok(Reply { status, headers, body: String::new() })
}

/// A response with its body.
pub fn whole(from: &mut BufReader<TcpStream>) -> std::io::Result<Reply> {
    let (mut reply, mut body) = (head(from)?, Vec::new());
    if let Some(length) = reply.headers.get("content-length") {
        body.resize(length.parse().map_err(std::io::Error::other)?, 0);
        from.read_exact(&mut body)?;
    } else if reply.headers.contains_key("transfer-encoding") {
        while read_chunk(from, &mut body)? > 0 {}
    } else if reply.status != 204 {
        from.read_to_end(&mut body)?;
    }
    reply.body = String::from_utf8(body).map_err(std::io::Error::other)?;
    Ok(reply)
}

/// Adds a chunk to `body`, and returns its length.
fn read_chunk(from: &mut BufReader<TcpStream>, body: &mut Vec<u8>) -> std::io::Result<u64> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let length = u64::from_str_radix(line.trim_end(), 16).map_err(std::io::Error::other)?;
    from.take(length).read_to_end(body)?;
    from.read_line(&mut line)?;
    Ok(length)
}

/// Which program a member runs.
#[derive(Clone, PartialEq, Debug)]
pub enum Program {
    Quorate,
    /// The one in PATH, or that of another release.
    Etcd(PathBuf),
}

impl Program {
    /// The installed etcd, or else Quorate: see [`crate::kit::tools`].
    pub fn etcd() -> Self {
        Program::Etcd(crate::kit::tools::etcd())
    }
}

/// A member, which ends with this value.
pub struct Member {
    pub program: Program,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub name: String,
    pub dir: PathBuf,
    pub flags: Vec<String>,
    setup: Setup,
    daemon: Option<Daemon>,
}

impl Member {
    /// A member alone in its cluster that serves the v2 API, with its data in `dir`.
    pub fn start(program: Program, dir: &Path, flags: &[&str]) -> Self {
        let mut member = Self::new(program, "m", dir, flags);
        member.flags.push(format!("--initial-cluster=m=http://{}", member.peer));
        member.run();
        member.wait_ready();
        member
    }

    /// A member that does not run yet.
    pub fn new(program: Program, name: &str, dir: &Path, flags: &[&str]) -> Self {
        let mut setup = Setup::on(dir.join("data"), &[]);
        setup.name = name.to_owned();
        setup.initial_cluster = Some(String::new());
        setup.env.insert("TZ".to_owned(), "UTC".into());
        Member {
            program,
            client: setup.client,
            peer: setup.peer,
            name: name.to_owned(),
            dir: dir.to_owned(),
            flags: [&["--enable-v2=true"], flags].concat().into_iter().map(Into::into).collect(),
            setup,
            daemon: None,
        }
    }

    pub fn run(&mut self) {
        self.setup.program = match &self.program {
            Program::Quorate => binary().into(),
            Program::Etcd(path) => path.clone(),
        };
        self.setup.args = [&["--logger=zap".to_owned()], &self.flags[..]].concat();
        std::fs::create_dir_all(&self.dir).unwrap();
        self.daemon = Some(self.setup.spawn_to(&self.dir.join("log")));
    }

    /// Waits until the member serves and the version of its cluster is decided: what members write
    /// of themselves counts in the tree's index.
    pub fn wait_ready(&mut self) {
        self.daemon.as_mut().unwrap().wait_ready();
        wait_for("the v2 API", || {
            let version = self.get("/version").json();
            let decided = version["etcdcluster"].as_str().is_some_and(|v| v > "3.0.0" && v < "4");
            let reply = self.get("/v2/keys?quorum=true");
            let serves = decided && reply.status == 200;
            if serves { Ok(()) } else { Err(format!("{version} {reply:?}")) }
        });
    }

    pub fn call(&self, call: &Call) -> Reply {
        call.reply(self.client).unwrap_or_else(|error| panic!("{call:?}: {error}"))
    }

    pub fn get(&self, target: &str) -> Reply {
        self.call(&Call::new("GET", target))
    }

    /// Repeats a call until its reply has this status.
    pub fn until(&self, call: &Call, status: u16) {
        wait_for(&format!("{status} to {call:?}"), || match self.call(call) {
            reply if reply.status == status => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
    }

    /// The ID of the member with this name.
    pub fn id_of(&self, name: &str) -> String {
        let listed = self.get("/v2/members").json();
        let found = listed["members"].as_array().unwrap().iter().find(|one| one["name"] == name);
        found.unwrap()["id"].as_str().unwrap().to_owned()
    }

    /// Sets a key.
    pub fn set(&self, key: &str, value: &str) -> Reply {
        let reply =
            self.call(&Call::new("PUT", &format!("/v2/keys{key}")).form(&format!("value={value}")));
        assert!(reply.status < 300, "{key}: {reply:?}");
        reply
    }

    /// The value of a key.
    pub fn value(&self, key: &str) -> Option<String> {
        let reply = self.get(&format!("/v2/keys{key}"));
        reply.json()["node"]["value"].as_str().map(Into::into)
    }

    /// Whether the process has not ended.
    pub fn is_running(&mut self) -> bool {
        self.daemon.as_mut().is_some_and(|daemon| daemon.child.ended().is_none())
    }

    /// Stops the member as an operator does.
    pub fn stop(&mut self) {
        let Some(mut daemon) = self.daemon.take() else { return };
        daemon.child.terminate();
    }

    /// Ends the member at once.
    pub fn kill(&mut self) {
        self.daemon = None;
    }
}
