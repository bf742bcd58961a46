//! Builds the response pages of `quoratepb.Inspect` from keys in ascending order. A Quorate member
//! supplies the keys from its store. With etcd, the client supplies them from range reads.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use memchr::memmem::{self, Finder};
use quorate_proto::KeyValue;
use quorate_proto::quoratepb as pb;

use crate::kubernetes;

/// The maximum number of rows per request.
pub const ROWS_MAX: usize = 1000;
/// A page ends once it has about this many bytes.
pub const BYTES_MAX: usize = 256 << 10;
/// The approximate size of a row, excluding its name.
const ROW_BYTES: usize = 48;
/// The maximum length of a search text or a delimiter.
const TEXT_MAX: usize = 4096;
/// The maximum directory depth of a request.
pub const DEPTH_MAX: u32 = 16;

/// Returns the page size for a request's `limit`, where 0 means the maximum.
pub fn rows(limit: u32) -> usize {
    if limit == 0 { ROWS_MAX } else { (limit as usize).min(ROWS_MAX) }
}

fn check_length(what: &str, text: &[u8]) -> Result<(), String> {
    match text.len() {
        0..=TEXT_MAX => Ok(()),
        len => Err(format!("the {what} has {len} bytes, and may have {TEXT_MAX}")),
    }
}

/// Returns the length of `key` up to and including the first delimiter at or after offset `from`.
pub(crate) fn directory_end(key: &[u8], from: usize, delimiter: &[u8]) -> Option<usize> {
    let found = match delimiter {
        [] => None,
        [byte] => memchr::memchr(*byte, key.get(from..)?),
        _ => memmem::find(key.get(from..)?, delimiter),
    };
    Some(from + found? + delimiter.len())
}

fn info(pair: &KeyValue) -> pb::KeyInfo {
    pb::KeyInfo {
        // Copy the key, because a slice would keep the value in memory.
        key: Bytes::copy_from_slice(&pair.key),
        value_bytes: pair.value.len() as u64,
        create_revision: pair.create_revision,
        mod_revision: pair.mod_revision,
        version: pair.version,
        lease: pair.lease,
    }
}

/// Adds the counts to the last group if it has this name, or else to a new group. Returns the
/// number of bytes by which the page grows.
fn add_run(groups: &mut Vec<pb::Group>, name: &[u8], keys: u64, bytes: u64) -> usize {
    if let Some(last) = groups.last_mut().filter(|last| last.name == name) {
        last.keys += keys;
        last.bytes += bytes;
        return 0;
    }
    groups.push(pb::Group { name: Bytes::copy_from_slice(name), keys, bytes });
    ROW_BYTES + name.len()
}

/// Keeps the `limit` largest keys, largest first. On a tie, the earlier key is kept.
pub(crate) fn keep_largest(keys: &mut Vec<pb::KeyInfo>, limit: usize) {
    keys.sort_by_key(|key| Reverse(key.key.len() as u64 + key.value_bytes));
    keys.truncate(limit);
}

struct Matcher {
    search: pb::Search,
    finder: Finder<'static>,
}

/// Lowercases each character on its own, so that a final sigma folds like any other sigma. Invalid
/// UTF-8 is left unchanged.
fn lowercase(bytes: &[u8]) -> Vec<u8> {
    let mut lower = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let text = chunk.valid();
        match text.is_ascii() {
            true => lower.extend(text.bytes().map(|byte| byte.to_ascii_lowercase())),
            false => {
                lower.extend(text.chars().flat_map(char::to_lowercase).collect::<String>().bytes())
            }
        }
        lower.extend_from_slice(chunk.invalid());
    }
    lower
}

impl Matcher {
    fn new(search: &pb::Search) -> Result<Self, String> {
        check_length("search text", &search.text)?;
        let text = if search.ignore_case { lowercase(&search.text) } else { search.text.to_vec() };
        Ok(Matcher { search: search.clone(), finder: Finder::new(&text).into_owned() })
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        match self.search.ignore_case {
            true => self.finder.find(&lowercase(bytes)).is_some(),
            false => self.finder.find(bytes).is_some(),
        }
    }

    fn matches_key(&self, key: &[u8]) -> bool {
        self.search.in_keys && self.is_in(key)
    }
}

/// What a page needs to know about a key.
#[derive(PartialEq, Eq, Debug)]
pub enum Need<'k> {
    Nothing,
    /// The key with its value, for [`Page::add`].
    Value,
    /// The number of keys with this prefix, for [`Page::add_directory`].
    Count(&'k [u8]),
}

/// A response page that is being built.
pub trait Page {
    fn is_full(&self) -> bool;

    fn need<'k>(&self, key: &'k [u8]) -> Need<'k>;

    fn add(&mut self, pair: &KeyValue);

    /// Returns the number of bytes that [`Page::add`] may inflate, which count as work.
    fn inflates(&self, _: &KeyValue) -> usize {
        0
    }

    /// Adds `keys` to a directory's count. May be called several times for the same directory.
    fn add_directory(&mut self, prefix: &[u8], keys: u64);
}

/// Builds the response to `List`.
pub struct ListPage {
    request: pb::ListRequest,
    matcher: Option<Matcher>,
    reply: pb::ListResponse,
    bytes: usize,
}

impl ListPage {
    pub fn new(request: &pb::ListRequest) -> Result<Self, String> {
        check_length("delimiter", &request.delimiter)?;
        let matcher = request.search.as_ref().map(Matcher::new).transpose()?;
        Ok(ListPage { request: request.clone(), matcher, reply: Default::default(), bytes: 0 })
    }

    /// Returns the response, without its header.
    pub fn finish(self, next: Option<Bytes>) -> pb::ListResponse {
        pb::ListResponse { next: next.unwrap_or_default(), ..self.reply }
    }
}

impl Page for ListPage {
    fn is_full(&self) -> bool {
        let count = self.reply.keys.len() + self.reply.directories.len();
        count >= rows(self.request.limit) || self.bytes >= BYTES_MAX
    }

    fn need<'k>(&self, key: &'k [u8]) -> Need<'k> {
        let pb::ListRequest { prefix_length, delimiter, .. } = &self.request;
        match &self.matcher {
            Some(matcher) if matcher.search.in_values || matcher.matches_key(key) => Need::Value,
            Some(_) => Need::Nothing,
            None => directory_end(key, *prefix_length as usize, delimiter)
                .map_or(Need::Value, |end| Need::Count(&key[..end])),
        }
    }

    fn add(&mut self, pair: &KeyValue) {
        let matches = |it: &Matcher| {
            it.matches_key(&pair.key) || it.search.in_values && it.is_in(&pair.value)
        };
        if self.matcher.as_ref().is_none_or(matches) {
            self.bytes += ROW_BYTES + pair.key.len();
            self.reply.keys.push(info(pair));
        }
    }

    fn add_directory(&mut self, prefix: &[u8], keys: u64) {
        self.bytes += add_run(&mut self.reply.directories, prefix, keys, 0);
    }
}

/// Builds the response to `Sizes`.
pub struct SizesPage {
    request: pb::SizesRequest,
    directories: Vec<pb::Group>,
    /// Candidates for the largest keys: up to twice as many as were requested.
    largest: Vec<pb::KeyInfo>,
    /// A key needs more bytes than this to be among the largest.
    threshold: u64,
    /// The number of keys and bytes per Kubernetes kind.
    kinds: BTreeMap<String, (u64, u64)>,
    bytes: usize,
}

impl SizesPage {
    pub fn new(request: &pb::SizesRequest) -> Result<Self, String> {
        check_length("delimiter", &request.delimiter)?;
        if request.depth > DEPTH_MAX {
            return Err(format!("the depth is {}, and may be {DEPTH_MAX}", request.depth));
        }
        let largest = request.largest.min(ROWS_MAX as u32);
        Ok(SizesPage {
            request: pb::SizesRequest { largest, ..request.clone() },
            directories: Vec::new(),
            largest: Vec::new(),
            threshold: if largest == 0 { u64::MAX } else { 0 },
            kinds: BTreeMap::new(),
            bytes: 0,
        })
    }

    fn directory<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let pb::SizesRequest { prefix_length, delimiter, depth, .. } = &self.request;
        let first = key.len().min(*prefix_length as usize);
        let ends = std::iter::successors(Some(first), |&from| directory_end(key, from, delimiter));
        &key[..ends.take(1 + *depth as usize).last().unwrap_or(first)]
    }

    fn trim_largest(&mut self) {
        let bytes =
            |keys: &[pb::KeyInfo]| keys.iter().map(|it| ROW_BYTES + it.key.len()).sum::<usize>();
        self.bytes -= bytes(&self.largest);
        keep_largest(&mut self.largest, self.request.largest as usize);
        self.bytes += bytes(&self.largest);
        self.threshold = self.largest.last().map_or(0, |it| it.key.len() as u64 + it.value_bytes);
    }

    /// Returns the response, without its header.
    pub fn finish(mut self, next: Option<Bytes>) -> pb::SizesResponse {
        self.trim_largest();
        let group =
            |(name, (keys, bytes)): (String, _)| pb::Group { name: name.into(), keys, bytes };
        pb::SizesResponse {
            header: None,
            directories: self.directories,
            largest: self.largest,
            kinds: self.kinds.into_iter().map(group).collect(),
            next: next.unwrap_or_default(),
        }
    }
}

impl Page for SizesPage {
    fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    fn need<'k>(&self, _: &'k [u8]) -> Need<'k> {
        Need::Value
    }

    fn add(&mut self, pair: &KeyValue) {
        let bytes = (pair.key.len() + pair.value.len()) as u64;
        let directory = self.directory(&pair.key);
        self.bytes += add_run(&mut self.directories, directory, 1, bytes);
        if bytes > self.threshold {
            self.bytes += ROW_BYTES + pair.key.len();
            self.largest.push(info(pair));
            if self.largest.len() >= 2 * self.request.largest as usize {
                self.trim_largest();
            }
        }
        if let Some(kind) = self.request.kinds.then(|| kubernetes::kind(pair)).flatten() {
            let grown = ROW_BYTES + kind.len();
            let sums = self.kinds.entry(kind).or_insert_with(|| {
                self.bytes += grown;
                (0, 0)
            });
            *sums = (sums.0 + 1, sums.1 + bytes);
        }
    }

    fn inflates(&self, pair: &KeyValue) -> usize {
        if self.request.kinds { kubernetes::inflated_bytes(&pair.value) } else { 0 }
    }

    fn add_directory(&mut self, _: &[u8], _: u64) {
        unreachable!("sizes need every value");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_is_ignored_in_any_script_and_beside_binary_bytes() {
        let finds = |text: &'static str, bytes: &[u8]| {
            let search = pb::Search { text: text.into(), ignore_case: true, ..Default::default() };
            Matcher::new(&search).unwrap().is_in(bytes)
        };
        assert!(finds("ärGER", &[b"\xff", "ÄRger".as_bytes(), b"\xc3"].concat()));
        assert!(finds("ΟΣ", "ΟΣΟ".as_bytes()));
        assert!(!finds("ärger", b"arger"));
    }

    #[test]
    fn a_page_of_sizes_ends_before_it_grows_large() {
        let request =
            pb::SizesRequest { delimiter: "/".into(), depth: 1, largest: 9, ..Default::default() };
        let (mut page, mut keys) = (SizesPage::new(&request).unwrap(), 0);
        while !page.is_full() {
            page.add(&KeyValue { key: format!("{keys:09}/k").into(), ..Default::default() });
            keys += 1;
        }
        let reply = page.finish(None);
        assert_eq!((reply.directories.len(), reply.largest.len()), (keys, 9));
        assert!(prost::Message::encoded_len(&reply) < BYTES_MAX);
    }
}
