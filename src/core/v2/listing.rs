//! The reply to a get of a directory, written a piece at a time.

use super::event::{self, Names, View};
use super::json;
use super::path::{Path, end_of};
use super::time::Timestamp;
use super::tree::{GET, Node, Tree};
use crate::admission::Cost;

/// The reply to a get. It holds a snapshot of the tree, so that it can be serialised later on
/// another thread.
#[derive(Clone, PartialEq, Debug)]
pub struct Listing {
    pub(super) tree: Tree,
    pub(super) node: View,
    pub(super) recursive: bool,
    pub(super) now: Timestamp,
}

impl Listing {
    /// The tree's index when the get was done.
    pub fn index(&self) -> u64 {
        self.tree.index
    }

    /// The requested node.
    pub fn node(&self) -> &View {
        &self.node
    }

    /// Returns the nodes in the directory, at every depth if the get was recursive. A directory
    /// comes before its contents, and names are in ascending order. Hidden nodes are left out, with
    /// everything in them.
    pub fn nodes(&self) -> impl Iterator<Item = View> {
        let shown = self.visit_from(&self.node.path).filter(|(path, _)| !path.is_hidden());
        shown.map(|(path, node)| View::new(path, node, self.now))
    }

    /// Returns the nodes in the directory from `first` on. Hidden nodes are included, but not their
    /// contents.
    fn visit_from<'l>(
        &'l self,
        first: &Path,
    ) -> impl Iterator<Item = (&'l Path, &'l Node)> + use<'l> {
        let end = end_of(self.node.path.parts());
        let mut rest = self.tree.nodes_from(first);
        if *first == self.node.path {
            rest.next();
        }
        let mut left_out: Option<&Path> = None;
        std::iter::from_fn(move || {
            loop {
                let (path, node) = rest.next().filter(|(path, _)| **path < end)?;
                if let Some(above) = left_out.take().filter(|above| path.is_below(above.parts())) {
                    rest = self.tree.nodes_from(&end_of(above.parts()));
                    continue;
                }
                if path.is_hidden() || !self.recursive && node.is_dir() {
                    left_out = Some(path);
                }
                return Some((path, node));
            }
        })
    }

    /// Returns the complete body of the HTTP response.
    pub fn to_json(&self) -> Vec<u8> {
        ListingWriter::new(self.clone()).piece(Cost { keys: u64::MAX, bytes: u64::MAX }).0
    }
}

/// A node whose end is not written yet.
struct OpenNode {
    depth: usize,
    modified: u64,
    created: u64,
    has_nodes: bool,
}

impl OpenNode {
    fn begin(node: &View, out: &mut Vec<u8>) -> Self {
        node.open(out, Names::Client);
        let View { modified, created, .. } = *node;
        OpenNode { depth: node.path.depth(), modified, created, has_nodes: false }
    }

    fn end(self, out: &mut Vec<u8>) {
        if self.has_nodes {
            json::close(out, b']');
            out.push(b',');
        }
        event::close(out, self.modified, self.created);
        out.push(b',');
    }
}

/// Writes the body of the HTTP response.
pub struct ListingWriter {
    listing: Listing,
    /// The path at which the next piece begins, or `None` after the last piece.
    next: Option<Path>,
    /// The nodes that are still open, outermost first.
    open: Vec<OpenNode>,
    /// Bytes carried over to the start of the next piece.
    out: Vec<u8>,
}

impl ListingWriter {
    pub fn new(listing: Listing) -> Self {
        let mut out = GET.to_vec();
        let open = vec![OpenNode::begin(&listing.node, &mut out)];
        ListingWriter { next: Some(listing.node.path.clone()), listing, open, out }
    }

    /// Whether the last piece has been taken.
    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// The next piece and its cost, which exceeds `limit` by one node at most.
    pub fn piece(&mut self, limit: Cost) -> (Vec<u8>, Cost) {
        let first = self.next.take().expect("there is no piece after the last");
        let (mut out, mut cost) = (std::mem::take(&mut self.out), Cost::default());
        for (path, node) in self.listing.visit_from(&first) {
            if cost.exceeds(limit) {
                self.next = Some(path.clone());
                // Carry the last byte over, because it may be a comma that closing an object
                // removes.
                self.out.extend(out.pop());
                return (out, cost);
            }
            if !path.is_hidden() {
                let depth = path.depth();
                while let Some(before) = self.open.pop_if(|open| open.depth >= depth) {
                    before.end(&mut out);
                }
                if let Some(above) = self.open.last_mut()
                    && !std::mem::replace(&mut above.has_nodes, true)
                {
                    out.extend_from_slice(b"\"nodes\":[");
                }
                self.open.push(OpenNode::begin(&View::new(path, node, self.listing.now), &mut out));
            }
            cost = Cost { keys: cost.keys + 1, bytes: out.len() as u64 };
        }
        while let Some(before) = self.open.pop() {
            before.end(&mut out);
        }
        json::close(&mut out, b'}');
        out.push(b'\n');
        cost.bytes = out.len() as u64;
        (out, cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_size_make_the_same_body() {
        let paths = "/ /1 /1/_h /1/_h/x /1/_i /1/a /1/a/b /1/a/b/c /1/a/d /1/e /1/e/_f /1/g /2";
        let nodes = paths.split(' ').zip([0, 7].into_iter().cycle());
        let tree = Tree::of(nodes.map(|(path, at)| (Path::new(path), Node::directory(at))), 9);
        for (top, recursive, shown) in [("/1", true, 6), ("/1", false, 3), ("/1/_h", true, 1)] {
            let listing = tree.get(&Path::new(top), recursive, Timestamp(0)).unwrap();
            assert_eq!(listing.nodes().count(), shown);
            for keys in 0..8 {
                let (mut writer, mut body) = (ListingWriter::new(listing.clone()), Vec::new());
                while !writer.is_done() {
                    let (piece, cost) = writer.piece(Cost { keys, bytes: u64::MAX });
                    assert!(cost.keys <= keys + 1);
                    body.extend(piece);
                }
                assert_eq!(body, listing.to_json(), "{top}, {keys} keys");
            }
        }
    }
}
