//! Watchers that get an event of each short put, whatever their keys.

use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use crate::frames::{DATA, frame, head};

/// The header that the API wants in each response, and that a client decodes for each event: cluster and member, whose IDs
/// are long, revision and term.
const HEADER: &[u8] = b"\x0a\x18\
    \x08\xff\xff\xff\xff\xff\xff\xff\xff\x7f\x10\xff\xff\xff\xff\xff\xff\xff\xff\x7f\x18\x01\x20\x02";
const _: () = assert!(HEADER[1] as usize == HEADER.len() - 2);

/// The sending side of a connection. The thread of a put writes to those of all watchers, so that it has to wake nobody.
pub type Outlet = Arc<Mutex<TcpStream>>;

pub fn send(outlet: &Outlet, bytes: &[u8]) -> io::Result<()> {
    outlet.lock().expect("no thread panics").write_all(bytes)
}

struct Stream {
    outlet: Outlet,
    id: u32,
    watchers: u32,
}

#[derive(Default)]
pub struct Watchers {
    streams: Vec<Stream>,
    revision: u32,
}

impl Watchers {
    /// Adds a watcher to the stream `id` of a connection, and writes the confirmation to `out`.
    pub fn add(&mut self, outlet: &Outlet, id: u32, out: &mut Vec<u8>) {
        let is_same = |stream: &Stream| Arc::ptr_eq(&stream.outlet, outlet) && stream.id == id;
        let at = self.streams.iter().position(is_same).unwrap_or_else(|| {
            head(out, id);
            self.streams.push(Stream { outlet: outlet.clone(), id, watchers: 0 });
            self.streams.len() - 1
        });
        let mut created = Vec::new();
        response(&mut created, self.streams[at].watchers, &[0x18, 1]);
        frame(out, DATA, 0, id, &created);
        self.streams[at].watchers += 1;
    }

    /// Sends an event to each watcher, with a single write for each stream.
    pub fn tell(&mut self, key: &[u8], value: &[u8]) {
        self.revision += 1;
        // The revisions of the key's creation and of this change, and its version.
        let numbers = [&[0x10, 1, 0x18][..], &number(self.revision), &[0x20, 1]].concat();
        let pair = [field(1, key), numbers, field(5, value)].concat();
        let event = field(11, &field(2, &pair));
        let (mut responses, mut out) = (Vec::new(), Vec::new());
        self.streams.retain(|stream| {
            responses.clear();
            out.clear();
            (0..stream.watchers).for_each(|watcher| response(&mut responses, watcher, &event));
            // Every client takes frames of this length.
            responses.chunks(16 << 10).for_each(|part| frame(&mut out, DATA, 0, stream.id, part));
            send(&stream.outlet, &out).is_ok()
        });
    }
}

/// Key and value of a put behind its prefix, if each has less than 128 bytes.
pub fn short_put(message: &[u8]) -> Option<(&[u8], &[u8])> {
    let [0, 0, 0, 0, _, 0x0a, length @ ..0x80, rest @ ..] = message else { return None };
    match rest.split_at_checked(usize::from(*length))? {
        (key, [0x12, ..0x80, value @ ..]) => Some((key, value)),
        _ => None,
    }
}

/// A number below 2^21 as protobuf has it, always in three bytes.
fn number(n: u32) -> [u8; 3] {
    [n as u8 | 0x80, (n >> 7) as u8 | 0x80, (n >> 14) as u8 & 0x7f]
}

fn field(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[(tag << 3) | 2], &number(content.len() as u32)[..], content].concat()
}

/// Writes a response with these fields to a watcher, behind its prefix.
fn response(out: &mut Vec<u8>, watcher: u32, fields: &[u8]) {
    out.push(0);
    out.extend(((HEADER.len() + 4 + fields.len()) as u32).to_be_bytes());
    out.extend(HEADER);
    out.push(0x10);
    out.extend(number(watcher));
    out.extend(fields);
}
