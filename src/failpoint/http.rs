//! The HTTP endpoint for setting failpoints, compatible with gofail.
//!
//! | request | response |
//! |---|---|
//! | `GET /` | one `name=terms` line per failpoint |
//! | `GET /NAME`, `GET /NAME/count` | the failpoint's terms; how often it has triggered |
//! | `PUT /NAME`, terms as the body | 204 |
//! | `PUT /failpoints`, `a=terms;b=terms` as the body | 204 |
//! | `DELETE /NAME` | 204; the failpoint is cleared |
//!
//! The endpoint runs on its own thread and shares nothing with the member, so it responds even if
//! the member is stalled. Each connection carries a single request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::points::{self, NAMES, PointError};

/// How long a client may take to send its request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit for a request's headers, and for its body.
const BYTES_MAX: u64 = 64 * 1024;

/// Binds `address`, and serves the endpoint on a background thread.
#[allow(clippy::disallowed_methods, reason = "a test hook, below the crate of the resolver")]
pub fn serve(address: &str) -> io::Result<()> {
    let listener = bind(address.to_socket_addrs()?.collect())?;
    let serving = move || {
        for client in listener.incoming().flatten() {
            // I/O errors are ignored, because they only affect this client.
            answer(&client).ok();
        }
    };
    std::thread::Builder::new().name("failpoints".into()).spawn(serving).map(|_| ())
}

/// Listens on the first of a name's addresses that this machine has. IPv4 comes first, as in Go.
fn bind(mut found: Vec<SocketAddr>) -> io::Result<TcpListener> {
    found.sort_by_key(SocketAddr::is_ipv6);
    TcpListener::bind(&found[..])
}

pub struct Request {
    method: String,
    path: String,
    pub body: String,
}

pub fn read(client: impl Read) -> io::Result<Request> {
    let mut reader = BufReader::new(client.take(2 * BYTES_MAX));
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let mut words = line.split_ascii_whitespace().map(str::to_string);
    let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.split_once(':') else { break };
        if name.eq_ignore_ascii_case("content-length") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
    }
    let mut body = String::new();
    reader.take(length.min(BYTES_MAX)).read_to_string(&mut body)?;
    Ok(Request { method, path, body })
}

fn answer(client: &TcpStream) -> io::Result<()> {
    client.set_read_timeout(Some(TIMEOUT))?;
    client.set_write_timeout(Some(TIMEOUT))?;
    let request = read(client)?;
    let _answering = points::answering();
    let (status, text) = respond(&request);
    let allow = if status.starts_with("405") { "Allow: DELETE, GET, PUT\r\n" } else { "" };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\n{allow}Connection: close\r\n"
    );
    let mut client = client;
    match status.starts_with("204") {
        true => write!(client, "{head}\r\n"),
        false => write!(client, "{head}Content-Length: {}\r\n\r\n{text}", text.len()),
    }
}

fn respond(request: &Request) -> (&'static str, String) {
    const OK: &str = "200 OK";
    const BAD: &str = "400 Bad Request";
    let Some(name) = request.path.strip_prefix('/') else {
        return (BAD, "malformed request URI\n".into());
    };
    let done = |done: Result<(), PointError>, what: &str| match done {
        Ok(()) => ("204 No Content", String::new()),
        Err(error) => (BAD, format!("{what}{error}\n")),
    };
    match request.method.as_str() {
        "PUT" if name.eq_ignore_ascii_case("failpoints") => {
            done(points::set_all(&request.body), "fail to set failpoint: ")
        }
        "PUT" => done(points::set(name, &request.body), "fail to set failpoint: "),
        "DELETE" => done(points::clear(name), "failed to delete failpoint "),
        "GET" if name.is_empty() => {
            let terms = |name: &str| points::status(name).map(|(terms, _)| terms);
            let line = |name: &&str| format!("{name}={}\n", terms(name).unwrap_or_default());
            (OK, NAMES.iter().map(line).collect())
        }
        "GET" => {
            let (name, counts) = match name.strip_suffix("/count") {
                Some(name) => (name, true),
                None => (name, false),
            };
            match points::status(name) {
                Ok((_, count)) if counts => (OK, count.to_string()),
                Ok((terms, _)) => (OK, format!("{terms}\n")),
                Err(PointError::NotSet) if counts => (
                    "500 Internal Server Error",
                    format!("failed to GET: {}\n", PointError::NotSet),
                ),
                Err(error) => ("404 Not Found", format!("failed to GET: {error}\n")),
            }
        }
        _ => ("405 Method Not Allowed", "Method not allowed\n".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(method: &str, path: &str, body: &str) -> (u16, String) {
        let (method, path, body) = (method.to_string(), path.to_string(), body.to_string());
        let (status, text) = respond(&Request { method, path, body });
        (status[..3].parse().unwrap(), text)
    }

    /// Uses only failpoints that no other test uses.
    #[test]
    fn points_are_set_looked_at_and_cleared() {
        let (status, all) = ask("GET", "/", "");
        assert_eq!((status, all.lines().count()), (200, NAMES.len()));
        assert!(all.contains("\nraftBeforeSave=\n"), "{all}");
        assert_eq!(ask("PUT", "/raftBeforeSave", "sleep(5)"), (204, String::new()));
        assert_eq!(ask("GET", "/raftBeforeSave", ""), (200, "sleep(5)\n".into()));
        assert_eq!(ask("GET", "/raftBeforeSave/count", ""), (200, "0".into()));
        assert_eq!(ask("PUT", "/failpoints", "raftBeforeSave=off;raftAfterSave=panic").0, 204);
        assert!(ask("GET", "/", "").1.contains("\nraftAfterSave=panic\n"));
        assert_eq!(ask("DELETE", "/raftAfterSave", "").0, 204);
        assert_eq!(ask("DELETE", "/raftBeforeSave", "").0, 204);
        let disabled = "failpoint: failpoint is disabled\n";
        assert_eq!(
            ask("DELETE", "/raftBeforeSave", ""),
            (400, format!("failed to delete failpoint {disabled}"))
        );
        assert_eq!(ask("GET", "/raftBeforeSave", ""), (404, format!("failed to GET: {disabled}")));
        assert_eq!(ask("GET", "/raftBeforeSave/count", "").0, 500);
        assert_eq!(ask("GET", "/nowhere/count", "").0, 404);
        assert_eq!(ask("PUT", "/nowhere", "panic").0, 400);
        assert_eq!(ask("PUT", "/raftBeforeSave", "explode").0, 400);
        assert_eq!(ask("POST", "/raftBeforeSave", "panic").0, 405);
    }

    #[test]
    fn a_client_is_answered_over_a_socket() {
        let addresses = ["[::1]:0", "127.0.0.1:0"].map(|address| address.parse().unwrap()).to_vec();
        let listener = bind(addresses).unwrap();
        assert!(listener.local_addr().unwrap().is_ipv4());
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let served = std::thread::spawn(move || answer(&listener.accept().unwrap().0));
        let body = "sleep(\"1s\")";
        write!(
            client,
            "PUT /walAfterSync HTTP/1.1\r\nHost: x\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let mut answered = String::new();
        client.read_to_string(&mut answered).unwrap();
        served.join().unwrap().unwrap();
        assert!(answered.starts_with("HTTP/1.1 204 No Content\r\n"), "{answered}");
        assert_eq!(points::status("walAfterSync").unwrap().0, body);
        points::clear("walAfterSync").unwrap();
    }
}
