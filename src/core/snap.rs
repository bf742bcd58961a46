//! The `.snap` file format: a raft snapshot in a checksummed envelope. Its data is the membership,
//! in the form of a v2 store, for readers up to etcd 3.6.

use std::collections::BTreeMap;
use std::ops::Range;
use std::{fmt, io};

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use quorate_proto::{raftpb, snappb};
use serde::{Deserialize, Serialize};

use crate::bbolt::ReadAt;
use crate::cluster::membership::{MemberRecord, Membership};
use crate::wal::parse_hex16;

/// The reason why a file is not a valid snapshot. The member puts the file aside and uses an older
/// snapshot.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum SnapDamage {
    #[error("file is empty")]
    Empty,
    #[error("envelope does not decode: {0}")]
    Envelope(prost::DecodeError),
    #[error("envelope holds no data or no crc")]
    NoData,
    #[error("crc mismatch: computed {computed:08x}, stored {stored:08x}")]
    Crc { computed: u32, stored: u32 },
    #[error("snapshot does not decode: {0}")]
    Snapshot(prost::DecodeError),
}

/// The name of a snapshot file, `%016x-%016x.snap`: the term, then the index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapName {
    pub term: u64,
    pub index: u64,
}

impl SnapName {
    /// The parts of `name`, or `None` if it is not the name of a snapshot.
    pub fn parse(name: &str) -> Option<Self> {
        let (term, index) = name.strip_suffix(".snap")?.split_once('-')?;
        Some(SnapName { term: parse_hex16(term)?, index: parse_hex16(index)? })
    }
}

impl fmt::Display for SnapName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}.snap", self.term, self.index)
    }
}

/// The name of a backend received for the snapshot at `index`.
pub fn db_name(index: u64) -> String {
    format!("{index:016x}.snap.db")
}

/// The index in the name of a received backend.
pub fn parse_db_name(name: &str) -> Option<u64> {
    parse_hex16(name.strip_suffix(".snap.db")?)
}

/// Encodes `snapshot` as the content of a file.
pub fn encode(snapshot: &raftpb::Snapshot) -> Vec<u8> {
    let raftpb::Snapshot { data, metadata } = snapshot;
    let (head, end) = frame(crc32c::crc32c(data), data.len(), metadata.as_ref());
    [&head[..], data, &end].concat()
}

/// Returns the bytes of a file before and after the snapshot's data, given the data's checksum and
/// length.
pub fn frame(
    crc: u32,
    length: usize,
    metadata: Option<&raftpb::SnapshotMetadata>,
) -> (Vec<u8>, Vec<u8>) {
    let mut begin = Vec::new();
    if length > 0 {
        encode_key(1, WireType::LengthDelimited, &mut begin);
        encode_varint(length as u64, &mut begin);
    }
    let end = raftpb::Snapshot { data: Bytes::new(), metadata: metadata.cloned() }.encode_to_vec();
    let crc = crc32c::crc32c_combine(crc32c::crc32c(&begin), crc, length);
    let crc = crc32c::crc32c_append(crc, &end);
    let mut head = snappb::Snapshot { crc: Some(crc), data: None }.encode_to_vec();
    encode_key(2, WireType::LengthDelimited, &mut head);
    encode_varint((begin.len() + length + end.len()) as u64, &mut head);
    head.extend_from_slice(&begin);
    (head, end)
}

/// Verifies a file without loading it into memory. Returns the snapshot without its data, and the
/// byte range of the data. Returns `None` if the file is not as [`encode`] writes it; [`decode`]
/// then reports what is wrong.
pub fn outline(
    file: &(impl ReadAt + ?Sized),
) -> io::Result<Option<(raftpb::Snapshot, Range<u64>)>> {
    const PIECE_BYTES: u64 = 256 << 10;
    let mut piece = vec![0; PIECE_BYTES as usize];
    let read = file.read_at(&mut piece, 0)?;
    let Some((crc, checked, data)) = read_head(&piece[..read]) else { return Ok(None) };
    if checked.end != file.size()? || data.end > checked.end {
        return Ok(None);
    }
    let (mut at, mut computed) = (checked.start, 0);
    while at < checked.end {
        let wanted = (checked.end - at).min(PIECE_BYTES) as usize;
        let read = file.read_at(&mut piece[..wanted], at)?;
        computed = crc32c::crc32c_append(computed, &piece[..read]);
        if read < wanted {
            return Ok(None);
        }
        at += wanted as u64;
    }
    let mut rest = vec![0; (checked.end - data.end) as usize];
    let read = file.read_at(&mut rest, data.end)?;
    let snapshot = raftpb::Snapshot::decode(&rest[..read]).ok();
    let is_sound = |snapshot: &raftpb::Snapshot| computed == crc && snapshot.data.is_empty();
    Ok(snapshot.filter(is_sound).map(|snapshot| (snapshot, data)))
}

/// Returns the byte range of the data in a file, reading only its first bytes. Only [`outline`]
/// verifies the file.
pub fn place_of_data(file: &(impl ReadAt + ?Sized)) -> io::Result<Option<Range<u64>>> {
    // The header has at most three protobuf keys and three varints.
    let mut head = [0; 3 + 3 * 10];
    let read = file.read_at(&mut head, 0)?;
    let size = file.size()?;
    Ok(read_head(&head[..read]).map(|(_, _, data)| data).filter(|data| data.end <= size))
}

/// Parses the header of a file. Returns the checksum, the byte range that it covers, and the byte
/// range of the data.
fn read_head(file: &[u8]) -> Option<(u32, Range<u64>, Range<u64>)> {
    let mut rest = file;
    let mut next = |field: (u32, WireType)| {
        let is_next = decode_key(&mut rest).ok()? == field;
        let number = decode_varint(&mut rest).ok().filter(|_| is_next)?;
        Some((number, (file.len() - rest.len()) as u64))
    };
    let (crc, _) = next((1, WireType::Varint))?;
    let (checked, from) = next((2, WireType::LengthDelimited))?;
    let (data, data_from) = next((1, WireType::LengthDelimited))?;
    let crc = u32::try_from(crc).ok()?;
    Some((crc, from..from.checked_add(checked)?, data_from..data_from.checked_add(data)?))
}

/// Decodes the snapshot from the content of a file.
///
/// # Errors
/// If the content is not what [`encode`] or etcd wrote.
pub fn decode(bytes: Bytes) -> Result<raftpb::Snapshot, SnapDamage> {
    if bytes.is_empty() {
        return Err(SnapDamage::Empty);
    }
    let envelope = snappb::Snapshot::decode(bytes).map_err(SnapDamage::Envelope)?;
    let stored = envelope.crc();
    let data = envelope.data.unwrap_or_default();
    // A writer that knows no checksums would leave a checksum of 0. etcd refuses it too.
    if data.is_empty() || stored == 0 {
        return Err(SnapDamage::NoData);
    }
    let computed = crc32c::crc32c(&data);
    if computed != stored {
        return Err(SnapDamage::Crc { computed, stored });
    }
    raftpb::Snapshot::decode(data).map_err(SnapDamage::Snapshot)
}

/// The membership that a v2 store holds.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct V2Membership {
    /// The members, ascending by ID when parsed.
    pub members: Vec<V2Member>,
    /// Ids that may not join again; ascending when parsed.
    pub removed: Vec<u64>,
    /// The cluster's version, such as `3.5.0`.
    pub cluster_version: Option<String>,
}

/// A member in a v2 store.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct V2Member {
    pub id: u64,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// Empty, as are the client URLs, until the member has started for the first time.
    pub name: String,
    pub client_urls: Vec<String>,
}

impl From<V2Member> for MemberRecord {
    fn from(member: V2Member) -> Self {
        let V2Member { id, peer_urls, is_learner, name, client_urls } = member;
        MemberRecord { id, peer_urls, is_learner, name, client_urls }
    }
}

/// Why the data of a snapshot is not a v2 store with a membership.
#[derive(thiserror::Error, Debug)]
pub enum V2StoreError {
    #[error("v2 store does not parse: {0}")]
    Json(#[source] serde_json::Error),
    #[error("v2 store: {path} is not a member id in hex")]
    Id { path: String },
    #[error("v2 store: {path} does not parse: {source}")]
    Value {
        path: String,
        #[source]
        source: serde_json::Error,
    },
    #[error("v2 store: {path} is missing")]
    Missing { path: String },
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StoreOut {
    root: Node,
    current_index: u64,
    current_version: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Node {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: String,
    value: String,
    /// The nodes in a directory; `None` for a leaf.
    children: Option<BTreeMap<String, Node>>,
}

impl Default for Node {
    fn default() -> Self {
        Node {
            path: String::new(),
            created_index: 0,
            modified_index: 0,
            // Go's zero time, which means no expiry.
            expire_time: "0001-01-01T00:00:00Z".to_owned(),
            value: String::new(),
            children: None,
        }
    }
}

/// Deserialises only the subtree with the membership. The rest is user data, of any size and depth,
/// and is skipped without recursion.
#[derive(Deserialize)]
struct StoreIn {
    #[serde(rename = "Root")]
    root: RootIn,
}

#[derive(Deserialize)]
struct RootIn {
    #[serde(rename = "Children")]
    children: Option<NamespacesIn>,
}

#[derive(Deserialize)]
struct NamespacesIn {
    #[serde(rename = "0")]
    cluster: Option<Node>,
}

#[derive(Serialize, Deserialize, Default)]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

#[derive(Serialize, Deserialize, Default)]
struct Attributes {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Option::is_none")]
    client_urls: Option<Vec<String>>,
}

impl From<&Membership> for V2Membership {
    fn from(members: &Membership) -> Self {
        V2Membership {
            members: members
                .members()
                .map(|member| V2Member {
                    id: member.id,
                    peer_urls: member.peer_urls.clone(),
                    is_learner: member.is_learner,
                    name: member.name.clone(),
                    client_urls: member.client_urls.clone(),
                })
                .collect(),
            removed: members.removed().map(|id| id.0).collect(),
            cluster_version: members.cluster_version.map(|version| version.to_string()),
        }
    }
}

impl V2Membership {
    /// The JSON of a v2 store that holds this membership and nothing else: the `data` of a
    /// snapshot.
    pub fn to_v2_store(&self) -> Vec<u8> {
        let mut index = 0;
        let mut root = Node { path: "/".to_owned(), ..directory() };
        for namespace in ["/0", "/1"] {
            insert(&mut root, namespace, None, &mut index);
        }
        for member in &self.members {
            let at = format!("/0/members/{:x}", member.id);
            let raft = RaftAttributes {
                peer_urls: Some(member.peer_urls.clone()),
                is_learner: member.is_learner,
            };
            insert(&mut root, &format!("{at}/raftAttributes"), Some(json(&raft)), &mut index);
            if !member.name.is_empty() || !member.client_urls.is_empty() {
                let urls = &member.client_urls;
                let attributes = Attributes {
                    name: member.name.clone(),
                    client_urls: (!urls.is_empty()).then(|| urls.clone()),
                };
                insert(&mut root, &format!("{at}/attributes"), Some(json(&attributes)), &mut index);
            }
        }
        for id in &self.removed {
            let at = format!("/0/removed_members/{id:x}");
            insert(&mut root, &at, Some(String::new()), &mut index);
        }
        if let Some(version) = &self.cluster_version {
            insert(&mut root, "/0/version", Some(version.clone()), &mut index);
        }
        json(&StoreOut { root, current_index: index, current_version: 2 }).into_bytes()
    }

    /// The membership in the JSON of a v2 store; everything else in it is ignored.
    ///
    /// # Errors
    /// If `data` is not a v2 store, or a member in it does not parse.
    pub fn from_v2_store(data: &[u8]) -> Result<Self, V2StoreError> {
        let store: StoreIn = serde_json::from_slice(data).map_err(V2StoreError::Json)?;
        let mut cluster = store
            .root
            .children
            .and_then(|namespaces| namespaces.cluster)
            .and_then(|cluster| cluster.children)
            .unwrap_or_default();
        let mut children =
            |name: &str| cluster.remove(name).and_then(|node| node.children).unwrap_or_default();
        let mut membership = V2Membership::default();
        for (name, node) in children("members") {
            membership.members.push(member(&name, node)?);
        }
        for name in children("removed_members").into_keys() {
            membership.removed.push(parse_id(&name, "/0/removed_members")?);
        }
        membership.members.sort_unstable_by_key(|member| member.id);
        membership.removed.sort_unstable();
        membership.cluster_version = cluster.remove("version").map(|node| node.value);
        Ok(membership)
    }
}

fn member(name: &str, node: Node) -> Result<V2Member, V2StoreError> {
    let id = parse_id(name, "/0/members")?;
    let mut leaves = node.children.unwrap_or_default();
    let path = format!("/0/members/{name}/raftAttributes");
    let Some(leaf) = leaves.remove("raftAttributes") else {
        return Err(V2StoreError::Missing { path });
    };
    let raft: RaftAttributes = parse(&leaf.value, path)?;
    let attributes: Attributes = match leaves.remove("attributes") {
        Some(leaf) => parse(&leaf.value, format!("/0/members/{name}/attributes"))?,
        None => Attributes::default(),
    };
    Ok(V2Member {
        id,
        peer_urls: raft.peer_urls.unwrap_or_default(),
        is_learner: raft.is_learner,
        name: attributes.name,
        client_urls: attributes.client_urls.unwrap_or_default(),
    })
}

fn parse<'a, T: Deserialize<'a>>(text: &'a str, path: String) -> Result<T, V2StoreError> {
    serde_json::from_str(text).map_err(|source| V2StoreError::Value { path, source })
}

fn parse_id(name: &str, below: &str) -> Result<u64, V2StoreError> {
    let digits = (1..=16).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_hexdigit());
    let id = if digits { u64::from_str_radix(name, 16).ok() } else { None };
    id.ok_or_else(|| V2StoreError::Id { path: format!("{below}/{name}") })
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("strings, numbers and maps with text keys have a JSON form")
}

fn directory() -> Node {
    Node { children: Some(BTreeMap::new()), ..Node::default() }
}

/// Puts a leaf at `path`, or a directory if `value` is `None`, and creates the directories above
/// it.
fn insert(root: &mut Node, path: &str, value: Option<String>, index: &mut u64) {
    *index += 1;
    let mut node = root;
    let mut so_far = String::new();
    for part in path.split('/').skip(1) {
        so_far = format!("{so_far}/{part}");
        let children = node.children.get_or_insert_default();
        node = children.entry(part.to_owned()).or_insert_with(|| Node {
            path: so_far.clone(),
            created_index: *index,
            modified_index: *index,
            ..directory()
        });
    }
    if let Some(value) = value {
        node.value = value;
        node.children = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot() -> raftpb::Snapshot {
        raftpb::Snapshot {
            data: membership().to_v2_store().into(),
            metadata: Some(raftpb::SnapshotMetadata {
                conf_state: Some(raftpb::ConfState { voters: vec![1, 2], ..Default::default() }),
                index: 70,
                term: 3,
            }),
        }
    }

    fn membership() -> V2Membership {
        V2Membership {
            members: vec![
                V2Member {
                    id: 1,
                    peer_urls: vec!["http://a:2380".into(), "http://b:2380".into()],
                    ..Default::default()
                },
                V2Member {
                    id: u64::MAX,
                    peer_urls: vec!["https://[::1]:2380".into()],
                    is_learner: true,
                    name: "q\"uote\u{1F980}".into(),
                    client_urls: vec!["http://c:2379".into()],
                },
            ],
            removed: vec![5, 0xabcd_ef01_2345_6789],
            cluster_version: Some("3.5.0".into()),
        }
    }

    #[test]
    fn a_snapshot_comes_back_and_damage_is_found() {
        let bytes = encode(&snapshot());
        assert_eq!(decode(bytes.clone().into()), Ok(snapshot()));
        assert_eq!(decode(Bytes::new()), Err(SnapDamage::Empty));
        let (outlined, data) = outline(&&bytes[..]).unwrap().unwrap();
        assert_eq!(place_of_data(&&bytes[..]).unwrap(), Some(data.clone()));
        assert_eq!(place_of_data(&&bytes[..data.end as usize - 1]).unwrap(), None);
        let data = Bytes::copy_from_slice(&bytes[data.start as usize..data.end as usize]);
        assert_eq!(raftpb::Snapshot { data, ..outlined }, snapshot());
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x20;
            for file in [&damaged[..], &bytes[..at]] {
                assert_eq!(outline(&file).unwrap(), None, "byte {at}");
            }
            // Byte 5 ends the crc's varint, which has space for more than 32 bits.
            let outcome = decode(damaged.into());
            assert!(outcome.is_err() || at == 5 && outcome == Ok(snapshot()), "byte {at}");
            assert!(decode(bytes[..at].to_vec().into()).is_err(), "cut at {at}");
        }
        let empty = snappb::Snapshot { crc: Some(1), data: None }.encode_to_vec();
        assert_eq!(decode(empty.into()), Err(SnapDamage::NoData));
        let no_crc = snappb::Snapshot { crc: None, data: Some("x".into()) }.encode_to_vec();
        assert_eq!(decode(no_crc.into()), Err(SnapDamage::NoData));
    }

    #[test]
    fn names() {
        let name = SnapName { term: 2, index: 0x186a2 };
        assert_eq!(name.to_string(), "0000000000000002-00000000000186a2.snap");
        assert_eq!(SnapName::parse(&name.to_string()), Some(name));
        assert_eq!(SnapName::parse("0000000000000002-00000000000186a2.snap.broken"), None);
        assert_eq!(SnapName::parse("00000000000186a2.snap.db"), None);
        assert_eq!(db_name(0x186a2), "00000000000186a2.snap.db");
        assert_eq!(parse_db_name("00000000000186a2.snap.db"), Some(0x186a2));
        assert_eq!(parse_db_name("db"), None);
    }

    #[test]
    fn a_membership_comes_back() {
        for membership in [membership(), V2Membership::default()] {
            let json = membership.to_v2_store();
            assert_eq!(V2Membership::from_v2_store(&json).unwrap(), membership);
        }
    }

    #[test]
    fn the_json_is_that_of_a_v2_store() {
        let one = V2Membership {
            members: vec![V2Member {
                id: 0xab,
                peer_urls: vec!["http://a:1".into()],
                ..Default::default()
            }],
            ..Default::default()
        };
        let text = String::from_utf8(one.to_v2_store()).unwrap();
        let never = r#""ExpireTime":"0001-01-01T00:00:00Z","Value":"#;
        assert_eq!(
            text,
            format!(
                r#"{{"Root":{{"Path":"/","CreatedIndex":0,"ModifiedIndex":0,{never}"","Children":{{"0":{{"Path":"/0","CreatedIndex":1,"ModifiedIndex":1,{never}"","Children":{{"members":{{"Path":"/0/members","CreatedIndex":3,"ModifiedIndex":3,{never}"","Children":{{"ab":{{"Path":"/0/members/ab","CreatedIndex":3,"ModifiedIndex":3,{never}"","Children":{{"raftAttributes":{{"Path":"/0/members/ab/raftAttributes","CreatedIndex":3,"ModifiedIndex":3,{never}"{{\"peerURLs\":[\"http://a:1\"]}}","Children":null}}}}}}}}}}}}}},"1":{{"Path":"/1","CreatedIndex":2,"ModifiedIndex":2,{never}"","Children":{{}}}}}}}},"CurrentIndex":3,"CurrentVersion":2}}"#
            )
        );
    }

    #[test]
    fn what_is_not_a_membership_is_refused_with_its_place() {
        let refuse = |text: &str| V2Membership::from_v2_store(text.as_bytes()).unwrap_err();
        assert!(matches!(refuse("{}"), V2StoreError::Json(_)));
        let members = |inside: &str| {
            refuse(&format!(
                r#"{{"Root":{{"Children":{{"0":{{"Children":{{"members":{{"Children":{inside}}}}}}}}}}}}}"#
            ))
            .to_string()
        };
        assert_eq!(members(r#"{"xyz":{}}"#), "v2 store: /0/members/xyz is not a member id in hex");
        assert_eq!(
            members(r#"{"ab":{"Children":{}}}"#),
            "v2 store: /0/members/ab/raftAttributes is missing"
        );
        assert!(
            members(r#"{"ab":{"Children":{"raftAttributes":{"Value":"["}}}}"#)
                .starts_with("v2 store: /0/members/ab/raftAttributes does not parse")
        );
    }

    #[test]
    fn deep_user_data_is_skipped() {
        let deep = format!("{}null{}", r#"{"Children":{"x":"#.repeat(5000), "}}".repeat(5000));
        let text = format!(r#"{{"Root":{{"Children":{{"1":{deep}}}}},"Stats":{{}}}}"#);
        assert_eq!(V2Membership::from_v2_store(text.as_bytes()).unwrap(), V2Membership::default());
    }

    #[test]
    fn no_mutation_makes_a_reader_panic() {
        const ROUNDS: usize = 25_000;
        let file = encode(&snapshot());
        let store = membership().to_v2_store();
        let mut random = fastrand::Rng::with_seed(1);
        let mut next = |bound: usize| random.usize(..bound);
        let mut refused = 0;
        for _ in 0..ROUNDS {
            let mut file = file.clone();
            let mut store = store.clone();
            for bytes in [&mut file, &mut store] {
                let at = next(bytes.len());
                match next(3) {
                    0 => bytes[at] ^= 1 << next(8),
                    1 => bytes[at] = next(256) as u8,
                    _ => bytes.truncate(at),
                }
            }
            refused += usize::from(decode(file.into()).is_err());
            refused += usize::from(V2Membership::from_v2_store(&store).is_err());
        }
        assert!(refused > ROUNDS);
    }
}
