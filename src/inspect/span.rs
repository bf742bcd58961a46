//! Ranges of keys.

use bytes::Bytes;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::quoratepb as pb;

/// The smallest possible key. As a `range_end`, it means an open-ended range.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// The keys `from <= key < to`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span {
    pub from: Bytes,
    /// `None` if the range is open-ended.
    pub to: Option<Bytes>,
}

/// Returns the smallest key that is greater than all keys with `prefix`, if there is one.
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

/// Returns the smallest key that is greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Returns the length of the longest common prefix of two keys.
pub fn shared_length(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Span {
    /// Converts a request's `key` and `range_end` to a span.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Span {
        let to = match &range_end[..] {
            [] => Some(successor(key)),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Span { from: key.clone().max(ZERO), to }
    }

    pub fn prefix(prefix: &[u8]) -> Span {
        Span { from: Bytes::copy_from_slice(prefix).max(ZERO), to: prefix_end(prefix) }
    }

    /// Returns the open-ended span that starts at `key`.
    pub fn starting(key: &Bytes) -> Span {
        Span::new(key, &ZERO)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.from[..] <= *key && self.to.as_ref().is_none_or(|to| *key < to[..])
    }

    /// Returns the intersection, or `None` if it is empty.
    pub fn intersect(&self, other: &Span) -> Option<Span> {
        let from = (&self.from).max(&other.from);
        let to = self.to.iter().chain(&other.to).min();
        to.is_none_or(|to| from < to).then(|| Span { from: from.clone(), to: to.cloned() })
    }

    /// Returns the end in the form of a request's `range_end`.
    pub fn range_end(&self) -> Bytes {
        self.to.clone().unwrap_or(ZERO)
    }

    /// Builds a range request for this span.
    pub fn range(&self, revision: i64) -> RangeRequest {
        let (key, range_end) = (self.from.clone(), self.range_end());
        RangeRequest { key, range_end, revision, ..Default::default() }
    }
}

impl From<&pb::Span> for Span {
    fn from(span: &pb::Span) -> Span {
        Span::new(&span.key, &span.range_end)
    }
}

impl From<&Span> for pb::Span {
    fn from(span: &Span) -> pb::Span {
        pb::Span { key: span.from.clone(), range_end: span.range_end() }
    }
}

/// A set of keys, as sorted spans that neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Spans(pub Vec<Span>);

impl Spans {
    /// Returns the union of `spans`, clipped to `within`.
    pub fn union(spans: impl Iterator<Item = Span>, within: &Span) -> Spans {
        let mut spans: Vec<Span> = spans.filter_map(|span| span.intersect(within)).collect();
        spans.sort_by(|a, b| a.from.cmp(&b.from));
        spans.dedup_by(|next, last| {
            let touches = last.to.as_ref().is_none_or(|to| next.from <= *to);
            if touches {
                last.to = last.to.take().zip(next.to.take()).map(|(a, b)| a.max(b));
            }
            touches
        });
        Spans(spans)
    }

    /// Returns the spans, clipped to the keys from `key` on.
    pub fn starting(&self, key: &Bytes) -> impl Iterator<Item = Span> {
        let rest = Span::starting(key);
        self.0[self.ended_before(key)..].iter().filter_map(move |span| span.intersect(&rest))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.get(self.ended_before(key)).is_some_and(|span| span.contains(key))
    }

    fn ended_before(&self, key: &[u8]) -> usize {
        self.0.partition_point(|span| span.to.as_ref().is_some_and(|to| to[..] <= *key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(key: &'static str, range_end: &'static str) -> Span {
        Span::new(&key.into(), &range_end.into())
    }

    #[test]
    fn a_prefix_ends_before_the_next_or_never() {
        assert_eq!(Span::prefix(b"a\xff\xff").to, Some("b".into()));
        assert_eq!(Span::prefix(b"\xff").to, None);
        assert_eq!(Span::prefix(b""), span("\0", "\0"));
    }

    #[test]
    fn permissions_merge_and_are_cut_to_the_request() {
        let granted =
            [span("x", "\0"), span("c", "e"), span("a", "c"), span("g", ""), span("y", "z")];
        let reversed = span("m", "k");
        let set = Spans::union(granted.into_iter().chain([reversed]), &span("b", "zz"));
        assert_eq!(set.0, [span("b", "e"), span("g", ""), span("x", "zz")]);
        let has =
            ["a", "b", "e", "g", "g\0", "l", "z", "zz"].map(|key| set.contains(key.as_bytes()));
        assert_eq!(has, [false, true, false, true, false, false, true, false]);
        assert_eq!(set.starting(&"d".into()).next(), Some(span("d", "e")));
        assert_eq!(set.starting(&"e".into()).next(), Some(span("g", "")));
        assert_eq!(set.starting(&"zz".into()).next(), None);
    }
}
