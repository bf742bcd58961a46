//! Tests rotating the certificates and the CA of a cluster under load. No client may notice.

use std::cell::{Cell, RefCell};
use std::io;
use std::process::Command;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pki::{Authority, Issued, Leaf};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use crate::kit::deadlines::TIMEOUT;
use crate::kit::deck::{Deck, client_config};
use crate::kit::manual::command;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::secure::{Connector, Secure};
use crate::kit::rig::{run, wait_for};

const MEMBERS: [Node; 3] = [0, 1, 2];
/// Requests that each client has answered between two steps.
const STEP: u64 = 15;

/// The current CAs and certificate of the clients, which each new connection uses.
#[derive(Clone)]
struct Current(Arc<Mutex<Arc<ClientConfig>>>);

impl Current {
    fn new(config: Arc<ClientConfig>) -> Current {
        Current(Arc::new(Mutex::new(config)))
    }

    fn set(&self, config: Arc<ClientConfig>) {
        *self.0.lock().unwrap() = config;
    }

    fn connector(&self) -> Connector {
        let current = self.0.clone();
        Connector::new(move || current.lock().unwrap().clone())
    }
}

/// The state that all clients share.
#[derive(Default)]
struct Load {
    stop: Cell<bool>,
    /// The member whose clients rest.
    resting: Cell<Option<Node>>,
    failures: RefCell<Vec<String>>,
    clients: RefCell<Vec<Rc<Seat>>>,
}

/// A client: the member that it uses, and its progress.
struct Seat {
    node: Node,
    key: String,
    connector: Connector,
    reconnects: bool,
    puts: Cell<u64>,
    rests: Cell<bool>,
}

impl Load {
    fn start(
        self: &Rc<Self>,
        cluster: &Cluster,
        node: Node,
        name: &str,
        current: &Current,
    ) -> JoinHandle<()> {
        let mailbox = Rc::new(Seat {
            node,
            key: format!("{name}-{node}"),
            connector: current.connector(),
            reconnects: name == "reconnecting",
            puts: Cell::new(0),
            rests: Cell::new(false),
        });
        self.clients.borrow_mut().push(mailbox.clone());
        let (load, port) = (self.clone(), cluster.members[node].client_port);
        tokio::task::spawn_local(async move {
            let connect = || Client::new(port, TIMEOUT, Some(mailbox.connector.clone()));
            let mut client = connect();
            while !load.stop.get() {
                mailbox.rests.set(load.resting.get() == Some(mailbox.node));
                if mailbox.rests.get() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    continue;
                }
                if mailbox.reconnects {
                    client = connect();
                }
                let number = mailbox.puts.get() + 1;
                match client.put(&mailbox.key, number.to_string()).await {
                    Ok(_) => mailbox.puts.set(number),
                    Err(error) => {
                        load.failures
                            .borrow_mut()
                            .push(format!("{} {number}: {error}", mailbox.key));
                        return;
                    }
                }
            }
        })
    }

    /// Waits until every client that does not rest has had [`STEP`] more answers.
    async fn step(&self) {
        let before: Vec<u64> =
            self.clients.borrow().iter().map(|mailbox| mailbox.puts.get()).collect();
        wait_for("every client to go on", || async {
            self.check();
            let clients = self.clients.borrow();
            let behind = clients.iter().zip(&before).filter(|(mailbox, before)| {
                self.resting.get() != Some(mailbox.node) && mailbox.puts.get() < **before + STEP
            });
            match behind.count() {
                0 => Ok(()),
                n => Err(format!("{n} clients wait")),
            }
        })
        .await;
    }

    /// Lets the clients of `node` finish their work and rest. With `None`, all clients work.
    async fn rest(&self, node: Option<Node>) {
        self.resting.set(node);
        wait_for("clients to rest", || async {
            let clients = self.clients.borrow();
            let at_work = |mailbox: &&Rc<Seat>| mailbox.rests.get() != (node == Some(mailbox.node));
            match clients.iter().filter(at_work).count() {
                0 => Ok(()),
                n => Err(format!("{n} of them are not there yet")),
            }
        })
        .await;
    }

    fn check(&self) {
        assert_eq!(*self.failures.borrow(), Vec::<String>::new(), "requests failed");
    }
}

/// A handshake and a request without the client library, so that a test can check a port at any
/// time. Returns the certificate that the port shows, if it responds.
async fn probe(port: u16, config: &Arc<ClientConfig>) -> io::Result<CertificateDer<'static>> {
    let mut http1 = (**config).clone();
    http1.alpn_protocols = vec![b"http/1.1".to_vec()];
    let http1 = Arc::new(http1);
    let mut stream = Connector::new(move || http1.clone()).connect(port).await?;
    // A refused client certificate shows only now: the client is through before the server is.
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n").await?;
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer).await;
    if !answer.starts_with(b"HTTP/1.1 200") {
        let text = String::from_utf8_lossy(&answer).into_owned();
        return Err(read.err().unwrap_or_else(|| io::Error::other(text)));
    }
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first().cloned());
    Ok(shown.expect("a server shows a certificate"))
}

/// Waits until every port of every member is seen by `config` as `wanted` says.
pub async fn all_ports(
    cluster: &Cluster,
    what: &str,
    config: &Arc<ClientConfig>,
    wanted: impl Fn(io::Result<CertificateDer<'static>>) -> bool,
) {
    for node in MEMBERS {
        let member = &cluster.members[node];
        for port in [member.client_port, member.peer_port] {
            wait_for(what, || async {
                let seen = probe(port, config).await;
                let shown = format!("port {port} of member {node}: {seen:?}");
                if wanted(seen) { Ok(()) } else { Err(shown) }
            })
            .await;
        }
    }
}

/// Breaks every connection between members, one member after the other, so that all connections are
/// made anew. The clients of the member that is cut off rest, because their requests would be lost.
async fn reconnect_all(cluster: &mut Cluster, load: &Load) {
    // The leader's turn is left out: without their leader, the others lose requests whatever the
    // certificates are. The leader's connections break together with those of the others.
    let leader = cluster.leader().await;
    for node in MEMBERS.into_iter().filter(|node| *node != leader) {
        let others: Vec<Node> = MEMBERS.into_iter().filter(|other| *other != node).collect();
        load.rest(Some(node)).await;
        cluster.net.part(&[node], &others);
        load.step().await;
        cluster.net.heal();
        cluster.wait_serving(node).await;
        load.rest(None).await;
        load.step().await;
    }
}

pub fn der(issued: &Issued) -> CertificateDer<'static> {
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(issued.chain.as_bytes()).unwrap()
}

/// Carries out the manual's command that contains `words`, on the files of the members.
fn replace(deck: &Deck, words: &str, changes: &[(&str, &str)]) -> String {
    let command = command("Renewing", words, changes);
    let output =
        Command::new("sh").args(["-c", &command]).current_dir(deck.path()).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn ca_and_certificates_are_replaced_under_load_and_no_request_fails() {
    needs::require!(Slow);
    let deck = Deck::new();
    let new_root = Authority::new("new root of the test");
    let new_signer = new_root.intermediate("new signer of the test");
    let old_pem = deck.root.pem.clone();
    let both_pem = format!("{old_pem}{}", new_root.pem);
    let new_member = new_signer.issue(&Leaf::named("member"));
    let new_user = new_signer.issue(&Leaf::client("user"));
    let old_user = client_config(&both_pem, Some(&deck.user));
    // The client accepts any member, so the result depends only on the members.
    let new_user_trusting_all = client_config(&both_pem, Some(&new_user));

    run(async {
        let current = Current::new(client_config(&old_pem, Some(&deck.user)));
        let mut options = deck.options();
        options.secure = Some(Secure { client: Some(current.connector()), peers: true });
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let load = Rc::<Load>::default();
        let mut clients = Vec::new();
        for node in MEMBERS {
            clients.push(load.start(&cluster, node, "steady", &current));
            clients.push(load.start(&cluster, node, "reconnecting", &current));
        }
        load.step().await;

        // Members trust both CAs, then so do clients.
        pki::replace(&deck.path().join("new-ca.crt"), new_root.pem.as_bytes());
        replace(&deck, "both.crt", &[]);
        all_ports(&cluster, "members to trust both", &new_user_trusting_all, |seen| seen.is_ok())
            .await;
        current.set(client_config(&both_pem, Some(&deck.user)));
        load.step().await;
        reconnect_all(&mut cluster, &load).await;

        // First the members show the new CA's certificates, then the clients do.
        new_member.write(deck.path(), "new");
        replace(&deck, "mv new.crt", &[("server.crt", "member.crt"), ("server.key", "member.key")]);
        if needs::Need::Openssl.is_met() {
            assert!(
                replace(&deck, "-enddate", &[("server.crt", "member.crt")])
                    .starts_with("notAfter=")
            );
        }
        let shown = der(&new_member);
        all_ports(&cluster, "members to show the new certificate", &old_user, |seen| {
            seen.is_ok_and(|certificate| certificate == shown)
        })
        .await;
        load.step().await;
        reconnect_all(&mut cluster, &load).await;
        current.set(new_user_trusting_all.clone());
        load.step().await;

        // The old CA is not trusted any more.
        replace(&deck, "mv new-ca.crt", &[]);
        all_ports(&cluster, "members to refuse the old", &old_user, |seen| seen.is_err()).await;
        current.set(client_config(&new_root.pem, Some(&new_user)));
        load.step().await;
        reconnect_all(&mut cluster, &load).await;
        load.step().await;

        load.stop.set(true);
        for client in clients {
            client.await.unwrap();
        }
        load.check();
        for mailbox in load.clients.take() {
            let connected = mailbox.connector.connected() as u64;
            let expected = if mailbox.reconnects { mailbox.puts.get() } else { 1 };
            assert_eq!(connected, expected, "{}", mailbox.key);
            let kept = cluster.client(mailbox.node).get(&mailbox.key).await.unwrap().unwrap();
            assert_eq!(kept.value, mailbox.puts.get().to_string().into_bytes(), "{}", mailbox.key);
        }
        let revision = cluster.client(0).revision().await.unwrap();
        cluster.equal_hashes(&MEMBERS, revision).await;
    });
}
