//! Paths of nodes, in a form whose byte order is the order of the tree.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use smallvec::SmallVec;

use super::json;

/// Separates the parts of a path. It sorts below every byte of a name, so that a directory is
/// directly followed by its entire subtree.
const SEPARATOR: u8 = 0;
/// Escapes a byte of a name that would look like a separator or like this escape.
const ESCAPE: u8 = 1;

/// A buffer for building a path. Most paths need no allocation.
pub(super) type Parts = SmallVec<u8, 128>;

/// The path of a node from the root of the store, such as `/1/a/b`, without `.`, `..` and empty
/// parts.
///
/// It is stored as its parts, each preceded by a separator: `/1/a` is `\0 1 \0 a`, and the root is
/// empty.
#[derive(Clone)]
pub struct Path(Repr);

/// The bytes of a path. Short paths are stored inline, because each write searches the tree and
/// copies a part of it, and inline bytes need no further memory access. Clones share longer paths.
#[derive(Clone)]
enum Repr {
    Inline { length: u8, bytes: [u8; HERE_MAX] },
    Heap(Arc<[u8]>),
}

/// With this length, a path takes 32 bytes.
const HERE_MAX: usize = 30;

impl Path {
    /// The greatest depth of a node that a member creates for a client.
    ///
    /// The raft log may hold deeper paths, and they are applied. But etcd cannot read a snapshot
    /// with such paths: its JSON parser stops at 10,000 levels, of which a directory takes two.
    /// Each level on the way to a node is also a node with its own path, so the cost grows with the
    /// square of the depth.
    pub const DEPTH_MAX: usize = 4998;

    /// Parses and cleans `text` as a path from the root, with or without a leading slash.
    pub fn new(text: impl AsRef<[u8]>) -> Self {
        Path::from_parts(&below(&[], text.as_ref()))
    }

    /// Returns the path of a client's key, below `/1`. A `..` cannot escape from `/1`.
    pub fn of_client(key: &[u8]) -> Self {
        Path::from_parts(&below(&[SEPARATOR, b'1'], key))
    }

    /// The node `name` in this directory. `name` is one part.
    pub fn join(&self, name: &str) -> Self {
        let mut parts = Parts::from(self.parts());
        push(&mut parts, name.as_bytes());
        Path::from_parts(&parts)
    }

    /// Builds a path from bytes in the format that [`Path::parts`] returns.
    pub(super) fn from_parts(parts: &[u8]) -> Self {
        let mut bytes = [0; HERE_MAX];
        let Some(used) = bytes.get_mut(..parts.len()) else {
            return Path(Repr::Heap(parts.into()));
        };
        used.copy_from_slice(parts);
        Path(Repr::Inline { length: parts.len() as u8, bytes })
    }

    /// The encoded bytes, by which paths are sorted and looked up.
    pub(super) fn parts(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Repr::Heap(bytes) => bytes,
        }
    }

    /// Returns integers that sort like the path: the first 16 bytes, the last 16, and the length.
    /// Returns `None` if the path is not stored inline.
    fn numbers(&self) -> Option<(u128, u128, u8)> {
        let Repr::Inline { length, bytes } = &self.0 else { return None };
        // A shorter path is padded with zeros.
        let (first, last) = (bytes.first_chunk()?, bytes.last_chunk()?);
        Some((u128::from_be_bytes(*first), u128::from_be_bytes(*last), *length))
    }

    /// Returns the encoded path of the root, of each ancestor, and of the node itself.
    pub(super) fn levels(&self) -> impl Iterator<Item = &[u8]> {
        let parts = self.parts();
        let ends = move |end: &usize| parts.get(*end).is_none_or(|byte| *byte == SEPARATOR);
        (0..=parts.len()).filter(ends).map(move |end| &parts[..end])
    }

    /// The number of names in the path. The root has none.
    pub fn depth(&self) -> usize {
        self.parts().iter().filter(|byte| **byte == SEPARATOR).count()
    }

    /// Whether the path lies below `above`, which is [`Path::parts`] of a path.
    pub(super) fn is_below(&self, above: &[u8]) -> bool {
        self.parts().strip_prefix(above).is_some_and(|rest| rest.first() == Some(&SEPARATOR))
    }

    /// Whether a part of the path below `above` begins with `_`, so that listings and watchers of
    /// `above` leave it out.
    pub(super) fn is_hidden_below(&self, above: &[u8]) -> bool {
        let below = self.parts().strip_prefix(above).unwrap_or_default();
        below.windows(2).any(|pair| pair == [SEPARATOR, b'_'])
    }

    /// Whether listings of the directory leave the node out.
    pub(super) fn is_hidden(&self) -> bool {
        name(self.parts()).first() == Some(&b'_')
    }

    /// Whether the node holds membership data: it is `/0`, or lies below it.
    pub(super) fn is_of_members(&self) -> bool {
        matches!(self.parts(), [SEPARATOR, b'0'] | [SEPARATOR, b'0', SEPARATOR, ..])
    }

    /// Whether nobody may write the node: the root, and the directories of members (`/0`) and of
    /// clients (`/1`).
    pub fn is_read_only(&self) -> bool {
        matches!(self.parts(), [] | [SEPARATOR, b'0' | b'1'])
    }

    /// Returns the cleaned path, separated by slashes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let parts = self.parts();
        if parts.is_empty() { b"/".to_vec() } else { text(parts) }
    }

    /// Returns the path as a string, with invalid UTF-8 replaced as etcd replaces it.
    pub fn text(&self) -> String {
        json::lossy(&self.to_bytes())
    }

    /// The last part, which is empty for the root.
    pub fn name(&self) -> String {
        json::lossy(&text(name(self.parts())))
    }
}

impl Borrow<[u8]> for Path {
    fn borrow(&self) -> &[u8] {
        self.parts()
    }
}

impl PartialEq for Path {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for Path {}

impl PartialOrd for Path {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Path {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // Comparing integers avoids a function call, which matters because a search compares many
        // paths.
        match (self.numbers(), other.numbers()) {
            (Some(numbers), Some(others)) => numbers.cmp(&others),
            _ => self.parts().cmp(other.parts()),
        }
    }
}

impl fmt::Debug for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

/// Strips the `/1` prefix of client keys from an encoded path. `/1` itself becomes empty.
pub(super) fn without_namespace(parts: &[u8]) -> &[u8] {
    match parts {
        [SEPARATOR, b'1'] => &[],
        [SEPARATOR, b'1', rest @ ..] if rest[0] == SEPARATOR => rest,
        all => all,
    }
}

fn below(directory: &[u8], text: &[u8]) -> Parts {
    let mut parts = Parts::from(directory);
    for part in text.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                let above = parent(&parts).map_or(0, <[u8]>::len);
                parts.truncate(above.max(directory.len()));
            }
            name => push(&mut parts, name),
        }
    }
    parts
}

/// Appends a part.
pub(super) fn push(parts: &mut Parts, name: &[u8]) {
    parts.push(SEPARATOR);
    if name.iter().all(|byte| *byte > ESCAPE) {
        return parts.extend_from_slice_copy(name);
    }
    for &byte in name {
        match byte {
            SEPARATOR | ESCAPE => parts.extend([ESCAPE, byte + 1]),
            _ => parts.push(byte),
        }
    }
}

/// The directory that the node lies in; `None` for the root.
pub(super) fn parent(parts: &[u8]) -> Option<&[u8]> {
    let at = parts.iter().rposition(|byte| *byte == SEPARATOR)?;
    Some(&parts[..at])
}

/// Returns the last part, still escaped.
fn name(parts: &[u8]) -> &[u8] {
    parent(parts).map_or(&[], |parent| &parts[parent.len() + 1..])
}

/// Returns a bound that sorts after a directory's entire subtree, and before all paths that follow.
/// No node has it as its path.
pub(super) fn end_of(directory: &[u8]) -> Path {
    let mut parts = Parts::from(directory);
    parts.push(SEPARATOR + 1);
    Path::from_parts(&parts)
}

/// Writes an encoded path as a JSON string.
pub(super) fn write(out: &mut Vec<u8>, parts: &[u8]) {
    let begin = out.len();
    out.push(b'"');
    out.extend(parts.iter().map(|byte| if *byte == SEPARATOR { b'/' } else { *byte }));
    // The `ESCAPE` byte is not plain, so escaped names take the slow path too.
    if json::are_plain(&out[begin + 1..]) {
        out.push(b'"');
    } else {
        out.truncate(begin);
        json::string(out, &text(parts));
    }
}

/// Returns approximately how many bytes [`write`] writes.
pub(super) fn length(parts: &[u8]) -> u64 {
    if parts.iter().fold(true, |plain, byte| plain & ((*byte == SEPARATOR) | json::is_plain(*byte)))
    {
        parts.len() as u64 + 2
    } else {
        json::length(&text(parts))
    }
}

/// Decodes a path into its slash-separated form, which is empty for the root.
pub(super) fn text(parts: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(parts.len());
    let mut bytes = parts.iter();
    while let Some(&byte) = bytes.next() {
        text.push(match byte {
            SEPARATOR => b'/',
            ESCAPE => bytes.next().map_or(ESCAPE, |escaped| escaped - 1),
            _ => byte,
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned() {
        let cases = [
            ("", "/"),
            ("/", "/"),
            ("a", "/a"),
            ("/1/a/", "/1/a"),
            ("//1//a/./b/../c", "/1/a/c"),
            ("/../..", "/"),
            ("/a\0b/\u{1}", "/a\0b/\u{1}"),
        ];
        for (given, clean) in cases {
            assert_eq!(Path::new(given).text(), clean, "{given:?}");
        }
        assert_eq!(Path::new("/1/a").join("b\0"), Path::new("/1/a/b\0"));
        for (key, path) in [("", "/1"), ("/a//b/", "/1/a/b"), ("/a/../../../0/b", "/1/0/b")] {
            assert_eq!(Path::of_client(key.as_bytes()), Path::new(path), "{key:?}");
        }
        assert_eq!(Path::new(b"/\xe2\x82").text(), "/\u{fffd}\u{fffd}");
    }

    #[test]
    fn the_text_of_a_path_is_json() {
        for path in ["/", "/a", "/a/b c/d", "/a\0/b", "/a/\u{1}<", "/é"] {
            let path = Path::new(path);
            let (mut written, mut expected) = (Vec::new(), Vec::new());
            write(&mut written, path.parts());
            json::string(&mut expected, &text(path.parts()));
            assert_eq!(written, expected, "{path:?}");
            assert!(length(path.parts()).abs_diff(written.len() as u64) <= 2, "{path:?}");
        }
    }

    #[test]
    fn the_length_of_a_path_does_not_count() {
        let paths: Vec<Path> = (1..60).map(|length| Path::new("a".repeat(length))).collect();
        for (path, length) in paths.iter().zip(1..) {
            assert_eq!(path.name().len(), length);
            assert_eq!(path.clone(), *path);
        }
        assert!(paths.is_sorted() && size_of::<Path>() == 32);
    }

    #[test]
    fn a_path_is_written_as_it_was_given() {
        for text in ["/", "/a", "/a/b c", "/a\0/\u{1}b"] {
            assert_eq!(Path::new(text).to_bytes(), text.as_bytes());
        }
    }

    #[test]
    fn a_directory_is_followed_by_its_subtree() {
        let sorted =
            ["/", "/a", "/a/\0", "/a/\u{1}", "/a/b", "/a/b/c", "/a\0", "/a!", "/a.b", "/b"];
        let mut paths: Vec<Path> = sorted.iter().rev().map(Path::new).collect();
        paths.sort();
        assert_eq!(paths, sorted.map(Path::new));
        let directory = Path::new("/a");
        let end = end_of(directory.parts());
        for path in &paths {
            let between = *path > directory && *path < end;
            assert_eq!(path.is_below(directory.parts()), between, "{path:?}");
        }
    }

    #[test]
    fn paths_of_any_length_are_in_the_order_of_their_bytes() {
        let ends = [&b""[..], b"\0", b"\0a", b"\x01\x01", b"a", b"b\0a"];
        let of_length = |length: usize| ends.map(|end| [&vec![b'a'; length][..], end].concat());
        let all: Vec<Vec<u8>> = (0..40).flat_map(of_length).collect();
        for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))) {
            let paths = (Path::from_parts(a), Path::from_parts(b));
            assert_eq!(paths.0.cmp(&paths.1), a.cmp(b), "{a:?} {b:?}");
        }
    }

    #[test]
    fn parts_of_a_path() {
        let path = Path::new("/1/_a/b\0");
        let levels: Vec<_> = path.levels().map(text).collect();
        assert_eq!(levels, [&b""[..], b"/1", b"/1/_a", b"/1/_a/b\0"]);
        assert_eq!((path.depth(), Path::new("/").depth()), (3, 0));
        assert_eq!((path.name(), Path::new("/").name()), ("b\0".to_owned(), String::new()));
        assert!(path.is_hidden_below(Path::new("/1").parts()));
        assert!(!path.is_hidden_below(Path::new("/1/_a").parts()));
        assert!(!Path::new("/1/a_").is_hidden_below(&[]));
        for (path, client) in
            [("/1/a", "/a"), ("/1", ""), ("/10/a", "/10/a"), ("/0/version", "/0/version")]
        {
            assert_eq!(text(without_namespace(Path::new(path).parts())), client.as_bytes());
        }
        for (path, of_members) in
            [("/0", true), ("/0/version", true), ("/01", false), ("/1/0", false)]
        {
            assert_eq!(Path::new(path).is_of_members(), of_members, "{path}");
        }
        for (path, read_only) in
            [("/", true), ("/0", true), ("/1", true), ("/2", false), ("/1/0", false)]
        {
            assert_eq!(Path::new(path).is_read_only(), read_only, "{path}");
        }
    }
}
