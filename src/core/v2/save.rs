//! Serialises the store in etcd's JSON format, as held in `.snap` files.
//!
//! The JSON takes as much memory as the tree, so the JSON is written and read in chunks.

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use memchr::memmem;
use serde::Deserialize;

use super::event::{Action, Event, Names, View};
use super::history::{CAPACITY, History};
use super::json::{self, Malformed, Reader};
use super::loader::Loader;
use super::path::{self, Parts, Path, push};
use super::stats::Stats;
use super::store::{Numbering, Store};
use super::time::{Deadline, NEVER, expire_time};
use super::tree::{Node, Tree};
use super::value::Value;
use crate::bbolt::ReadAt;
use crate::cluster::membership::Version;

/// The JSON is passed on in chunks of about this size, which fits in a CPU cache.
const PIECE_BYTES: usize = 256 << 10;
/// The bytes that end each file node as servers write it. No value contains them, because quotes
/// are escaped in values.
const FILE_END: &[u8] = br#""Children":null}"#;

/// Why the input is not the JSON of a store.
#[derive(thiserror::Error, Debug)]
pub enum RecoverError {
    #[error("v2 store cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("v2 store does not parse: {0}")]
    Malformed(#[from] Malformed),
    #[error("v2 store: {part} does not parse: {source}")]
    Part {
        part: &'static str,
        #[source]
        source: serde_json::Error,
    },
    #[error("v2 store: {part} is missing")]
    Missing { part: &'static str },
    #[error("v2 store: {path} has the name or the time of no node")]
    Node { path: String },
}

/// A snapshot of the store at one index. Another thread can read and serialise it while requests
/// continue to be applied.
#[derive(Clone, Debug)]
pub struct StoreSnapshot {
    tree: Tree,
    history: History,
    stats: Stats,
    numbering: Numbering,
}

impl StoreSnapshot {
    /// The tree at that index.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// See [`PublishedTree::is_astray`].
    ///
    /// [`PublishedTree::is_astray`]: super::PublishedTree::is_astray
    pub fn is_astray(&self) -> bool {
        self.numbering.is_astray()
    }

    /// The approximate size of the output of [`StoreSnapshot::to_json`], in bytes.
    pub fn text_bytes(&self) -> u64 {
        self.tree.text_bytes() + self.history.text_bytes()
    }

    /// Whether the cluster version is below 3.6. Every member then applies v2 requests, so the
    /// index is known to count every change.
    fn is_old(tree: &Tree) -> bool {
        let version = tree.node(&Path::new("/0/version"));
        let text = version.and_then(|node| std::str::from_utf8(node.value.as_deref()?).ok());
        text.and_then(Version::parse).is_none_or(|version| (version.major, version.minor) < (3, 6))
    }

    /// The `data` of a raft snapshot: the bytes that etcd 3.4 writes, with times in UTC.
    pub fn to_json(&self) -> Vec<u8> {
        let mut text = Vec::with_capacity(self.text_bytes() as usize + (64 << 10));
        let written = self.write_json(&mut |piece| {
            text.extend_from_slice(piece);
            Ok(())
        });
        written.expect("a Vec takes everything");
        text
    }

    /// Passes the output of [`StoreSnapshot::to_json`] to `add` in chunks.
    pub fn write_json(&self, add: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut hand_on = |out: &mut Vec<u8>| -> io::Result<()> {
            if out.len() > PIECE_BYTES {
                // Keep the last byte back, because it may be a comma that has to be removed.
                let whole = out.len() - 1;
                add(&out[..whole])?;
                out.drain(..whole);
            }
            Ok(())
        };
        let mut out = vec![b'{'];
        json::name(&mut out, "Root");
        self.write_tree(&mut out, &mut hand_on)?;
        json::name(&mut out, "WatcherHub");
        self.write_history(&mut out, &mut hand_on)?;
        json::number(&mut out, "CurrentIndex", self.tree.index);
        json::name(&mut out, "Stats");
        out.extend_from_slice(&self.stats.to_json());
        out.extend_from_slice(b",\"CurrentVersion\":2");
        let Numbering { is_counted, has_begun } = self.numbering;
        // etcd ignores these two fields.
        if is_counted != Self::is_old(&self.tree) {
            out.extend_from_slice(format!(",\"Counted\":{is_counted}").as_bytes());
        }
        if has_begun != has_clients(&self.tree, &self.history) {
            out.extend_from_slice(format!(",\"Begun\":{has_begun}").as_bytes());
        }
        out.push(b'}');
        add(&out)
    }

    fn write_tree(&self, out: &mut Vec<u8>, hand_on: &mut FlushFn<'_>) -> io::Result<()> {
        let mut writer = NodeWriter::default();
        for (path, node) in self.tree.nodes() {
            writer.write(out, path, node);
            hand_on(out)?;
        }
        writer.end_directories(out, None);
        Ok(())
    }

    fn write_history(&self, out: &mut Vec<u8>, hand_on: &mut FlushFn<'_>) -> io::Result<()> {
        let (events, front) = self.history.events();
        let size = events.len();
        let mut places = vec![None; CAPACITY];
        for (at, event) in events.enumerate() {
            places[(front + at) % CAPACITY] = Some(event);
        }
        out.extend_from_slice(br#"{"EventHistory":{"Queue":{"Events":["#);
        for event in places {
            match event {
                Some(event) => event.write(out, Names::Whole),
                None => out.extend_from_slice(b"null"),
            }
            out.push(b',');
            hand_on(out)?;
        }
        json::close(out, b']');
        out.push(b',');
        json::number(out, "Size", size as u64);
        json::number(out, "Front", front as u64);
        json::number(out, "Back", ((front + size) % CAPACITY) as u64);
        json::number(out, "Capacity", CAPACITY as u64);
        json::close(out, b'}');
        out.push(b',');
        json::number(out, "StartIndex", self.history.first());
        json::number(out, "LastIndex", self.history.last());
        json::close(out, b'}');
        out.extend_from_slice(b"},");
        Ok(())
    }
}

/// Writes the nodes of a tree, which must arrive in path order.
#[derive(Default)]
struct NodeWriter<'t> {
    /// The directories that are still open, from the root down, each with the length that `text`
    /// had before it was entered.
    open: Vec<(&'t Path, usize)>,
    /// The JSON prefix of the paths in the innermost open directory, such as `"/1/a/`.
    text: Vec<u8>,
}

impl<'t> NodeWriter<'t> {
    fn write(&mut self, out: &mut Vec<u8>, path: &'t Path, node: &Node) {
        self.end_directories(out, Some(path));
        // The range of `out` that is appended to `text` if this node is a directory.
        let added = match self.open.last() {
            Some((directory, _)) => {
                let begin = out.len();
                path::write(out, &path.parts()[directory.parts().len() + 1..]);
                // The range of the name, without its quotes.
                let name = begin + 1..out.len() - 1;
                out.extend_from_slice(br#":{"Path":"#);
                out.extend_from_slice(&self.text);
                out.extend_from_within(name.clone());
                name
            }
            None => {
                out.extend_from_slice(br#"{"Path":"/"#);
                out.len() - 2..out.len() - 1
            }
        };
        out.extend_from_slice(br#"","#);
        json::number(out, "CreatedIndex", node.created);
        json::number(out, "ModifiedIndex", node.modified);
        out.extend_from_slice(br#""ExpireTime":""#);
        out.extend_from_slice(expire_time(node.deadline).as_bytes());
        out.extend_from_slice(br#"","#);
        if let Some(value) = &node.value {
            value.write(out, "Value");
            return out.extend_from_slice(br#""Children":null},"#);
        }
        out.extend_from_slice(br#""Value":"","Children":{"#);
        self.open.push((path, self.text.len()));
        self.text.extend_from_slice(&out[added]);
        self.text.push(b'/');
    }

    /// Ends the directories that `next` is not in.
    fn end_directories(&mut self, out: &mut Vec<u8>, next: Option<&Path>) {
        let has_next = |directory: &Path| next.is_some_and(|next| next.is_below(directory.parts()));
        while let Some((_, outside)) = self.open.pop_if(|(directory, _)| !has_next(directory)) {
            self.text.truncate(outside);
            json::close(out, b'}');
            out.extend_from_slice(b"},");
        }
    }
}

/// A callback that flushes the output buffer once it is large enough.
type FlushFn<'h> = dyn FnMut(&mut Vec<u8>) -> io::Result<()> + 'h;

impl Store {
    /// The store as it is now, to be written later. The tree is shared, not copied.
    pub fn freeze(&self) -> StoreSnapshot {
        StoreSnapshot {
            tree: self.tree.clone(),
            history: self.history.clone(),
            stats: self.stats.clone(),
            numbering: self.numbering,
        }
    }

    /// Returns the JSON of a store with only the membership data, whose size depends only on the
    /// number of members.
    pub fn members_to_json(&self) -> Vec<u8> {
        let is_other = |path: &Path| path.depth() > 0 && !path.is_of_members();
        let nodes = self.tree.nodes().take_while(|(path, _)| !is_other(path));
        let nodes = nodes.map(|(path, node)| (path.clone(), node.clone()));
        let tree = Tree::of(nodes, self.tree.index());
        StoreSnapshot { tree, history: History::default(), ..self.freeze() }.to_json()
    }

    /// Loads the store from a snapshot's data. No node expires during loading, and the store has no
    /// watchers.
    ///
    /// # Errors
    /// If `data` is not what [`StoreSnapshot::to_json`] or etcd up to 3.6 wrote.
    pub fn recover(data: &[u8]) -> Result<Self, RecoverError> {
        Self::recover_from(&data)
    }

    /// Like [`Store::recover`], for data that need not be in memory.
    pub fn recover_from(source: &(impl ReadAt + ?Sized)) -> Result<Self, RecoverError> {
        let mut text = Text { source, read: 0, window: Vec::new(), next: 0..0 };
        text.refill()?;
        let mut reader = text.reader();
        let (mut tree, mut index) = (None, None);
        let (mut history, mut stats) = (History::default(), None);
        let (mut counted, mut begun) = (None, None);
        let mut first = true;
        reader.object()?;
        while let Some(field) = reader.field(&mut first)?.map(Cow::into_owned) {
            match &*field {
                "Root" => {
                    let done = reader.done();
                    text.pass(done);
                    tree = Some(read_tree(&mut text)?);
                    reader = text.reader();
                }
                "WatcherHub" => history = read_history(reader.value()?)?,
                "CurrentIndex" => index = Some(reader.number()?),
                "Stats" => stats = Some(part("Stats", reader.value()?)?),
                "Counted" => counted = Some(reader.value()? == b"true"),
                "Begun" => begun = Some(reader.value()? == b"true"),
                _ => {
                    reader.value()?;
                }
            }
        }
        let mut tree: Tree = tree.ok_or(RecoverError::Missing { part: "Root" })?;
        tree.index = index.ok_or(RecoverError::Missing { part: "CurrentIndex" })?;
        let numbering = Numbering {
            // The first release of this server wrote no statistics.
            is_counted: counted.unwrap_or_else(|| stats.is_some() && StoreSnapshot::is_old(&tree)),
            has_begun: begun.unwrap_or_else(|| has_clients(&tree, &history)),
        };
        Ok(Self::restored(tree, history, stats.unwrap_or_default(), numbering))
    }
}

/// Whether a tree or its history holds any client data.
fn has_clients(tree: &Tree, history: &History) -> bool {
    tree.is_used() || history.has_clients()
}

fn part<'a, T: Deserialize<'a>>(part: &'static str, data: &'a [u8]) -> Result<T, RecoverError> {
    serde_json::from_slice(data).map_err(|source| RecoverError::Part { part, source })
}

/// A sliding window over a JSON input that is read in chunks.
struct Text<'s, S: ?Sized> {
    source: &'s S,
    /// The number of bytes read from the source so far.
    read: u64,
    /// The most recently read bytes.
    window: Vec<u8>,
    /// The part of the window to parse next. It ends after a file node, or at the end of the input.
    next: Range<usize>,
}

impl<S: ReadAt + ?Sized> Text<'_, S> {
    /// Returns a reader over `next`.
    fn reader(&self) -> Reader<'_> {
        let before = self.read as usize - self.window.len() + self.next.start;
        Reader::new(&self.window[self.next.clone()]).behind(before)
    }

    /// Consumes this many bytes of `next`.
    fn pass(&mut self, bytes: usize) {
        self.next.start += bytes;
    }

    /// Reads more of the source into the window, after the unconsumed bytes.
    fn refill(&mut self) -> io::Result<()> {
        self.window.drain(..self.next.start);
        loop {
            let held = self.window.len();
            let wanted = held.max(PIECE_BYTES);
            self.window.resize(held + wanted, 0);
            let read = self.source.read_at(&mut self.window[held..], self.read)?;
            self.window.truncate(held + read);
            self.read += read as u64;
            let end = match read < wanted {
                true => Some(self.window.len()),
                false => memmem::rfind(&self.window, FILE_END).map(|at| at + FILE_END.len()),
            };
            if let Some(end) = end {
                self.next = 0..end;
                return Ok(());
            }
        }
    }
}

/// A node that has been only partly read.
struct PartialNode {
    node: Node,
    is_dir: bool,
    value: Option<Value>,
    /// The length of the encoded path of the node's parent.
    above: usize,
    /// Whether the next JSON field is one of the node's own, rather than the name of a child.
    in_node: bool,
    first: bool,
}

impl PartialNode {
    fn new(above: usize) -> Self {
        let node = Node::directory(0);
        PartialNode { node, is_dir: false, value: None, above, in_node: true, first: true }
    }
}

/// A fast path that reads a file node in exactly the form that servers write, which covers nearly
/// all nodes. Returns `None` and consumes nothing if something else comes next.
fn read_file(reader: &mut Reader<'_>) -> Option<Node> {
    let mut ahead = reader.clone();
    ahead.eat_text(br#"{"Path":"#)?;
    ahead.value().ok()?;
    ahead.eat_text(br#","CreatedIndex":"#)?;
    let created = ahead.eat_digits()?;
    ahead.eat_text(br#","ModifiedIndex":"#)?;
    let modified = ahead.eat_digits()?;
    ahead.eat_text(br#","ExpireTime":"#)?;
    let deadline = match ahead.eat_string(NEVER) {
        Some(()) => None,
        None => Deadline::parse(&ahead.string().ok()?).ok()?,
    };
    ahead.eat_text(br#","Value":"#)?;
    let value = Some(Value::read(&mut ahead).ok()?);
    ahead.eat_text(br#","Children":null}"#)?;
    *reader = ahead;
    Some(Node { value, created, modified, deadline })
}

/// Reads the nodes without recursion, because clients control the nesting depth.
fn read_tree(text: &mut Text<'_, impl ReadAt + ?Sized>) -> Result<Tree, RecoverError> {
    let mut loader = Loader::default();
    let mut path = Parts::new();
    let mut open = vec![PartialNode::new(0)];
    let mut reader = text.reader();
    reader.object()?;
    while let Some(top) = open.last_mut() {
        if reader.has_ended() {
            let done = reader.done();
            text.pass(done);
            text.refill()?;
            reader = text.reader();
        }
        let fault = || RecoverError::Node { path: Path::from_parts(&path).text() };
        let field = reader.field(&mut top.first)?;
        match (field, top.in_node) {
            (Some(name), false) => {
                if name.is_empty() || name.contains('/') {
                    return Err(fault());
                }
                let above = path.len();
                push(&mut path, name.as_bytes());
                if let Some(file) = read_file(&mut reader) {
                    loader.put(Path::from_parts(&path), file);
                    path.truncate(above);
                    continue;
                }
                reader.object()?;
                open.push(PartialNode::new(above));
            }
            // A directory's children have ended. Next comes one of its own fields, or its end.
            (None, false) => (top.in_node, top.first) = (true, false),
            (Some(field), true) => match &*field {
                "CreatedIndex" => top.node.created = reader.number()?,
                "ModifiedIndex" => top.node.modified = reader.number()?,
                "ExpireTime" => {
                    top.node.deadline = Deadline::parse(&reader.string()?).map_err(|_| fault())?;
                }
                "Value" => {
                    let value = reader.string()?;
                    top.value = (!value.is_empty()).then(|| value.as_bytes().into());
                }
                // Only a `Children` object distinguishes a directory from a file.
                "Children" if reader.eat(b'{') => {
                    (top.is_dir, top.in_node, top.first) = (true, false, true);
                    // Insert a placeholder until the directory ends, because inserting in path
                    // order fills the map's leaves.
                    loader.put(Path::from_parts(&path), Node::directory(0));
                }
                _ => {
                    reader.value()?;
                }
            },
            (None, true) => {
                let PartialNode { mut node, is_dir, value, above, .. } =
                    open.pop().expect("it is the top");
                if !is_dir {
                    node.value = Some(value.unwrap_or_default());
                }
                loader.put(Path::from_parts(&path), node);
                path.truncate(above);
            }
        }
    }
    let done = reader.done();
    text.pass(done);
    let tree = loader.finish();
    let has_root = tree.node(&Path::from_parts(&[])).is_some_and(Node::is_dir);
    if has_root { Ok(tree) } else { Err(RecoverError::Node { path: "/".to_owned() }) }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HubIn {
    event_history: Option<HistoryIn>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryIn {
    queue: QueueIn,
    last_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct QueueIn {
    events: Vec<Option<EventIn>>,
    size: usize,
    front: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EventIn {
    action: Action,
    node: NodeIn,
    prev_node: Option<NodeIn>,
    #[serde(default)]
    refresh: bool,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct NodeIn {
    key: String,
    value: Option<String>,
    dir: bool,
    expiration: Option<String>,
    ttl: i64,
    modified_index: u64,
    created_index: u64,
}

impl NodeIn {
    fn view(self) -> Result<View, RecoverError> {
        let deadline = self.expiration.as_deref().map(Deadline::parse).transpose();
        Ok(View {
            deadline: deadline
                .map_err(|_| RecoverError::Node { path: self.key.clone() })?
                .flatten(),
            path: Path::new(self.key),
            value: self.value.map(|value| value.as_bytes().into()),
            is_dir: self.dir,
            ttl: self.ttl,
            modified: self.modified_index,
            created: self.created_index,
        })
    }
}

fn read_history(data: &[u8]) -> Result<History, RecoverError> {
    let hub: HubIn = part("WatcherHub", data)?;
    let Some(HistoryIn { queue, last_index }) = hub.event_history else {
        return Ok(History::default());
    };
    let QueueIn { mut events, size, front } = queue;
    if events.len() != CAPACITY || front >= CAPACITY || size > CAPACITY {
        return Err(RecoverError::Missing { part: "a history of 1000 events" });
    }
    events.rotate_left(front);
    let event = |event: EventIn| {
        let prev_node = event.prev_node.map(NodeIn::view).transpose()?;
        let (action, is_refresh) = (event.action, event.refresh);
        Ok(Arc::new(Event { action, node: event.node.view()?, prev_node, is_refresh }))
    };
    let events: Result<_, RecoverError> =
        events.into_iter().take(size).flatten().map(event).collect();
    Ok(History::restored(events?, front, last_index))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::{Expiry, Timestamp};

    #[test]
    fn a_store_comes_back_however_deep_it_is() {
        let mut store = Store::new();
        let deep = "/a".repeat(1500);
        let value = Value::from(&b"\"<"[..]);
        for path in [format!("/1{deep}"), "/1/a\0/b".to_owned(), "/1/a".to_owned() + "!"] {
            store
                .set(&Path::new(path), Some(value.clone()), Expiry::default(), Timestamp(0))
                .unwrap();
        }
        let text = store.freeze().to_json();
        let recovered = Store::recover(&text).unwrap();
        assert_eq!(recovered.tree, store.tree);
        assert_eq!(recovered.tree.index(), 3);
        assert!(recovered.freeze().to_json() == text, "the bytes differ");
        // A reply is nested just as deeply.
        let listing = store.tree.get(&Path::new("/1"), true, Timestamp(0)).unwrap();
        assert_eq!(listing.nodes().count(), 1503);
        assert_eq!(listing.to_json().iter().filter(|byte| **byte == b'{').count(), 1505);
    }

    #[test]
    fn each_node_has_its_whole_path() {
        fn check(node: &serde_json::Value, path: &str) -> usize {
            assert_eq!(node["Path"], if path.is_empty() { "/" } else { path });
            let children = node["Children"].as_object().into_iter().flatten();
            1 + children.map(|(name, child)| check(child, &format!("{path}/{name}"))).sum::<usize>()
        }
        let (mut store, mut random) = (Store::new(), fastrand::Rng::with_seed(1));
        let names = ["a", "ab", "a\0", "\u{1}", "\"", "<\\", "\u{e4}\u{2028}"];
        for _ in 0..300 {
            let parts = (0..random.usize(1..6)).map(|_| random.choice(names).unwrap());
            let path = Path::of_client(parts.collect::<Vec<_>>().join("/").as_bytes());
            let value = (random.u8(..4) == 0).then(Value::default);
            // Some paths are taken, or lie below a file.
            store.create(&path, value, None, Timestamp(0)).ok();
        }
        let text: serde_json::Value = serde_json::from_slice(&store.freeze().to_json()).unwrap();
        assert!(store.tree.size() > 96);
        assert_eq!(check(&text["Root"], ""), store.tree.size());
    }

    #[test]
    fn names_that_a_snapshot_makes_equal_leave_a_sound_tree() {
        for keys in [[&b"\xfe/x"[..], b"\xff"], [b"\xfe", b"\xff/x"], [b"\xfe/x", b"\xff/y"]] {
            let mut store = Store::new();
            for key in keys {
                let deadline = Deadline::new(1 << 60);
                store
                    .create(&Path::of_client(key), Some(key.into()), deadline, Timestamp(0))
                    .unwrap();
            }
            let text = String::from_utf8(store.freeze().to_json()).unwrap();
            // The extra space disables the fast path, so each node is read field by field.
            for text in [text.replace(":null}", ": null}"), text] {
                let recovered = Store::recover(text.as_bytes()).unwrap();
                let directory = recovered.tree.node(&Path::new("/1/\u{fffd}")).unwrap();
                assert!(directory.is_dir(), "{keys:?}");
                assert!(recovered.tree.node(&Path::new("/1/\u{fffd}/x")).is_some(), "{keys:?}");
                let again = Store::recover(&recovered.freeze().to_json()).unwrap();
                assert_eq!(again.tree, recovered.tree);
            }
        }
    }

    #[test]
    fn a_long_text_is_read_in_parts() {
        needs::require!(Slow);
        let mut store = Store::new();
        for n in 0..3000 {
            let times = if n % 1000 == 0 { PIECE_BYTES / 8 } else { 20 };
            let deadline = if n % 7 == 0 { Deadline::new(1 << 60) } else { None };
            let (path, value) = (format!("/1/d{}/{n}", n / 100), FILE_END.repeat(times));
            let expiry = Expiry { deadline, refresh: false };
            store.set(&Path::new(path), Some(value[..].into()), expiry, Timestamp(0)).unwrap();
        }
        let text = store.freeze().to_json();
        assert!(text.len() > 8 * PIECE_BYTES);
        let recovered = Store::recover(&text).unwrap();
        assert_eq!((&recovered.tree, &recovered.deadlines), (&store.tree, &store.deadlines));
        assert!(recovered.freeze().to_json() == text, "the bytes differ");
        for part in 1..8 {
            assert!(Store::recover(&text[..text.len() * part / 8]).is_err());
        }
    }

    #[test]
    fn stores_that_hold_only_members_are_read() {
        let members = crate::snap::V2Membership { removed: vec![7], ..Default::default() };
        let store = Store::recover(&members.to_v2_store()).unwrap();
        assert!(store.tree.node(&Path::new("/0/removed_members/7")).is_some());
        assert!(!store.has_deadlines());
        let mut used = Store::recover(&members.to_v2_store()).unwrap();
        let value = Some(Value::from(&b"x"[..]));
        used.set(&Path::new("/1/a"), value, Expiry::default(), Timestamp(0)).unwrap();
        let decoded = crate::snap::V2Membership::from_v2_store(&used.members_to_json()).unwrap();
        assert_eq!(decoded, members);
        assert!(!used.members_to_json().windows(4).any(|text| text == b"/1/a"));
    }

    #[test]
    fn spaces_in_a_text_change_nothing() {
        let mut store = Store::new();
        for n in 0..100 {
            let (path, value) = (format!("/1/d{}/{n}", n / 10), Value::from(&b"x<"[..n % 3]));
            let deadline = if n % 2 == 0 { Deadline::new(1 << 60) } else { None };
            let expiry = Expiry { deadline, refresh: false };
            store.set(&Path::new(path), Some(value), expiry, Timestamp(0)).unwrap();
        }
        let text = String::from_utf8(store.freeze().to_json()).unwrap();
        // The extra spaces disable the fast path, so each node is read field by field.
        for (from, to) in [("{\"Path\"", "{ \"Path\""), (":null}", ": null }")] {
            let spaced = text.replace(from, to);
            assert!(spaced.len() >= text.len() + 100);
            assert_eq!(Store::recover(spaced.as_bytes()).unwrap().tree, store.tree);
        }
        assert_eq!(Store::recover(text.as_bytes()).unwrap().tree, store.tree);
    }

    #[test]
    fn damage_is_named() {
        let cases = [
            ("", "v2 store does not parse: expected an object at byte 0"),
            ("{}", "v2 store: Root is missing"),
            (r#"{"Root":{"Children":{}}}"#, "v2 store: CurrentIndex is missing"),
            (r#"{"Root":{"Value":""}}"#, "v2 store: / has the name or the time of no node"),
            (
                r#"{"Root":{"Children":{"a":{"Children":{"b/c":{}}}}}}"#,
                "v2 store: /a has the name or the time of no node",
            ),
            (
                r#"{"Root":{"Children":{"a":{"ExpireTime":"soon"}}}}"#,
                "v2 store: /a has the name or the time of no node",
            ),
            (
                r#"{"Root":{"Children":{"a":{"#,
                "v2 store does not parse: expected a text at byte 26",
            ),
        ];
        for (data, message) in cases {
            assert_eq!(Store::recover(data.as_bytes()).unwrap_err().to_string(), message, "{data}");
        }
    }
}
