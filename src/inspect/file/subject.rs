//! Decides whether the deletes of a prune stay within what its file is about.

use std::collections::HashSet;

use bytes::Bytes;

use crate::span::shared_length;

/// A way in which deletes do not fit their file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overreach {
    /// The prefix lacks its separator, and so covers a neighbour, as `/shop` covers `/shop-eu/`.
    Beside,
    /// The prefix is the whole store, and the file is about one folder.
    WholeStore,
    /// The prefix was replaced by one that encloses the prefix of the file's header.
    BeyondHeader,
    /// The file has no header, and its keys share a folder below the prefix.
    OutsideFolder,
    /// The file has none of the keys that exist.
    KeepsNone,
}

/// What a file with `--prune` is about. Keys and prefixes are named as in the store.
#[derive(PartialEq, Eq, Debug)]
pub struct Subject {
    /// The prefix that is pruned.
    pub prefix: Bytes,
    /// The folder that the file's keys share, or else `prefix`.
    pub folder: Bytes,
    /// The prefix of the file's header, which no renaming changes.
    pub header: Option<Bytes>,
    /// The byte that ends the name of a folder.
    pub separator: u8,
    /// Whether `folder` is a whole name, and not only the bytes with which all keys begin.
    is_about_one_folder: bool,
    /// Whether the keys of one folder are moved to the root.
    is_moved_to_root: bool,
    /// See [`entry`]. It is empty unless `prefix` lacks its separator.
    entries: HashSet<Bytes>,
    /// Whether the store has a key of the file.
    pub(super) keeps_any: bool,
}

fn is_root(prefix: &[u8]) -> bool {
    matches!(prefix, b"" | b"/")
}

/// Returns what completes the prefix to the name of a folder, given the `rest` of a key. That is
/// nothing for a key in no such folder.
fn entry(rest: &[u8], separator: u8) -> &[u8] {
    &rest[..memchr::memchr(separator, rest).map_or(0, |at| at + 1)]
}

/// Returns the separator of keys that continue `prefix` with `rests`, which all begin with
/// `shared`. It is `/` unless they show another, as in `app:color`.
fn separator(prefix: &[u8], rests: &[&[u8]], shared: &[u8]) -> u8 {
    match (prefix.last(), shared.first()) {
        (Some(last), _) if last.is_ascii_punctuation() && !prefix.contains(&b'/') => *last,
        (Some(last), Some(next))
            if !last.is_ascii_punctuation()
                && next.is_ascii_punctuation()
                && !rests.iter().all(|rest| rest.contains(&b'/')) =>
        {
            *next
        }
        _ => b'/',
    }
}

/// Returns the bytes with which all of `keys` begin.
pub(super) fn shared<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Option<&'a [u8]> {
    keys.into_iter().reduce(|shared, key| &shared[..shared_length(shared, key)])
}

/// Returns the folder below the prefix that holds all `rests`, which begin with `shared`.
fn shared_folder(rests: &[&[u8]], shared: &[u8], separator: u8) -> Vec<u8> {
    // A folder may have a key of its own name, as in `/shop` and `/shop/a`.
    let mut longer = rests.iter().filter_map(|rest| rest.get(shared.len())).peekable();
    if longer.peek().is_some() && longer.all(|next| *next == separator) {
        return [shared, &[separator]].concat();
    }
    // The prefix `shop-` may be whole, or lack a variable, as for `shop-eu/a`. One key with a dot
    // shows no folder, since it may be the name of a file.
    let ends_folder =
        |byte: &u8| [separator, b'/'].contains(byte) || (rests.len() > 1 && b".:".contains(byte));
    shared[..shared.iter().rposition(ends_folder).map_or(0, |at| at + 1)].to_vec()
}

impl Subject {
    /// `source` is the name that `prefix` has in the file.
    pub(super) fn new<'a>(
        prefix: Bytes,
        source: &[u8],
        header: Option<Bytes>,
        keys: impl IntoIterator<Item = &'a [u8]>,
    ) -> Self {
        let rests = keys.into_iter().filter_map(|key| key.strip_prefix(&prefix[..]));
        let rests = Vec::from_iter(rests.filter(|rest| !rest.is_empty()));
        let shared = shared(rests.iter().copied()).unwrap_or_default();
        let separator = separator(&prefix, &rests, shared);
        let below = shared_folder(&rests, shared, separator);
        // At the root, a slip costs the whole store. So there any common beginning is a sign.
        let is_named = !is_root(&prefix) || !is_root(&[&prefix, &below[..]].concat());
        let below = if is_named { &below } else { shared };
        let mut entries = HashSet::new();
        if prefix.last().is_some_and(|last| *last != separator) {
            let own = [separator];
            let all = rests.iter().map(|rest| entry(rest, separator)).chain([&own[..]]);
            entries.extend(all.map(Bytes::copy_from_slice));
        }
        Subject {
            folder: [&prefix, below].concat().into(),
            is_about_one_folder: is_named,
            is_moved_to_root: is_root(&prefix) && !is_root(source),
            keeps_any: false,
            prefix,
            header,
            separator,
            entries,
        }
    }

    /// Returns the first way in which the place of `key`, which has the prefix, does not fit.
    fn misplaced(&self, key: &[u8]) -> Option<Overreach> {
        let rest = &key[self.prefix.len()..];
        let may_be_beside = !rest.is_empty() && !self.entries.is_empty();
        if may_be_beside && !self.entries.contains(entry(rest, self.separator)) {
            return Some(Overreach::Beside);
        }
        if self.is_moved_to_root {
            return Some(Overreach::WholeStore);
        }
        match &self.header {
            Some(header) => (header.starts_with(&self.prefix) && !key.starts_with(header))
                .then_some(Overreach::BeyondHeader),
            None if key.starts_with(&self.folder) => None,
            None if is_root(&self.prefix) && self.is_about_one_folder => {
                Some(Overreach::WholeStore)
            }
            None => Some(Overreach::OutsideFolder),
        }
    }

    /// Returns each way in which `deletes` do not fit the file, with the keys concerned.
    pub fn overreaches<'a>(
        &self,
        deletes: impl IntoIterator<Item = &'a Bytes>,
    ) -> Vec<(Overreach, Vec<&'a Bytes>)> {
        let mut found: Vec<(Overreach, Vec<&Bytes>)> = Vec::new();
        for key in deletes {
            let keeps_none = (!self.keeps_any).then_some(Overreach::KeepsNone);
            for way in self.misplaced(key).into_iter().chain(keeps_none) {
                match found.iter_mut().find(|(known, _)| *known == way) {
                    Some((_, keys)) => keys.push(key),
                    None => found.push((way, vec![key])),
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::Overreach::*;
    use super::*;

    fn subject(prefix: &str, source: &str, header: Option<&'static str>, keys: &str) -> Subject {
        let keys = keys.split_whitespace().map(str::as_bytes);
        Subject::new(prefix.to_owned().into(), source.as_bytes(), header.map(Into::into), keys)
    }

    #[test]
    fn a_delete_is_judged_by_the_keys_of_a_file_without_a_header() {
        for (prefix, keys, delete, wanted) in [
            ("/shop/", "/shop/a /shop/b", "/shop/db/c", None),
            ("/shop", "/shop/a", "/shop/b", None),
            ("/shop", "/shop/a", "/shop", Some(OutsideFolder)),
            ("/shop/", "/shop/a", "/shop/", None),
            ("/shop", "/shop/a", "/shop-eu/a", Some(Beside)),
            ("/shop", "/shop/a", "/shopping", Some(Beside)),
            ("/shop", "/shop", "/shop-eu/a", Some(Beside)),
            ("/sho", "/shop/a", "/show/a", Some(Beside)),
            ("/shop-", "/shop-eu/a", "/shop-us/a", Some(Beside)),
            ("/shop", "/shop/a /shop-eu/a", "/shop-eu/b", None),
            ("/shop", "/shop/a /shop-eu/a", "/shop-us/a", Some(Beside)),
            ("/hosts/web", "/hosts/web1", "/hosts/web2", None),
            ("/hosts/web", "/hosts/web1", "/hosts/webshop/a", Some(Beside)),
            ("/shop/flag-", "/shop/flag-a", "/shop/flag-b", None),
            ("app:", "app:a/b app:c", "app:d", None),
            ("app", "app:a", "app:b", None),
            ("app", "app:a", "apple:a", Some(Beside)),
            ("/", "/shop/a", "/shop/b", None),
            ("/", "/shop/a", "/registry/x", Some(WholeStore)),
            ("", "shop/a", "x", Some(WholeStore)),
            ("/", "/shop/a /blog/a", "/wiki/a", None),
            ("/", "/a /b", "/c", None),
            ("/teams/", "/teams/shop/a", "/teams/blog/a", Some(OutsideFolder)),
            ("/teams/", "/teams/shop/a", "/teams/", Some(OutsideFolder)),
            ("shop-", "shop-eu/a", "shop-us/a", Some(OutsideFolder)),
            ("/", "/shop /shop/a", "/registry/x", Some(WholeStore)),
            ("/", "/shop /shop/a", "/shop/b", None),
            ("/", "/shop.color /shop.size", "/registry/x", Some(WholeStore)),
            ("/", "/shop_color /shop_size", "/registry/x", Some(OutsideFolder)),
            ("/", "/shop", "/registry/x", Some(OutsideFolder)),
            ("/teams/", "/teams/shop /teams/shop/a", "/teams/blog/a", Some(OutsideFolder)),
            ("/app/", "/app/config.json", "/app/old.json", None),
            ("shop-", "shop-eu:a shop-eu:b", "shop-us:a", Some(OutsideFolder)),
            ("shop", "shop:color shop:routes/api", "shopping:a", Some(Beside)),
            ("shop", "shop:color shop:routes/api", "shop-eu:a", Some(Beside)),
            ("teams:", "teams:shop:a", "teams:blog:a", Some(OutsideFolder)),
        ] {
            let found = subject(prefix, prefix, None, keys).misplaced(delete.as_bytes());
            assert_eq!(found, wanted, "{prefix}, {keys}, {delete}");
        }
    }

    #[test]
    fn a_header_says_what_its_file_is_about() {
        for (header, prefix, keys, delete, wanted) in [
            ("/", "/", "/shop/a", "/blog/a", None),
            ("/shop/", "/shop/", "/shop/db/a", "/shop/b", None),
            ("/shop/", "/staging/", "/staging/a", "/staging/b", None),
            ("/shop", "/shop", "", "/shop-eu/a", Some(Beside)),
            ("/shop", "/shop", "/shop/a", "/shop", None),
            ("/shop/", "/", "/a", "/blog/a", Some(WholeStore)),
            ("/teams/shop/", "/teams/", "/teams/a", "/teams/blog/a", Some(BeyondHeader)),
        ] {
            let found = subject(prefix, header, Some(header), keys).misplaced(delete.as_bytes());
            assert_eq!(found, wanted, "{header}, {prefix}, {keys}, {delete}");
        }
    }
}
