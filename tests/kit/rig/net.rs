//! The network between members: a proxy in front of each member's peer port, and a rule for each
//! ordered pair of members.
//!
//! A connection carries bytes both ways, and a raft stream's data flows from the dialled member to
//! the dialler. The rule for (a, b) therefore applies to all bytes from a to b, whichever of the
//! two dialled the connection. Cutting only that direction gives an asymmetric partition.
//!
//! The kernel's socket tables reveal which member dialled: the source port identifies a socket, and
//! the socket identifies a member's process. This also works for requests that name no sender
//! (`/version`, `/members`, probes).
//!
//! The rules have these effects on a TCP connection:
//! - cut: the proxy stops reading from the sender, as if no packet got through, and both ends
//!   notice by their timeouts. When the link is restored, cut connections are reset, so withheld
//!   bytes are lost rather than delayed. A connection made while the link is cut looks open to the
//!   dialler, but gets no response.
//! - reset: connections are reset at once, and so is each new one, as when a proxy restarts.
//! - delay: each chunk is delivered late by the given time.
//! - loss: a lost packet loses no bytes, but holds back all later bytes until it is retransmitted,
//!   after 200 ms, then 400 ms, then 800 ms. A new connection whose first packets are lost is
//!   refused.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use bytes::BufMut;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use seeded::Random;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The rule for the bytes from one member to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rule {
    pub cut: bool,
    pub reset: bool,
    pub delay: Duration,
    /// The share of packets, and of new connections, that are lost.
    pub loss_percent: u64,
    /// The most that each connection carries, or 0 for no limit.
    pub bytes_per_second: u64,
}

/// A member, by its number in the cluster.
pub type Node = usize;

/// Stands for all processes that are no members and may reach peer URLs. No rule holds for them,
/// unless a test sets one.
pub const GUEST: Node = Node::MAX;

#[derive(Default, Debug)]
struct Rules {
    /// A link that is missing here has no rule.
    links: HashMap<(Node, Node), Rule>,
}

struct State {
    rules: watch::Sender<Rules>,
    /// The processes of members that run, and of guests.
    processes: RwLock<HashMap<u32, Node>>,
    random: Mutex<Random>,
    resets: AtomicUsize,
}

/// The network; it ends with this value.
pub struct Net {
    state: Arc<State>,
    /// The proxies run on their own thread, so that a busy test does not delay them.
    runtime: tokio::runtime::Handle,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Net {
    pub fn new(seed: u64) -> Net {
        let state = Arc::new(State {
            rules: watch::Sender::new(Rules::default()),
            processes: RwLock::default(),
            random: Mutex::new(Random::new(seed)),
            resets: AtomicUsize::new(0),
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let handle = runtime.handle().clone();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let run = move || {
            // The sender is dropped or it sends: either way it is the end.
            runtime.block_on(stopped).ok();
        };
        let thread = std::thread::Builder::new().name("net".to_string()).spawn(run).unwrap();
        Net { state, runtime: handle, stop: Some(stop), thread: Some(thread) }
    }

    /// Puts a proxy in front of `target`, member `node`'s peer port; returns where it listens.
    pub fn proxy(&self, node: Node, target: SocketAddr) -> SocketAddr {
        let listener = crate::kit::ports::free_listener();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let state = self.state.clone();
        self.runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            loop {
                let (dialler, from) = listener.accept().await.unwrap();
                tokio::spawn(serve(state.clone(), dialler, from, node, target));
            }
        });
        address
    }

    /// Starts the process of member `node`. New connections wait meanwhile: the process may dial
    /// before its ID is known here, and would be taken for a stranger.
    pub fn starts<P>(&self, node: Node, start: impl FnOnce() -> P, id: fn(&P) -> u32) -> P {
        let mut processes = self.state.processes.write().unwrap();
        let process = start();
        processes.insert(id(&process), node);
        process
    }

    /// Notes that the process of member `node` has ended.
    pub fn ended(&self, node: Node) {
        self.state.processes.write().unwrap().retain(|_, of| *of != node);
    }

    /// Lets process `id` reach the members' peer URLs, though it is no member.
    pub fn admit(&self, id: u32) {
        self.state.processes.write().unwrap().insert(id, GUEST);
    }

    /// Changes the rule of what goes from `from` to `to`.
    pub fn set(&self, from: Node, to: Node, rule: Rule) {
        self.state.rules.send_modify(|rules| {
            rules.links.insert((from, to), rule);
        });
    }

    /// The same rule for both directions between any two of `nodes`.
    pub fn set_all(&self, nodes: usize, rule: Rule) {
        self.state.rules.send_modify(|rules| {
            for from in 0..nodes {
                for to in (0..nodes).filter(|to| *to != from) {
                    rules.links.insert((from, to), rule);
                }
            }
        });
    }

    /// Cuts the links from any of `from` to any of `to`, but not the way back.
    pub fn cut(&self, from: &[Node], to: &[Node]) {
        self.state.rules.send_modify(|rules| {
            for &from in from {
                for &to in to {
                    rules.links.entry((from, to)).or_default().cut = true;
                }
            }
        });
    }

    /// Cuts everything between `these` and `those`.
    pub fn part(&self, these: &[Node], those: &[Node]) {
        self.cut(these, those);
        self.cut(those, these);
    }

    /// The number of connections that rules have reset so far.
    pub fn resets(&self) -> usize {
        self.state.resets.load(Ordering::Relaxed)
    }

    /// Takes all rules away.
    pub fn heal(&self) {
        self.state.rules.send_modify(|rules| rules.links.clear());
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

impl State {
    fn lost(&self, percent: u64) -> bool {
        percent > 0 && self.random.lock().unwrap().percent(percent)
    }

    /// The time that losses hold a piece back, until a repetition of the packet arrives.
    fn retransmission(&self, percent: u64) -> Duration {
        let mut held = Duration::ZERO;
        for timeout_ms in [200, 400, 800] {
            if !self.lost(percent) {
                break;
            }
            held += Duration::from_millis(timeout_ms);
        }
        held
    }

    /// The member, or the guest, whose process has the socket that is connected from `from` to
    /// `to`.
    fn dialler(&self, from: SocketAddr, to: SocketAddr) -> Option<Node> {
        let processes = self.processes.read().unwrap().clone();
        let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else { return None };
        let inode = inode_of(from, to).ok().or_else(|| inode_in_table(from, to))?;
        let link = format!("socket:[{inode}]");
        processes.into_iter().find(|(id, _)| holds(*id, &link)).map(|(_, node)| node)
    }
}

/// The inode of this machine's TCP socket at `local` that is connected to `remote`, by
/// sock_diag(7).
fn inode_of(local: SocketAddrV4, remote: SocketAddrV4) -> nix::Result<u32> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const ANY: u32 = u32::MAX;
    let mut ask = Vec::with_capacity(72);
    ask.put_u32_ne(72);
    ask.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    ask.put_u16_ne(libc::NLM_F_REQUEST as u16);
    // Sequence number and sender: there is one question on this socket.
    ask.put_u64_ne(0);
    ask.put_slice(&[libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    // Of any state.
    ask.put_u32_ne(ANY);
    ask.put_u16(local.port());
    ask.put_u16(remote.port());
    for end in [local, remote] {
        ask.put_slice(&end.ip().octets());
        ask.put_bytes(0, 12);
    }
    // On any device, with any cookie.
    ask.put_u32_ne(0);
    ask.put_u32_ne(ANY);
    ask.put_u32_ne(ANY);

    let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag);
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    send(socket.as_raw_fd(), &ask, MsgFlags::empty())?;
    let mut answer = [0; 512];
    let length = recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty())?;
    // Anything else is an error: there is no such socket, or the kernel does not answer such
    // questions.
    if length < 88 || answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(Errno::ENOENT);
    }
    Ok(u32::from_ne_bytes(answer[84..88].try_into().expect("4 bytes")))
}

/// Like [`inode_of`], but from the table of all sockets, which takes the kernel some milliseconds.
fn inode_in_table(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    // The address in the form of the table: a number in this machine's byte order.
    let text = |end: SocketAddrV4| {
        format!("{:08X}:{:04X}", u32::from_ne_bytes(end.ip().octets()), end.port())
    };
    let (local, remote) = (text(local), text(remote));
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    table.lines().find_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let found = fields.nth(1)? == local && fields.next()? == remote;
        // Before the inode: state, queues, timer, retransmits, user, timeout. Without an owner it
        // is 0.
        let inode = fields.nth(6)?;
        (found && inode != "0").then(|| inode.parse().ok())?
    })
}

/// Whether a process has an open file whose link reads `link`.
fn holds(process: u32, link: &str) -> bool {
    let Ok(files) = std::fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    files
        .flatten()
        .any(|file| std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == link))
}

/// Carries one connection, from `from` to member `node`, whose peer port is `target`.
async fn serve(
    state: Arc<State>,
    mut dialler: TcpStream,
    from: SocketAddr,
    node: Node,
    target: SocketAddr,
) {
    let Ok(proxy) = dialler.local_addr() else { return };
    let lookup = state.clone();
    let looked_up = tokio::task::spawn_blocking(move || lookup.dialler(from, proxy)).await;
    // No process has the connection: it is closed already, or comes from a stranger.
    let Some(peer) = looked_up.expect("reading the tables does not panic") else { return };
    let rule = rule_of(&state.rules.borrow(), peer, node);
    if state.lost(rule.loss_percent) {
        return;
    }
    let Ok(mut member) = TcpStream::connect(target).await else { return };
    if dialler.set_nodelay(true).is_err() || member.set_nodelay(true).is_err() {
        return;
    }
    let (dialler_reads, dialler_writes) = dialler.split();
    let (member_reads, member_writes) = member.split();
    let there = carry(&state, (peer, node), dialler_reads, member_writes);
    let back = carry(&state, (node, peer), member_reads, dialler_writes);
    // An error of one direction ends both. After an orderly end of one direction, the other may go
    // on.
    let ended = tokio::try_join!(there, back);
    if ended.is_err_and(|error| error.kind() == WAS_CUT) {
        // These connections end with a reset, not in order. This call fails only if the socket is
        // gone.
        dialler.set_zero_linger().ok();
        member.set_zero_linger().ok();
        state.resets.fetch_add(1, Ordering::Relaxed);
    }
}

/// The error of a connection whose link was cut; no read or write on the loopback device has it.
const WAS_CUT: io::ErrorKind = io::ErrorKind::HostUnreachable;

fn rule_of(rules: &Rules, from: Node, to: Node) -> Rule {
    rules.links.get(&(from, to)).copied().unwrap_or_default()
}

/// Carries bytes one way until their end; an error asks for the connection to be reset.
async fn carry(
    state: &State,
    (from, to): (Node, Node),
    reads: ReadHalf<'_>,
    writes: WriteHalf<'_>,
) -> io::Result<()> {
    // The bound of the bytes in a delayed link. etcd's streams send pieces of 4 KiB and more.
    let (sender, receiver) = mpsc::channel(256);
    tokio::try_join!(take(state, (from, to), reads, sender), deliver(writes, receiver))?;
    Ok(())
}

async fn take(
    state: &State,
    (from, to): (Node, Node),
    mut reads: ReadHalf<'_>,
    sender: mpsc::Sender<(Instant, Vec<u8>)>,
) -> io::Result<()> {
    let mut rules = state.rules.subscribe();
    let mut buffer = vec![0; 64 * 1024];
    let mut last = Instant::now();
    loop {
        let rule = rule_of(&rules.borrow_and_update(), from, to);
        if rule.reset {
            return Err(WAS_CUT.into());
        }
        if rule.cut {
            let back = rules.wait_for(|rules| !rule_of(rules, from, to).cut).await;
            // Without a network there is no connection either.
            back.map_err(io::Error::other)?;
            return Err(WAS_CUT.into());
        }
        let taken = tokio::select! {
            biased;
            changed = rules.changed() => {
                changed.map_err(io::Error::other)?;
                continue;
            }
            taken = reads.read(&mut buffer) => taken?,
        };
        if taken == 0 {
            return Ok(());
        }
        if rule.bytes_per_second > 0 {
            let takes = Duration::from_secs_f64(taken as f64 / rule.bytes_per_second as f64);
            tokio::time::sleep(takes).await;
        }
        let due = Instant::now() + rule.delay + state.retransmission(rule.loss_percent);
        last = last.max(due);
        if sender.send((last, buffer[..taken].to_vec())).await.is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

async fn deliver(
    mut writes: WriteHalf<'_>,
    mut pieces: mpsc::Receiver<(Instant, Vec<u8>)>,
) -> io::Result<()> {
    while let Some((due, piece)) = pieces.recv().await {
        // A timer takes a millisecond even if it is due, and each message between members would pay
        // for it.
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        }
        writes.write_all(&piece).await?;
    }
    writes.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both ends of a connection from this process, which acts as member 0, to member 1.
    async fn connected(net: &Net) -> (TcpStream, TcpStream) {
        net.starts(0, std::process::id, |id| *id);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = net.proxy(1, listener.local_addr().unwrap());
        let dialler = TcpStream::connect(proxy).await.unwrap();
        let (member, _) = listener.accept().await.unwrap();
        (dialler, member)
    }

    async fn pass(from: &mut TcpStream, to: &mut TcpStream, text: &[u8]) -> io::Result<()> {
        from.write_all(text).await?;
        let mut read = vec![0; text.len()];
        to.read_exact(&mut read).await?;
        assert_eq!(read, text);
        Ok(())
    }

    #[tokio::test]
    async fn one_way_is_cut_and_the_other_flows() {
        let net = Net::new(1);
        let (mut dialler, mut member) = connected(&net).await;
        pass(&mut dialler, &mut member, b"there").await.unwrap();
        pass(&mut member, &mut dialler, b"back").await.unwrap();
        net.cut(&[0], &[1]);
        pass(&mut member, &mut dialler, b"still").await.unwrap();
        let there = pass(&mut dialler, &mut member, b"lost");
        assert!(crate::kit::deadlines::stays_pending(there).await);
        // The withheld bytes are lost, and the connection with them.
        net.heal();
        let mut rest = Vec::new();
        let ended = member.read_to_end(&mut rest).await;
        assert!(ended.is_err() && rest.is_empty(), "{ended:?} {rest:?}");
    }

    #[tokio::test]
    async fn a_delay_and_losses_hold_back_and_keep_the_order() {
        let net = Net::new(2);
        let (mut dialler, mut member) = connected(&net).await;
        net.set(0, 1, Rule { delay: Duration::from_millis(150), ..Rule::default() });
        let started = Instant::now();
        pass(&mut dialler, &mut member, b"late").await.unwrap();
        assert!(started.elapsed() >= Duration::from_millis(150));
        net.set(0, 1, Rule { loss_percent: 50, ..Rule::default() });
        let started = Instant::now();
        for n in 0..6_u8 {
            pass(&mut dialler, &mut member, &[n, n]).await.unwrap();
        }
        assert!(started.elapsed() >= Duration::from_millis(200));
        net.heal();
        drop(dialler);
        assert!(matches!(member.read(&mut [0; 8]).await, Ok(0) | Err(_)));
    }

    #[tokio::test]
    async fn of_others_only_guests_get_through() {
        let net = Net::new(3);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = net.proxy(1, listener.local_addr().unwrap());
        let mut stranger = TcpStream::connect(proxy).await.unwrap();
        assert!(matches!(stranger.read(&mut [0; 8]).await, Ok(0) | Err(_)));
        net.admit(std::process::id());
        net.set_all(2, Rule { cut: true, ..Rule::default() });
        let mut guest = TcpStream::connect(proxy).await.unwrap();
        let (mut member, _) = listener.accept().await.unwrap();
        pass(&mut guest, &mut member, b"there").await.unwrap();
    }

    #[tokio::test]
    async fn a_member_may_dial_before_its_start_has_returned() {
        let net = Net::new(4);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = net.proxy(1, listener.local_addr().unwrap());
        let start = || {
            let early = std::net::TcpStream::connect(proxy).unwrap();
            // The proxy has time to turn it away.
            std::thread::sleep(Duration::from_millis(200));
            early
        };
        let _early = net.starts(0, start, |_| std::process::id());
        let accepted = tokio::time::timeout(super::super::TIMEOUT, listener.accept()).await;
        assert!(accepted.is_ok(), "the connection has not reached the member");
    }
}
