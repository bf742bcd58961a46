//! The keys that the roles of a user permit.
//!
//! Each role's ranges are merged once, and shared by its users. A check consults all roles of the
//! user. A union for each user would take memory for the product of users and ranges.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::authpb::{Permission, permission};

use super::OPEN_END;
use super::access::Operation;
use super::inverted_ranges::Tree;

/// The permissions of one role.
#[derive(PartialEq, Debug)]
pub struct RolePermissions {
    read: RoleRanges,
    write: RoleRanges,
}

impl RolePermissions {
    /// Merges permissions. A permission of an unknown type permits nothing.
    pub fn merge(permissions: &[Permission]) -> RolePermissions {
        let (mut read, mut write) = (Vec::new(), Vec::new());
        for permission in permissions {
            let range = Range::permitted(&permission.key, &permission.range_end);
            match permission::Type::try_from(permission.perm_type) {
                Ok(permission::Type::Read) => read.push(range),
                Ok(permission::Type::Write) => write.push(range),
                Ok(permission::Type::Readwrite) => {
                    read.push(range.clone());
                    write.push(range);
                }
                Err(_) => {}
            }
        }
        RolePermissions { read: RoleRanges::of(read), write: RoleRanges::of(write) }
    }
}

/// The permissions of all roles of a user.
#[derive(PartialEq, Debug)]
pub struct RangePermissions {
    /// Whether the user has role root. The roles do not matter then.
    pub everything: bool,
    /// The roles, in their stored order.
    pub roles: Vec<Arc<RolePermissions>>,
}

impl RangePermissions {
    /// The keys that the operation is permitted for.
    pub fn ranges(&self, operation: Operation) -> Ranges<'_> {
        Ranges { roles: &self.roles, operation }
    }
}

/// The keys from `begin` up to `end`, without `end`. An empty `end` means all keys from `begin` on.
#[derive(Clone, PartialEq, Debug)]
struct Range {
    begin: Bytes,
    end: Bytes,
}

impl Range {
    /// The range of a permission.
    fn permitted(key: &Bytes, range_end: &Bytes) -> Range {
        let end = match &range_end[..] {
            [] => {
                // A single key's range ends at the next possible key.
                let mut end = Vec::with_capacity(key.len() + 1);
                end.extend_from_slice(key);
                end.push(0);
                end.into()
            }
            OPEN_END => Bytes::new(),
            _ => range_end.clone(),
        };
        Range { begin: key.clone(), end }
    }

    /// Whether the range contains any key. Some releases of etcd have stored ranges that contain
    /// none.
    fn has_a_key(&self) -> bool {
        !self.begin.is_empty() && (self.end.is_empty() || self.begin < self.end)
    }
}

/// Returns the union of `ranges` in ascending order, with a gap between each range and the next.
fn union<'r>(ranges: impl Iterator<Item = &'r Range>) -> Vec<(&'r Bytes, &'r Bytes)> {
    let mut ranges = Vec::from_iter(ranges.filter(|range| range.has_a_key()));
    ranges.sort_by_key(|range| &range.begin);
    let mut merged: Vec<(&Bytes, &Bytes)> = Vec::new();
    for Range { begin, end } in ranges {
        match merged.last_mut() {
            Some((_, last)) if last.is_empty() => break,
            // A range that begins where the last range ends leaves no key between them.
            Some((_, last)) if begin <= *last => {
                if end.is_empty() || end > *last {
                    *last = end;
                }
            }
            _ => merged.push((begin, end)),
        }
    }
    merged
}

/// The keys that one role permits for one operation.
#[derive(PartialEq, Debug)]
struct RoleRanges {
    /// The [`union`] of `granted`.
    merged: Vec<Range>,
    /// The ranges in their stored order, for checks that `merged` cannot decide the way etcd does.
    granted: Vec<Range>,
    /// Whether some ranges contain no key. etcd then misses other ranges when a request covers more
    /// than one key.
    muddled: bool,
}

impl RoleRanges {
    fn of(mut granted: Vec<Range>) -> RoleRanges {
        granted.shrink_to_fit();
        let owned =
            |(begin, end): (&Bytes, &Bytes)| Range { begin: begin.clone(), end: end.clone() };
        let merged = union(granted.iter()).into_iter().map(owned).collect();
        RoleRanges { merged, muddled: !granted.iter().all(Range::has_a_key), granted }
    }

    /// Returns the end of the contiguous range that contains `key`, or `None` if `key` is not in
    /// the set.
    fn end_from(&self, key: &[u8]) -> Option<&Bytes> {
        let after = self.merged.partition_point(|range| range.begin <= key);
        let range = &self.merged[after.checked_sub(1)?];
        (range.end.is_empty() || key < &range.end[..]).then_some(&range.end)
    }
}

/// etcd's trees of one user's permissions. Only rare checks need them, so they are built on demand,
/// and kept for the other operations of the same request.
#[derive(Default)]
pub struct Trees {
    read: Option<Tree>,
    write: Option<Tree>,
}

/// The set of keys that a user's roles permit for one operation.
#[derive(Clone, Copy)]
pub struct Ranges<'p> {
    roles: &'p [Arc<RolePermissions>],
    operation: Operation,
}

impl<'p> Ranges<'p> {
    fn of_roles(self) -> impl Iterator<Item = &'p RoleRanges> {
        self.roles.iter().map(move |role| match self.operation {
            Operation::Read => &role.read,
            Operation::Write => &role.write,
        })
    }

    /// Returns the start and end of each contiguous range, in order. An empty end means unbounded.
    pub fn spans(self) -> impl Iterator<Item = (&'p Bytes, &'p Bytes)> {
        union(self.of_roles().flat_map(|role| &role.merged)).into_iter()
    }

    /// Whether a key is in the set. The empty key never is.
    pub fn has(self, key: &[u8]) -> bool {
        self.of_roles().any(|role| role.end_from(key).is_some())
    }

    /// Whether all keys of a range are in the set. An empty range gets the result for its start
    /// key, except where etcd overlooks a permission. `trees` must serve no other user.
    pub fn cover(self, key: &[u8], range_end: &[u8], trees: &mut Trees) -> bool {
        let end = match range_end {
            [] => return self.has(key),
            OPEN_END => &[],
            _ => range_end,
        };
        let is_inverted = !end.is_empty() && end <= key;
        if is_inverted || self.of_roles().any(|role| role.muddled) {
            self.tree(trees).cover(key, end)
        } else {
            self.reach(key, end)
        }
    }

    /// Whether the roles leave no gap from `key` to `end`. An empty `end` lies beyond all keys.
    fn reach(self, key: &[u8], end: &[u8]) -> bool {
        let mut from = key;
        loop {
            let reached = self.of_roles().filter_map(|role| role.end_from(from));
            match reached.max_by_key(|reached| (reached.is_empty(), *reached)) {
                None => return false,
                Some(reached) if reached.is_empty() => return true,
                Some(reached) if !end.is_empty() && end <= &reached[..] => return true,
                Some(reached) => from = reached,
            }
        }
    }

    fn tree(self, trees: &mut Trees) -> &Tree {
        let kept = match self.operation {
            Operation::Read => &mut trees.read,
            Operation::Write => &mut trees.write,
        };
        kept.get_or_insert_with(|| {
            let mut tree = Tree::default();
            for range in self.of_roles().flat_map(|role| &role.granted) {
                tree.insert(range.begin.clone(), range.end.clone());
            }
            tree
        })
    }

    /// Whether all of `count` sorted keys are in the set. `any_in` returns whether any of the keys
    /// lies at or after its first argument, and before its second if there is one. It is called for
    /// each gap between ranges. This avoids iterating over the keys, which can far outnumber the
    /// ranges.
    pub fn have_all<'k>(
        self,
        count: usize,
        mut keys: impl Iterator<Item = &'k Bytes>,
        any_in: impl Fn(&[u8], Option<&[u8]>) -> bool,
    ) -> bool {
        if count <= self.of_roles().map(|role| role.merged.len()).sum() {
            return keys.all(|key| self.has(key));
        }
        let mut from: &[u8] = &[];
        for (begin, end) in self.spans() {
            if any_in(from, Some(begin)) {
                return false;
            }
            if end.is_empty() {
                return true;
            }
            from = end;
        }
        !any_in(from, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Permissions, and whether they cover certain ranges, recorded from the interval tree of etcd
    /// 3.7.1. Every third line has permissions with empty ranges, and every line queries some empty
    /// ranges.
    const RECORDED: &str = include_str!("ranges.txt");

    fn bytes(hex: &str) -> Bytes {
        if hex == "-" {
            return Bytes::new();
        }
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    fn range(text: &str) -> (Bytes, Bytes) {
        let (key, range_end) = text.split_once(',').unwrap();
        (bytes(key), bytes(range_end))
    }

    #[test]
    fn answers_are_those_of_etcd() {
        let mut asked = [0; 2];
        for (number, line) in RECORDED.lines().enumerate() {
            let (granted, questions) = line.split_once('|').unwrap();
            let granted = granted.split_whitespace().map(range);
            let granted = Vec::from_iter(granted.map(|(k, e)| Range::permitted(&k, &e)));
            // etcd's answer does not depend on how the permissions are divided among roles.
            for per_role in [usize::MAX, 2, 1] {
                let role = |ranges: &[Range]| {
                    let (read, write) = (RoleRanges::of(ranges.into()), RoleRanges::of(Vec::new()));
                    Arc::new(RolePermissions { read, write })
                };
                let roles = Vec::from_iter(granted.chunks(per_role).map(role));
                let ranges = Ranges { roles: &roles, operation: Operation::Read };
                assert!(ranges.spans().eq(union(granted.iter())), "line {}", number + 1);
                let trees = &mut Trees::default();
                for question in questions.split_whitespace() {
                    let (text, answer) = question.split_once('=').unwrap();
                    let (key, range_end) = range(text);
                    let found = ranges.cover(&key, &range_end, trees);
                    assert_eq!(found, answer == "y", "line {}: {text}", number + 1);
                    // The tree also gives the right result in the cases that `merged` handles.
                    if !range_end.is_empty() {
                        let end = if range_end == OPEN_END { &[][..] } else { &range_end };
                        let of_tree = ranges.tree(trees).cover(&key, end);
                        assert_eq!(of_tree, found, "line {}: {text}", number + 1);
                    }
                    asked[usize::from(found)] += usize::from(per_role == 1);
                }
            }
        }
        assert!(asked[0] > 500 && asked[1] > 500, "{asked:?}");
    }
}
