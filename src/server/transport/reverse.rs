//! The names of an address: from the hosts file, or else from DNS, as Go's `LookupAddr` finds them.
//!
//! The system's own call answers with a single name, although an address can have many. So it is asked last, for names
//! from other sources.

use std::ffi::CStr;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

const HOSTS: &str = "/etc/hosts";
const SERVERS: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// Servers that are asked, as many as the system's resolver has.
const SERVERS_MAX: usize = 3;
/// How often each server is asked, and how long its answer may take.
const ROUNDS: usize = 2;
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// The greatest answer in a packet, a size that all servers accept. A greater answer comes over TCP.
const PACKET_MAX: u16 = 1232;

const POINTER: u16 = 12;
const INTERNET: u16 = 1;
const OPTIONS: u8 = 41;
/// Most jumps in a name from a part of the packet to another part.
const JUMPS_MAX: usize = 16;

/// All names of an address. Blocks, until about `until`.
///
/// # Errors
/// If no name is found. The error says why.
pub fn names(ip: IpAddr, until: Instant) -> io::Result<Vec<String>> {
    let hosts = std::fs::read(HOSTS).unwrap_or_default();
    let names = in_hosts(&String::from_utf8_lossy(&hosts), ip);
    if !names.is_empty() {
        return Ok(names);
    }
    let config = std::fs::read(SERVERS).unwrap_or_default();
    match ask(&servers(&String::from_utf8_lossy(&config)), ip, until) {
        Ok(names) if !names.is_empty() => Ok(names),
        // A silent server would not answer the system's resolver either, which waits far longer.
        Err(error) if Instant::now() >= until || error.kind() == io::ErrorKind::TimedOut => {
            Err(error)
        }
        _ => Ok(vec![system_name(ip)?]),
    }
}

/// The names behind an address, on all lines of a hosts file that have it.
fn in_hosts(text: &str, ip: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in text.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if address.is_some_and(|address| address.to_canonical() == ip) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// The servers of a `resolv.conf`; the server on this machine if the file names none.
fn servers(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        Some(SocketAddr::new(address.parse().ok()?, DNS_PORT))
    };
    let mut found: Vec<_> = text.lines().filter_map(server).take(SERVERS_MAX).collect();
    if found.is_empty() {
        found.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
    }
    found
}

/// The names that the first server to answer has for an address.
fn ask(servers: &[SocketAddr], ip: IpAddr, until: Instant) -> io::Result<Vec<String>> {
    let mut failure = io::Error::other("no time is left to ask a DNS server");
    for server in servers.iter().cycle().take(ROUNDS * servers.len()) {
        let left = until.saturating_duration_since(Instant::now()).min(ANSWER_TIME);
        if left.is_zero() {
            break;
        }
        match exchange(*server, ip, left) {
            Ok(names) => return Ok(names),
            Err(error) => failure = io::Error::new(error.kind(), format!("{server}: {error}")),
        }
    }
    Err(failure)
}

fn exchange(server: SocketAddr, ip: IpAddr, within: Duration) -> io::Result<Vec<String>> {
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no random numbers"))?;
    let question = question(ip);
    let query = query(id, &question);
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    // From then on, the socket receives only packets of this server.
    socket.connect(server)?;
    socket.send(&query)?;
    let until = Instant::now() + within;
    let mut packet = [0; PACKET_MAX as usize];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;
        let length = match socket.recv(&mut packet) {
            // The time is over, or a signal came: the loop looks which.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                continue;
            }
            received => received?,
        };
        // An answer to another question is late.
        let Some(answer) = Answer::of(&packet[..length], id, &question) else { continue };
        if !answer.is_cut {
            return answer.names();
        }
        let mut stream = TcpStream::connect_timeout(&server, left)?;
        stream.set_read_timeout(Some(left))?;
        stream.write_all(&(query.len() as u16).to_be_bytes())?;
        stream.write_all(&query)?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut whole = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut whole)?;
        let answer = Answer::of(&whole, id, &question);
        return answer.ok_or_else(|| malformed("answer"))?.names();
    }
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed {what} of a DNS server"))
}

/// The question for the names of an address, as it stands in a message.
fn question(ip: IpAddr) -> Vec<u8> {
    let (labels, zone): (Vec<String>, _) = match ip {
        IpAddr::V4(ip) => (ip.octets().iter().rev().map(u8::to_string).collect(), "in-addr"),
        IpAddr::V6(ip) => {
            let halves = ip.octets().into_iter().rev().flat_map(|byte| [byte & 15, byte >> 4]);
            (halves.map(|half| format!("{half:x}")).collect(), "ip6")
        }
    };
    let mut question = Vec::new();
    for label in labels.iter().map(String::as_str).chain([zone, "arpa", ""]) {
        question.push(label.len() as u8);
        question.extend(label.as_bytes());
    }
    question.extend(POINTER.to_be_bytes());
    question.extend(INTERNET.to_be_bytes());
    question
}

fn query(id: [u8; 2], question: &[u8]) -> Vec<u8> {
    let mut query = id.to_vec();
    // The server is to ask other servers. The packet has a single question, no answers, and an addition.
    query.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
    query.extend(question);
    // The addition says how long an answer may be.
    query.extend([0, 0, OPTIONS]);
    query.extend(PACKET_MAX.to_be_bytes());
    query.extend([0; 6]);
    query
}

/// An answer to a question.
struct Answer<'a> {
    message: &'a [u8],
    code: u8,
    /// The rest did not fit into the packet.
    is_cut: bool,
    records: u16,
    /// The place where the records begin.
    at: usize,
}

impl<'a> Answer<'a> {
    fn of(message: &'a [u8], id: [u8; 2], question: &[u8]) -> Option<Self> {
        let head = message.first_chunk::<12>()?;
        let at = head.len() + question.len();
        let asked = message.get(head.len()..at)?;
        // The first bit of the flags marks an answer.
        let fits = head[..2] == id && head[2] & 0x80 != 0 && asked.eq_ignore_ascii_case(question);
        fits.then(|| Answer {
            message,
            code: head[3] & 15,
            is_cut: head[2] & 2 != 0,
            records: u16::from_be_bytes([head[6], head[7]]),
            at,
        })
    }

    fn names(&self) -> io::Result<Vec<String>> {
        match self.code {
            0 => {}
            // There is no such name.
            3 => return Ok(Vec::new()),
            code => return Err(io::Error::other(format!("DNS server answers with error {code}"))),
        }
        let (mut names, mut at) = (Vec::new(), self.at);
        for _ in 0..self.records {
            let record = self.record(at).ok_or_else(|| malformed("record"))?;
            names.extend(record.name);
            at = record.end;
        }
        Ok(names)
    }

    fn record(&self, at: usize) -> Option<Record> {
        let (_, at) = self.name(at)?;
        let head = self.message.get(at..)?.first_chunk::<10>()?;
        let number = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
        let at = at + head.len();
        let end = at + usize::from(number(8));
        self.message.get(at..end)?;
        let is_name = (number(0), number(2)) == (POINTER, INTERNET);
        // A name that no host can have is skipped.
        let name = if is_name { self.name(at)?.0 } else { None };
        Some(Record { name, end })
    }

    /// The name that begins at `at`, and the place behind it. The name is missing if no host can have it.
    fn name(&self, mut at: usize) -> Option<(Option<String>, usize)> {
        let (mut name, mut end, mut jumps, mut is_host) = (String::new(), None, 0, true);
        loop {
            let length = *self.message.get(at)?;
            match length {
                0 => {
                    let name = Some(name).filter(|name| is_host && !name.is_empty());
                    return Some((name, end.unwrap_or(at + 1)));
                }
                1..64 => {
                    let label = self.message.get(at + 1..at + 1 + usize::from(length))?;
                    is_host &= label.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'.');
                    if !name.is_empty() {
                        name.push('.');
                    }
                    name.push_str(&String::from_utf8_lossy(label));
                    at += 1 + label.len();
                }
                // The rest stands elsewhere.
                0xc0.. => {
                    jumps += 1;
                    if jumps > JUMPS_MAX {
                        return None;
                    }
                    end.get_or_insert(at + 2);
                    at = usize::from(length & 0x3f) << 8 | usize::from(*self.message.get(at + 1)?);
                }
                _ => return None,
            }
        }
    }
}

struct Record {
    name: Option<String>,
    end: usize,
}

/// The single name that the system's resolver has for an address, from any source that it is set up for.
fn system_name(ip: IpAddr) -> io::Result<String> {
    use nix::libc;
    let address = socket2::SockAddr::from(SocketAddr::new(ip, 0));
    let mut name = [0u8; libc::NI_MAXHOST as usize];
    // SAFETY: the address is valid for its length, the buffer for its own; no service is asked for.
    let code = unsafe {
        libc::getnameinfo(
            address.as_ptr().cast(),
            address.len(),
            name.as_mut_ptr().cast(),
            name.len() as libc::socklen_t,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    if code != 0 {
        // SAFETY: it answers a constant text for every code.
        let text = unsafe { CStr::from_ptr(libc::gai_strerror(code)) };
        return Err(io::Error::other(text.to_string_lossy().into_owned()));
    }
    let name = CStr::from_bytes_until_nul(&name).map_err(io::Error::other)?;
    Ok(name.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));

    #[test]
    fn all_lines_of_a_hosts_file_count() {
        let hosts = "127.0.0.1 localhost\n10.0.0.9\tnode1 a.example # b.example\n\
                     ::ffff:10.0.0.9 c.example\n#10.0.0.9 d.example\n10.0.0.99 e.example\n10.0.0.9";
        assert_eq!(in_hosts(hosts, IP), ["node1", "a.example", "c.example"]);
        assert!(in_hosts(hosts, IpAddr::from([10, 0, 0, 8])).is_empty());
    }

    #[test]
    fn servers_are_those_of_the_file() {
        let shown =
            |text: &str| -> Vec<String> { servers(text).iter().map(ToString::to_string).collect() };
        assert_eq!(
            shown("search x\n nameserver 10.0.0.1\nnameserver fd00::1 # b\n#nameserver 10.0.0.2"),
            ["10.0.0.1:53", "[fd00::1]:53"]
        );
        assert_eq!(shown(""), ["127.0.0.1:53"]);
    }

    #[test]
    fn questions_name_the_address_backwards() {
        assert_eq!(question(IP), b"\x019\x010\x010\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01");
        let v6 = question("fd00::12".parse().unwrap());
        assert!(v6.starts_with(b"\x012\x011\x010\x010"));
        assert!(v6.ends_with(b"\x010\x010\x01d\x01f\x03ip6\x04arpa\0\0\x0c\0\x01"));
    }

    /// An answer with the records given, each a type and data.
    fn answer(query: &[u8], flags: [u8; 2], records: &[(u16, &[u8])]) -> Vec<u8> {
        let question = question(IP);
        let mut answer = query[..2].to_vec();
        answer.extend([0x80 | flags[0], flags[1], 0, 1, 0, records.len() as u8, 0, 0, 0, 0]);
        answer.extend(&question);
        for (kind, data) in records {
            // The name points to the question, which begins at 12.
            answer.extend([0xc0, 12]);
            answer.extend(kind.to_be_bytes());
            answer.extend([0, 1, 0, 0, 0, 60]);
            answer.extend((data.len() as u16).to_be_bytes());
            answer.extend(*data);
        }
        answer
    }

    const NAMES: [(u16, &[u8]); 4] = [
        (POINTER, b"\x01a\x07example\0"),
        (5, b"\x01x\0"),
        // The end of this name stands in the question.
        (POINTER, b"\x01b\xc0\x1d"),
        (POINTER, b"\x03a b\0"),
    ];

    #[test]
    fn all_names_of_an_answer_count() {
        let query = query([1, 2], &question(IP));
        let names = |flags, records: &[(u16, &[u8])]| {
            let message = answer(&query, flags, records);
            Answer::of(&message, [1, 2], &question(IP)).unwrap().names()
        };
        assert_eq!(names([0, 0], &NAMES).unwrap(), ["a.example", "b.arpa"]);
        assert!(names([0, 3], &[]).unwrap().is_empty());
        assert!(names([0, 2], &[]).unwrap_err().to_string().contains("error 2"));
        // A name that leads to itself, and names that end outside of the packet.
        for bad in [&b"\xc0\x33"[..], b"\x09ab", b"\x80a"] {
            assert!(names([0, 0], &[(POINTER, bad)]).is_err(), "{bad:?}");
        }
        let message = answer(&query, [0, 0], &NAMES);
        assert!(Answer::of(&message, [1, 3], &question(IP)).is_none());
        assert!(Answer::of(&message, [1, 2], &question(IpAddr::from([10, 0, 0, 8]))).is_none());
        for end in 0..message.len() {
            if let Some(answer) = Answer::of(&message[..end], [1, 2], &question(IP)) {
                assert!(answer.names().is_err(), "cut at {end}");
            }
        }
    }

    #[test]
    fn a_server_is_asked_again_over_tcp_where_a_packet_is_too_small() {
        let until = Instant::now() + Duration::from_secs(60);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let socket = UdpSocket::bind(server).unwrap();
        let serving = thread::spawn(move || {
            let mut query = [0; 512];
            let (length, asker) = socket.recv_from(&mut query).unwrap();
            socket.send_to(b"something else", asker).unwrap();
            socket.send_to(&answer(&query[..length], [2, 0], &NAMES[..1]), asker).unwrap();
            let (mut stream, _) = listener.accept().unwrap();
            let mut again = vec![0; 2 + length];
            stream.read_exact(&mut again).unwrap();
            let answer = answer(&again[2..], [0, 0], &NAMES);
            stream.write_all(&(answer.len() as u16).to_be_bytes()).unwrap();
            stream.write_all(&answer).unwrap();
        });
        assert_eq!(ask(&[server], IP, until).unwrap(), ["a.example", "b.arpa"]);
        serving.join().unwrap();
        assert!(ask(&[server], IP, Instant::now()).is_err(), "there is no time");
    }
}
