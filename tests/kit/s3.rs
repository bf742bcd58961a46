//! Runs real S3 servers on loopback, and a proxy in front of them that injects store and network
//! faults.
//!
//! A test begins with `needs::require!(S3Servers)`, and passes [`CREDENTIALS`] to each program in
//! an otherwise cleared environment.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use seeded::Random;
use tempfile::{TempDir, TempPath};

use crate::kit::Process;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::ports::{free_address, free_listener, free_port};
use crate::kit::process::{TIMEOUT, wait_for};

const KEY_ID: &str = "test-key-id";
pub const SECRET: &str = "test-secret-0f3c9a71";
pub const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)];
/// The only key in the KMS of MinIO.
pub const KMS_KEY: &str = "backup-key";
const BUCKET: &str = "backups";

/// The URL of a prefix in the bucket of the server or proxy at `endpoint`.
pub fn url(endpoint: SocketAddr, prefix: &str) -> String {
    format!("s3://{BUCKET}/{prefix}?endpoint=http://{endpoint}&region=us-east-1")
}

/// A server with an empty bucket. It ends with this value.
pub struct S3Server {
    pub address: SocketAddr,
    _process: Process,
    _dir: TempDir,
    /// No flag moves these files of SeaweedFS, and a kill leaves them.
    _sockets: Vec<TempPath>,
}

impl S3Server {
    pub fn minio() -> S3Server {
        S3Server::minio_with(None)
    }

    /// `certificates` is a directory of [`self_signed`].
    pub fn minio_with(certificates: Option<&Path>) -> S3Server {
        let (mut command, address) = (Command::new(needs::path("minio")), free_address());
        command.env_clear().env("MINIO_ROOT_USER", KEY_ID).env("MINIO_ROOT_PASSWORD", SECRET);
        let to_its_makers = ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"];
        command.envs(to_its_makers.map(|name| (name, "off")));
        command.args(["server", "--quiet", &format!("--address={address}")]);
        command.env("MINIO_KMS_SECRET_KEY", format!("{KMS_KEY}:{}=", "A".repeat(43)));
        command.arg("--certs-dir").arg(certificates.unwrap_or("certs".as_ref())).arg("data");
        S3Server::start(command, address, certificates)
    }

    pub fn seaweedfs() -> S3Server {
        let (mut command, address) = (Command::new(needs::path("weed")), free_address());
        command.env_clear().envs(CREDENTIALS).args(["-logtostderr", "server", "-dir=data", "-s3"]);
        command.args(["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=100", "-s3.port.iceberg=0"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        command.arg(format!("-s3.port={}", address.port()));
        for part in ["master", "volume", "filer"] {
            command.arg(format!("-{part}.port={}", free_port()));
        }
        let sockets = ["master", "volume", "filer", "s3"].map(|part| {
            let port = free_port();
            command.arg(format!("-{part}.port.grpc={port}"));
            TempPath::try_from_path(format!("/tmp/seaweedfs-{part}-grpc-{port}.sock")).unwrap()
        });
        S3Server { _sockets: sockets.into(), ..S3Server::start(command, address, None) }
    }

    fn start(mut command: Command, address: SocketAddr, certificates: Option<&Path>) -> S3Server {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("data")).unwrap();
        command.current_dir(dir.path()).env("HOME", dir.path());
        let log = dir.path().join("log");
        let mut process = Process::spawn(command, &log);
        wait_for("the S3 server to take an object", || {
            let said = || std::fs::read_to_string(&log).unwrap();
            assert_eq!(process.ended(), None, "{}", said());
            TcpStream::connect(address).map_err(|error| format!("{error}: {}", said()))?;
            // The bucket may be there from the last try.
            put(address, certificates, BUCKET, "").ok();
            put(address, certificates, &format!("{BUCKET}/ready"), "yes")
        });
        S3Server { address, _process: process, _dir: dir, _sockets: Vec::new() }
    }
}

/// A directory with `public.crt` and `private.key`, as most guides make them: the certificate is
/// also a CA.
pub fn self_signed() -> TempDir {
    let (dir, mut openssl) = (tempfile::tempdir().unwrap(), Command::new(needs::path("openssl")));
    let args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout private.key -out public.crt \
                -subj /CN=store -addext subjectAltName=IP:127.0.0.1";
    let output = openssl.args(args.split(' ')).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    dir
}

fn put(
    server: SocketAddr,
    certificates: Option<&Path>,
    path: &str,
    body: &str,
) -> Result<(), String> {
    let mut curl = Command::new(needs::path("curl"));
    curl.env_clear().args(["--disable", "--silent", "--fail-with-body", "--max-time", "20"]);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY_ID}:{SECRET}")]);
    curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--request", "PUT"]);
    curl.args(["--header", "content-type: text/plain", "--data-binary", body]);
    curl.args(certificates.iter().flat_map(|dir| ["--cacert".into(), dir.join("public.crt")]));
    let scheme = if certificates.is_some() { "https" } else { "http" };
    let output = curl.arg(format!("{scheme}://{server}/{path}")).output().unwrap();
    output.status.success().then_some(()).ok_or(format!("{output:?}"))
}

/// What the proxy does with a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    None,
    InternalError,
    SlowDown,
    AccessDenied,
    /// The connection ends, and the store never sees the request.
    CutRequest,
    /// The store takes the request, and the connection ends without a reply.
    LostReply,
    /// The store takes the request, and the connection ends within the reply.
    CutReply,
    /// The store takes the request, and the client gets a 500.
    ErrorAfterwards,
    /// No reply, until the faults are set anew.
    Hang,
    /// A put succeeds although its condition has failed.
    IgnoredCondition,
    NotImplemented,
    /// The 404 of a reverse proxy whose backend is away.
    NotFound,
    /// A missing object gets 403, as for a user who may not list.
    DeniedIfMissing,
    Archived,
    /// A listing also has keys that AWS allows, and MinIO does not.
    OddNames,
}

/// An HTTP proxy before an [`S3Server`]. Each connection carries one request.
pub struct S3Proxy {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

struct State {
    faults: Vec<Fault>,
    random: Random,
    /// The faults of the next puts, the first at the end.
    next_puts: Vec<Fault>,
    /// While faults thin out: the requests that pass after the latest one, and how many are left.
    quiet: Option<(u32, u32)>,
    hanging: Vec<TcpStream>,
    rule: fn(&str) -> Option<Fault>,
}

impl State {
    fn draw(&mut self) -> Fault {
        let fault = self.random.pick(&self.faults);
        let Some((run, left)) = &mut self.quiet else { return fault };
        if *left > 0 {
            *left -= 1;
            return Fault::None;
        }
        if fault != Fault::None {
            *run += 4;
            *left = *run;
        }
        fault
    }
}

impl S3Proxy {
    pub fn before(server: &S3Server, seed: u64) -> S3Proxy {
        let (listener, server) = (free_listener(), server.address);
        let (faults, random) = (vec![Fault::None], Random::new(seed));
        let (next_puts, hanging) = (Vec::new(), Vec::new());
        let state = State { faults, random, next_puts, quiet: None, hanging, rule: |_| None };
        let (address, state) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(state)));
        let shared = Arc::downgrade(&state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(state) = shared.upgrade() else { return };
                // A client that is killed breaks its connection.
                std::thread::spawn(move || serve(client, server, &state).ok());
            }
        });
        S3Proxy { address, state }
    }

    /// From now on, each request draws one of `faults`.
    pub fn set(&self, faults: &[Fault]) {
        let mut state = self.state.lock().unwrap();
        (state.faults, state.hanging, state.quiet) = (faults.to_vec(), Vec::new(), None);
    }

    /// Like [`Self::set`], but each fault is followed by a longer run of requests that pass. So
    /// work that starts over after a failure ends after a few tries, and not only with some
    /// probability.
    pub fn set_thinning(&self, faults: &[Fault]) {
        self.set(faults);
        self.state.lock().unwrap().quiet = Some((0, 0));
    }

    /// The next puts meet these faults in turn, instead of drawing one.
    pub fn set_for_puts(&self, faults: &[Fault]) {
        self.state.lock().unwrap().next_puts = faults.iter().rev().copied().collect();
    }

    /// From now on, `rule` chooses a fault by the line and the headers of a request, or leaves it
    /// to the draw.
    pub fn set_rule(&self, rule: fn(&str) -> Option<Fault>) {
        self.state.lock().unwrap().rule = rule;
    }

    /// How many of those faults have met no put yet.
    pub fn faults_left(&self) -> usize {
        self.state.lock().unwrap().next_puts.len()
    }
}

impl Drop for S3Proxy {
    /// Wakes the listener's thread, which ends.
    fn drop(&mut self) {
        TcpStream::connect_timeout(&self.address, ATTEMPT).ok();
    }
}

fn serve(mut client: TcpStream, server: SocketAddr, state: &Mutex<State>) -> io::Result<()> {
    client.set_read_timeout(Some(TIMEOUT))?;
    let (mut from, mut head) = (BufReader::new(&client), String::new());
    while !head.ends_with("\r\n\r\n") {
        if from.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let mut body = vec![0; crate::kit::page::body_length(&head).unwrap_or(0)];
    from.read_exact(&mut body)?;
    let ask = || {
        let (mut store, mut reply) = (TcpStream::connect(server)?, Vec::new());
        // SeaweedFS sometimes leaves a request unanswered. The client has to retry it while the
        // test still waits.
        store.set_read_timeout(Some(5 * ATTEMPT))?;
        let head = format!("{}\r\nConnection: close\r\n\r\n", head.trim_end());
        let sent = store.write_all(&[head.as_bytes(), &body].concat());
        // A store that refuses a put without reading its body resets the connection after its
        // reply, which fails the write of a large body, or else the read. Dropping that reply would
        // fail each repetition of the put as well.
        match store.read_to_end(&mut reply) {
            Ok(_) if !reply.is_empty() => Ok(reply),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset && !reply.is_empty() => {
                Ok(reply)
            }
            read => sent.and(read).map(|_| reply),
        }
    };
    let fault = {
        let state = &mut *state.lock().unwrap();
        let planned = state.next_puts.pop_if(|_| head.starts_with("PUT "));
        let fault = planned.or((state.rule)(&head)).unwrap_or_else(|| state.draw());
        if fault == Fault::Hang {
            state.hanging.push(client);
            return Ok(());
        }
        fault
    };
    // As AWS does for a wrong signature, an error repeats the request.
    let error = |status, code: &str| {
        let message = "<Message>injected</Message>";
        let request = format!("<CanonicalRequest>{head}</CanonicalRequest>");
        reply(status, &format!("<Error><Code>{code}</Code>{message}{request}</Error>"))
    };
    let internal_error = || error("500 Internal Server Error", "InternalError");
    client.write_all(&match fault {
        Fault::None => ask()?,
        Fault::InternalError => internal_error(),
        Fault::SlowDown => error("503 Slow Down", "SlowDown"),
        Fault::AccessDenied => error("403 Forbidden", "AccessDenied"),
        Fault::NotImplemented => error("501 Not Implemented", "NotImplemented"),
        Fault::NotFound => reply("404 Not Found", "404 page not found"),
        Fault::DeniedIfMissing => match ask()? {
            missing if missing.starts_with(b"HTTP/1.1 404") => {
                error("403 Forbidden", "AccessDenied")
            }
            other => other,
        },
        Fault::Archived => error("403 Forbidden", "InvalidObjectState"),
        Fault::OddNames => reply("200 OK", &with_odd_names(&String::from_utf8_lossy(&ask()?))),
        Fault::CutRequest | Fault::Hang => Vec::new(),
        Fault::LostReply => ask().map(|_| Vec::new())?,
        Fault::CutReply => ask().map(|whole| whole[..whole.len().saturating_sub(20)].to_vec())?,
        Fault::ErrorAfterwards => ask().map(|_| internal_error())?,
        Fault::IgnoredCondition => match ask()? {
            refusal if refusal.starts_with(b"HTTP/1.1 412") => reply("200 OK", ""),
            other => other,
        },
    })
}

fn with_odd_names(reply: &str) -> String {
    let listing = reply.split_once("\r\n\r\n").unwrap().1;
    let prefix = listing.split_once("<Prefix>").unwrap().1.split('<').next().unwrap();
    let odd = format!(
        "<CommonPrefixes><Prefix>{prefix}/</Prefix></CommonPrefixes><Contents><Key>{prefix}Icon&#xD;</Key>\
         <Size>1</Size><LastModified>2026-12-24T17:00:00Z</LastModified></Contents></ListBucketResult>"
    );
    listing.replace("</ListBucketResult>", &odd)
}

fn reply(status: &str, body: &str) -> Vec<u8> {
    let headers = format!("Connection: close\r\nETag: \"0\"\r\nContent-Length: {}", body.len());
    format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").into_bytes()
}
