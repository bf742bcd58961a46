//! The nodes, in one persistent map. A clone shares them, takes constant time, and is not affected
//! by later changes.

use imbl::OrdMap;

use super::error::{Code, Error};
use super::event::{Fields, Names, View};
use super::listing::Listing;
use super::path::{self, Path, end_of, parent};
use super::time::{Deadline, Timestamp};
use super::value::Value;
use crate::compare::Hasher;

/// A file or a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Node {
    /// `None` for a directory.
    pub value: Option<Value>,
    pub created: u64,
    pub modified: u64,
    pub deadline: Option<Deadline>,
}

impl Node {
    /// A directory without a deadline.
    pub fn directory(index: u64) -> Self {
        Node { value: None, created: index, modified: index, deadline: None }
    }

    pub fn is_dir(&self) -> bool {
        self.value.is_none()
    }

    /// The approximate size of the node in a snapshot, in bytes. `of_path` is the size of its path.
    fn text_bytes(&self, of_path: u64) -> u64 {
        // The names of the fields, two indexes and a time.
        const FRAME: u64 = 150;
        FRAME + of_path + self.value.as_ref().map_or(0, Value::text_bytes)
    }
}

/// The tree at one index.
///
/// Invariant: the parent of every node exists, and is a directory.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Tree {
    /// A directory sorts before its contents.
    nodes: OrdMap<Path, Node>,
    pub(super) index: u64,
    /// The sum of [`Node::text_bytes`].
    text_bytes: u64,
}

impl Tree {
    /// Creates a tree with the directories that a new etcd cluster has.
    pub(super) fn new() -> Self {
        let directories = ["/", "/0", "/1"];
        Tree::of(directories.map(|path| (Path::new(path), Node::directory(0))), 0)
    }

    /// Builds a tree from `nodes`, which must include the parent of every node.
    pub(super) fn of(nodes: impl IntoIterator<Item = (Path, Node)>, index: u64) -> Self {
        let mut tree = Tree { index, ..Tree::default() };
        for (path, node) in nodes {
            tree.put(path, node);
        }
        tree
    }

    /// Returns all nodes, each directory before its contents.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&Path, &Node)> {
        self.nodes.iter()
    }

    /// Returns the nodes from `first` on. That path need not exist.
    pub(super) fn nodes_from<'t>(
        &'t self,
        first: &Path,
    ) -> impl Iterator<Item = (&'t Path, &'t Node)> + use<'t> {
        self.nodes.range(first.clone()..)
    }

    /// The node at a path.
    pub(super) fn node(&self, path: &Path) -> Option<&Node> {
        self.nodes.get(path)
    }

    /// The node at the path with these parts.
    fn node_of(&self, parts: &[u8]) -> Option<&Node> {
        self.nodes.get(parts)
    }

    /// Puts a node at a path. It replaces the node that is there.
    pub(super) fn put(&mut self, path: Path, node: Node) {
        let of_path = path::length(path.parts());
        self.text_bytes += node.text_bytes(of_path);
        if let Some(old) = self.nodes.insert(path, node) {
            self.text_bytes -= old.text_bytes(of_path);
        }
    }

    /// Removes the node at a path, if there is one.
    pub(super) fn take(&mut self, path: &Path) {
        if let Some(old) = self.nodes.remove(path) {
            self.text_bytes -= old.text_bytes(path::length(path.parts()));
        }
    }

    /// The approximate size of the tree in a snapshot, in bytes.
    pub fn text_bytes(&self) -> u64 {
        self.text_bytes
    }

    /// How many changes have been made since the cluster was founded.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// A digest of what clients have stored, with its indexes and deadlines. Backups record it.
    pub fn digest(&self) -> u32 {
        let mut hasher = Hasher::default();
        // The top-level directories are skipped, because they exist from the start and may have any
        // index.
        for (path, node) in self.nodes().filter(|(it, _)| it.depth() > 1 && !it.is_of_members()) {
            let deadline = node.deadline.map_or(0, |deadline| deadline.moment().0 as u64);
            hasher.bytes(&path.to_bytes()).number(node.created).number(node.modified);
            hasher.number(deadline).number(node.is_dir().into());
            hasher.bytes(node.value.as_deref().unwrap_or_default());
        }
        hasher.0
    }

    /// How many nodes there are.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// Whether clients have anything in the tree: keys, or users and roles of the v2 API.
    pub fn is_used(&self) -> bool {
        // The membership data under `/0` sorts before both keys and accounts.
        self.goes_beyond(b"\x001")
    }

    /// Whether there may be users and roles, judging by the last node alone.
    pub(super) fn may_have_accounts(&self) -> bool {
        self.goes_beyond(b"\x002")
    }

    fn goes_beyond(&self, parts: &[u8]) -> bool {
        self.nodes.get_max().is_some_and(|(path, _)| path.parts() > parts)
    }

    /// How many nodes clients have in the tree.
    pub fn used(&self) -> usize {
        self.nodes().filter(|(path, _)| path.parts() > Path::new("/1").parts()).count()
    }

    /// Returns the node at `path`, and its contents if it is a directory.
    ///
    /// `now` is the time that the remaining TTLs are counted from.
    ///
    /// # Errors
    /// If there is no node at the path.
    pub fn get(&self, path: &Path, recursive: bool, now: Timestamp) -> Result<Listing, Error> {
        let node = View::new(path, self.find(path)?, now);
        Ok(Listing { tree: self.clone(), node, recursive, now })
    }

    /// Returns the file at a path, or `None` if the path is missing or a directory.
    pub fn file<'t>(&'t self, path: &'t Path) -> Option<File<'t>> {
        self.node(path).filter(|node| !node.is_dir()).map(|node| File { path, node })
    }

    /// Builds an error that carries the tree's index.
    pub(super) fn refuse(&self, code: Code, cause: impl Into<String>) -> Error {
        Error { code, cause: cause.into(), index: self.index }
    }

    /// # Errors
    /// The error names the first missing part of the path, or the file that is used as a directory.
    pub(super) fn find(&self, path: &Path) -> Result<&Node, Error> {
        if let Some(node) = self.node(path) {
            return Ok(node);
        }
        let stops = |level: &&[u8]| self.node_of(level).is_none_or(|node| !node.is_dir());
        let level = path.levels().find(stops).expect("the path itself is missing");
        let code =
            if self.node_of(level).is_some() { Code::NotADirectory } else { Code::KeyNotFound };
        Err(self.refuse(code, Path::from_parts(level).text()))
    }

    /// The directories that are missing above a path, the deepest first.
    ///
    /// # Errors
    /// If an ancestor of `path` is a file.
    pub(super) fn missing_above(&self, path: &Path) -> Result<Vec<Path>, Error> {
        let mut missing = Vec::new();
        let mut rest = path.parts();
        while let Some(above) = parent(rest) {
            match self.node_of(above) {
                Some(node) if node.is_dir() => break,
                Some(_) => {
                    return Err(self.refuse(Code::NotADirectory, Path::from_parts(above).text()));
                }
                None => missing.push(Path::from_parts(above)),
            }
            rest = above;
        }
        Ok(missing)
    }

    /// The node at `path` and everything below it, in order.
    pub(super) fn subtree(&self, path: &Path) -> impl Iterator<Item = (&Path, &Node)> {
        let end = end_of(path.parts());
        self.nodes_from(path).take_while(move |(path, _)| **path < end)
    }

    /// Whether a directory has no children, not even hidden ones.
    pub(super) fn is_empty(&self, directory: &Path) -> bool {
        self.subtree(directory).nth(1).is_none()
    }
}

/// The start of the response body for a get.
pub(super) const GET: &[u8] = br#"{"action":"get","node":"#;

/// A file that a get has found.
#[derive(Clone, Copy)]
pub struct File<'t> {
    path: &'t Path,
    node: &'t Node,
}

impl File<'_> {
    /// Writes the body of the HTTP response. `now` is the time that the remaining TTL is counted
    /// from.
    pub fn write_json(self, now: Timestamp, out: &mut Vec<u8>) {
        // The names of the fields, the indexes and a time.
        const FRAME: usize = 150;
        let (parts, value) = (self.path.parts(), self.node.value.as_deref());
        out.reserve(FRAME + parts.len() + value.map_or(0, <[u8]>::len));
        out.extend_from_slice(GET);
        Fields::new(parts, self.node, now).write(out, Names::Client);
        out.extend_from_slice(b"}\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::{Expiry, Store};

    fn set(store: &mut Store, name: usize, value: &str) {
        let path = Path::new(format!("/1/{name}"));
        let value = Some(Value::from(value.as_bytes()));
        store.set(&path, value, Expiry::default(), Timestamp(0)).expect("it is a file");
    }

    #[test]
    fn an_earlier_tree_stays_as_it_was() {
        // Collects what a listing, a snapshot and a get of each node see.
        let seen = |tree: &Tree| {
            let listing = tree.get(&Path::new("/1"), true, Timestamp(0)).unwrap().to_json();
            let nodes: Vec<_> = tree.nodes().map(|(_, node)| node.clone()).collect();
            let found: Vec<_> = tree.nodes().map(|(path, _)| tree.node(path).cloned()).collect();
            (listing, nodes, found)
        };
        let mut store = Store::new();
        let mut earlier = Vec::new();
        for n in 0..1000 {
            let name = n * 7 % 50;
            set(&mut store, name, &format!("{n}{}", "x".repeat(n % 9 * 40)));
            if n % 11 == 0 {
                let path = Path::new(format!("/1/{name}"));
                store.delete(&path, false, false, Timestamp(0)).expect("it is there");
            }
            earlier.push((store.tree().clone(), seen(store.tree())));
        }
        for (tree, then) in &earlier {
            assert!(seen(tree) == *then, "the tree at {} has changed", tree.index());
        }
        let recovered = Store::recover(&store.freeze().to_json()).unwrap();
        assert_eq!(recovered.tree(), store.tree());
        // The simulator compares members by their `Debug` output.
        assert_eq!(format!("{:?}", recovered.tree()), format!("{:?}", store.tree()));
    }
}
