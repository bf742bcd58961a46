//! The content of a normal log entry: etcd's `InternalRaftRequest`, read straight into the request
//! that it carries.
//!
//! Requests of the v2 API have their own entry format. In a cluster with members older than 3.5,
//! such requests carry the members' attributes and the cluster's version. They are decoded as the
//! v3 requests that replaced them, and encoded as v2 requests only if a caller chooses that format.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, message,
    skip_field,
};
use prost::{DecodeError, Message};
use quorate_proto::{etcdserverpb as pb, membershippb};
use serde::{Deserialize, Serialize};

use crate::cluster::membership::null_is_empty;
use crate::deep_txn::DeepTxn;
use crate::lenient;

/// A request with the header that every entry carries.
#[derive(Clone, PartialEq, Debug)]
pub struct LoggedCommand {
    /// The request ID, unique in the cluster. The proposing member uses it to wake the waiting
    /// caller.
    pub id: u64,
    /// The authenticated user; empty when auth is off.
    pub username: String,
    /// The auth revision when the user was checked; 0 without a user.
    pub auth_revision: u64,
    pub command: Command,
}

/// Why a log entry cannot be understood.
#[derive(thiserror::Error, Debug)]
pub enum CommandError {
    #[error("log entry does not decode as a request: {0}")]
    Malformed(#[from] DecodeError),
    /// Every release of etcd panics on such an entry, because skipping it would diverge from the
    /// other members.
    #[error("log entry holds no request that this version knows")]
    Unknown,
    #[error("log entry puts a value at {path} that cannot be read: {why}")]
    V2Value { path: String, why: String },
}

/// The spare capacity to reserve after a request for its entry's header. It suffices for user names
/// of up to about 40 bytes.
pub const ROOM: usize = 64;

const HEADER_TAG: u32 = 100;
const TXN_TAG: u32 = 6;
const OLD_ID_TAG: u32 = 1;

macro_rules! requests {
    ($($tag:literal $variant:ident($message:ty)),* $(,)?) => {
        /// The requests that travel through the raft log.
        #[derive(Clone, PartialEq, Debug)]
        pub enum Command {
            $($variant($message),)*
            DeepTxn(DeepTxn),
        }

        impl Command {
            /// The request's name in metrics.
            pub const fn name(&self) -> &'static str {
                match self {
                    $(Command::$variant(_) => stringify!($variant),)*
                    Command::DeepTxn(_) => "Txn",
                }
            }

            fn tag(&self) -> u32 {
                match self {
                    $(Command::$variant(_) => $tag,)*
                    Command::DeepTxn(_) => TXN_TAG,
                }
            }

            fn body_len(&self) -> usize {
                match self {
                    $(Command::$variant(m) => m.encoded_len(),)*
                    Command::DeepTxn(txn) => txn.data.len(),
                }
            }

            fn encode_body(&self, buf: &mut BytesMut) {
                match self {
                    $(Command::$variant(m) => m.encode_raw(buf),)*
                    Command::DeepTxn(txn) => buf.extend_from_slice(&txn.data),
                }
            }

            fn decode_body(tag: u32, body: Bytes) -> Result<Option<Command>, DecodeError> {
                let command = match tag {
                    $($tag => match <$message>::decode(body.clone()) {
                        Ok(message) => Ok(Command::$variant(message)),
                        Err(error) if tag == TXN_TAG => {
                            DeepTxn::decode(body).map(Command::DeepTxn).ok_or(error)
                        }
                        Err(error) => lenient::decode(&body).map(Command::$variant).ok_or(error),
                    },)*
                    _ => return Ok(None),
                };
                command.map(Some)
            }
        }
    };
}

requests! {
    2 V2(V2Request),
    3 Range(pb::RangeRequest),
    4 Put(pb::PutRequest),
    5 DeleteRange(pb::DeleteRangeRequest),
    6 Txn(pb::TxnRequest),
    7 Compaction(pb::CompactionRequest),
    8 LeaseGrant(pb::LeaseGrantRequest),
    9 LeaseRevoke(pb::LeaseRevokeRequest),
    10 Alarm(pb::AlarmRequest),
    11 LeaseCheckpoint(pb::LeaseCheckpointRequest),
    1000 AuthEnable(pb::AuthEnableRequest),
    1011 AuthDisable(pb::AuthDisableRequest),
    1013 AuthStatus(pb::AuthStatusRequest),
    1012 Authenticate(pb::InternalAuthenticateRequest),
    1100 AuthUserAdd(pb::AuthUserAddRequest),
    1101 AuthUserDelete(pb::AuthUserDeleteRequest),
    1102 AuthUserGet(pb::AuthUserGetRequest),
    1103 AuthUserChangePassword(pb::AuthUserChangePasswordRequest),
    1104 AuthUserGrantRole(pb::AuthUserGrantRoleRequest),
    1105 AuthUserRevokeRole(pb::AuthUserRevokeRoleRequest),
    1106 AuthUserList(pb::AuthUserListRequest),
    1107 AuthRoleList(pb::AuthRoleListRequest),
    1200 AuthRoleAdd(pb::AuthRoleAddRequest),
    1201 AuthRoleDelete(pb::AuthRoleDeleteRequest),
    1202 AuthRoleGet(pb::AuthRoleGetRequest),
    1203 AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    1204 AuthRoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    1300 ClusterVersionSet(membershippb::ClusterVersionSetRequest),
    1301 ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest),
    1302 DowngradeInfoSet(membershippb::DowngradeInfoSetRequest),
    9900 DowngradeVersionTest(pb::DowngradeVersionTestRequest),
}

impl Command {
    /// Whether the request can change users or roles, or switch authentication.
    pub fn changes_users(&self) -> bool {
        matches!(
            self,
            Command::AuthEnable(_)
                | Command::AuthDisable(_)
                | Command::AuthUserAdd(_)
                | Command::AuthUserDelete(_)
                | Command::AuthUserChangePassword(_)
                | Command::AuthUserGrantRole(_)
                | Command::AuthUserRevokeRole(_)
                | Command::AuthRoleAdd(_)
                | Command::AuthRoleDelete(_)
                | Command::AuthRoleGrantPermission(_)
                | Command::AuthRoleRevokePermission(_)
        )
    }

    /// Whether the request can change the v3 keys or their history.
    pub fn changes_keys(&self) -> bool {
        matches!(
            self,
            Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::DeepTxn(_)
                | Command::Compaction(_)
                | Command::LeaseRevoke(_)
        )
    }

    pub fn changes_keys_or_users(&self) -> bool {
        self.changes_keys() || self.changes_users()
    }
}

impl LoggedCommand {
    /// A request without a user.
    pub fn new(id: u64, command: Command) -> Self {
        LoggedCommand { id, username: String::new(), auth_revision: 0, command }
    }

    /// The entry's data, fields in ascending order as etcd writes them.
    pub fn encode(&self) -> Bytes {
        if let Command::V2(request) = &self.command {
            // A v2 request has no header, and carries the ID in a field of its own.
            return V2Request { id: self.id, ..V2Request::clone(request) }.encode_to_vec().into();
        }
        let header = self.header();
        let body_len = self.command.body_len();
        // Two keys and two lengths take at most 2 * (5 + 10) bytes.
        let mut buf = BytesMut::with_capacity(body_len + header.encoded_len() + 30);
        let put_header = |buf: &mut BytesMut| {
            encode_key(HEADER_TAG, WireType::LengthDelimited, buf);
            encode_varint(header.encoded_len() as u64, buf);
            header.encode_raw(buf);
        };
        if self.command.tag() > HEADER_TAG {
            put_header(&mut buf);
        }
        encode_key(self.command.tag(), WireType::LengthDelimited, &mut buf);
        encode_varint(body_len as u64, &mut buf);
        self.command.encode_body(&mut buf);
        if self.command.tag() < HEADER_TAG {
            put_header(&mut buf);
        }
        buf.freeze()
    }

    /// Like [`LoggedCommand::encode`], for a request that was decoded from the buffer `memory`. The
    /// value of a put stays in place, and the rest of the entry is written around it, so that a
    /// large value is not copied.
    ///
    /// This needs the 5-byte gRPC prefix before the request, [`ROOM`] bytes of capacity after it,
    /// and exclusive ownership of the buffer. Otherwise the value is copied.
    pub fn encode_in(self, memory: Bytes) -> Bytes {
        const VALUE_TAG: u32 = 2;
        let Command::Put(put) = &self.command else { return self.encode() };
        let Some(value) = place_in(&memory, &put.value) else { return self.encode() };
        let mut before = Vec::with_capacity(put.key.len() + 30);
        encode_key(self.command.tag(), WireType::LengthDelimited, &mut before);
        encode_varint(put.encoded_len() as u64, &mut before);
        pb::PutRequest { key: put.key.clone(), ..Default::default() }.encode_raw(&mut before);
        encode_key(VALUE_TAG, WireType::LengthDelimited, &mut before);
        encode_varint(value.len() as u64, &mut before);
        let mut behind = Vec::with_capacity(ROOM);
        pb::PutRequest { key: Bytes::new(), value: Bytes::new(), ..*put }.encode_raw(&mut behind);
        message::encode(HEADER_TAG, &self.header(), &mut behind);
        // The request holds references to the buffer, which would make `try_into_mut` fail.
        drop(self);
        let memory = match memory.try_into_mut() {
            Ok(mut entry)
                if before.len() <= value.start && behind.len() <= entry.capacity() - value.end =>
            {
                entry.truncate(value.end);
                entry.extend_from_slice(&behind);
                entry.advance(value.start - before.len());
                entry[..before.len()].copy_from_slice(&before);
                return entry.freeze();
            }
            Ok(entry) => entry.freeze(),
            Err(shared) => shared,
        };
        [&before[..], &memory[value], &behind].concat().into()
    }

    fn header(&self) -> pb::RequestHeader {
        pb::RequestHeader {
            id: self.id,
            username: self.username.clone(),
            auth_revision: self.auth_revision,
        }
    }

    /// Encodes the entry as a v2 request. Returns `None` if the command has no v2 equivalent.
    pub fn encode_v2(&self) -> Option<Bytes> {
        let (path, value) = match &self.command {
            Command::ClusterVersionSet(set) => (V2_VERSION.to_string(), set.ver.clone()),
            Command::ClusterMemberAttrSet(set) => {
                let attributes = set.member_attributes.clone().unwrap_or_default();
                let attributes =
                    V2Attributes { name: attributes.name, client_urls: attributes.client_urls };
                let json = serde_json::to_string(&attributes).expect("names are always JSON");
                (format!("{V2_MEMBERS}{:x}{V2_ATTRIBUTES}", set.member_id), json)
            }
            _ => return None,
        };
        let request = V2Request {
            id: self.id,
            method: V2_PUT.to_string(),
            path: path.into(),
            value: value.into(),
            ..V2Request::default()
        };
        Some(request.encode_to_vec().into())
    }

    /// Reads an entry's data; byte fields share its memory.
    ///
    /// # Errors
    /// If it is not a request, or a request that this version does not know.
    pub fn decode(data: Bytes) -> Result<LoggedCommand, CommandError> {
        match V2Request::of(&data) {
            Some(request) => request.logged(),
            None => Self::decode_v3(data),
        }
    }

    fn decode_v3(mut data: Bytes) -> Result<LoggedCommand, CommandError> {
        let mut command = None;
        let mut header = pb::RequestHeader::default();
        let mut old_id = 0;
        while data.has_remaining() {
            let (tag, wire_type) = decode_key(&mut data)?;
            match (tag, wire_type) {
                (OLD_ID_TAG, WireType::Varint) => old_id = decode_varint(&mut data)?,
                (_, WireType::LengthDelimited) => {
                    let len = decode_varint(&mut data)?;
                    if len > data.len() as u64 {
                        return Err(cut_short().into());
                    }
                    let body = data.split_to(len as usize);
                    if tag == HEADER_TAG {
                        header = pb::RequestHeader::decode(body.clone())
                            .or_else(|error| lenient::decode(&body).ok_or(error))?;
                    } else if let Some(decoded) = Command::decode_body(tag, body)? {
                        command = Some(decoded);
                    }
                }
                _ => skip_field(wire_type, tag, &mut data, DecodeContext::default())?,
            }
        }
        Ok(LoggedCommand {
            id: if header.id == 0 { old_id } else { header.id },
            username: header.username,
            auth_revision: header.auth_revision,
            command: command.ok_or(CommandError::Unknown)?,
        })
    }
}

const V2_PUT: &str = "PUT";
/// Only members write below this path.
const V2_MEMBERS_ONLY: &[u8] = b"/0/";
const V2_VERSION: &str = "/0/version";
const V2_MEMBERS: &str = "/0/members/";
const V2_ATTRIBUTES: &str = "/attributes";

/// A request of the v2 API, with only the fields needed to apply it. Clients may have put arbitrary
/// bytes into its fields.
#[derive(Clone, PartialEq, Message)]
pub struct V2Request {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
    #[prost(bool, tag = "5")]
    pub dir: bool,
    #[prost(bytes = "bytes", tag = "6")]
    pub prev_value: Bytes,
    #[prost(uint64, tag = "7")]
    pub prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    pub prev_exist: Option<bool>,
    /// When the node expires, in nanoseconds since 1970; 0 for never.
    #[prost(int64, tag = "9")]
    pub expiration: i64,
    #[prost(bool, tag = "12")]
    pub recursive: bool,
    /// The leader's time of a `SYNC`, in nanoseconds since 1970.
    #[prost(int64, tag = "15")]
    pub time: i64,
    #[prost(bool, optional, tag = "17")]
    pub refresh: Option<bool>,
}

/// A member's name and client URLs, as it publishes them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct V2Attributes {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub client_urls: Vec<String>,
}

impl V2Request {
    /// Decodes an entry's data as a v2 request. Returns `None` if it is not one.
    pub fn of(data: &Bytes) -> Option<Self> {
        V2Request::from_method(data)?;
        let request = V2Request::decode(data.clone()).ok()?;
        matches!(&*request.method, V2_PUT | "POST" | "DELETE" | "QGET" | "SYNC").then_some(request)
    }

    /// If `data` begins like a v2 request, returns the rest from the length of the method field on.
    /// A v2 request begins with an ID, which other requests keep in their header, and a method
    /// name.
    fn from_method(mut data: &[u8]) -> Option<&[u8]> {
        const ID: u8 = 1 << 3;
        const METHOD: u8 = (2 << 3) | 2;
        if data.first() == Some(&ID) {
            data.advance(1);
            decode_varint(&mut data).ok()?;
        }
        data.strip_prefix(&[METHOD])
    }

    /// Whether an entry's data is a request that only members with the v2 API apply. Names and URLs
    /// that members publish as v2 requests do not count, because all members apply them.
    pub fn is_in(data: &Bytes) -> bool {
        let logged = V2Request::of(data).map(V2Request::logged);
        matches!(logged, Some(Ok(LoggedCommand { command: Command::V2(_), .. })))
    }

    /// Converts this request to a `LoggedCommand`. A request that sets the cluster version or a
    /// member's attributes becomes the equivalent v3 request.
    fn logged(self) -> Result<LoggedCommand, CommandError> {
        if !self.path.starts_with(V2_MEMBERS_ONLY) {
            return Ok(LoggedCommand::new(self.id, Command::V2(V2Request { id: 0, ..self })));
        }
        let (id, path) = (self.id, String::from_utf8_lossy(&self.path).into_owned());
        let is_set = self.method == V2_PUT
            && self.prev_exist.is_none()
            && self.prev_value.is_empty()
            && self.prev_index == 0;
        if is_set && path == V2_VERSION {
            let ver = String::from_utf8_lossy(&self.value).into_owned();
            let set = membershippb::ClusterVersionSetRequest { ver };
            return Ok(LoggedCommand::new(id, Command::ClusterVersionSet(set)));
        }
        let member = path.strip_prefix(V2_MEMBERS).and_then(|p| p.strip_suffix(V2_ATTRIBUTES));
        let member_id = member.and_then(|id| u64::from_str_radix(id, 16).ok());
        let Some(member_id) = member_id.filter(|_| is_set) else {
            return Ok(LoggedCommand::new(id, Command::V2(V2Request { id: 0, ..self })));
        };
        let attributes: V2Attributes = serde_json::from_slice(&self.value)
            .map_err(|error| CommandError::V2Value { path, why: error.to_string() })?;
        let V2Attributes { name, client_urls } = attributes;
        let set = membershippb::ClusterMemberAttrSetRequest {
            member_id,
            member_attributes: Some(membershippb::Attributes { name, client_urls }),
        };
        Ok(LoggedCommand::new(id, Command::ClusterMemberAttrSet(set)))
    }
}

/// Returns the position of `part` within `memory`, or `None` if `part` is empty or lies elsewhere.
fn place_in(memory: &[u8], part: &[u8]) -> Option<Range<usize>> {
    let start = part.as_ptr().addr().checked_sub(memory.as_ptr().addr())?;
    let place = start..start + part.len();
    (!part.is_empty() && place.end <= memory.len()).then_some(place)
}

fn cut_short() -> DecodeError {
    decode_varint(&mut &[][..]).expect_err("an empty buffer holds no varint")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> Command {
        Command::Put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
    }

    #[test]
    fn the_bytes_are_those_of_the_generated_message() {
        for (command, generated) in [
            (
                put("k"),
                pb::InternalRaftRequest {
                    put: Some(pb::PutRequest {
                        key: "k".into(),
                        value: "v".into(),
                        ..Default::default()
                    }),
                    ..Default::default()
                },
            ),
            (
                Command::ClusterVersionSet(membershippb::ClusterVersionSetRequest {
                    ver: "3.7.0".into(),
                }),
                pb::InternalRaftRequest {
                    cluster_version_set: Some(membershippb::ClusterVersionSetRequest {
                        ver: "3.7.0".into(),
                    }),
                    ..Default::default()
                },
            ),
        ] {
            let header = pb::RequestHeader { id: 77, username: "u".into(), auth_revision: 3 };
            let logged = LoggedCommand { id: 77, username: "u".into(), auth_revision: 3, command };
            let expected = pb::InternalRaftRequest { header: Some(header), ..generated };
            assert_eq!(logged.encode(), expected.encode_to_vec());
            assert_eq!(LoggedCommand::decode(logged.encode()).unwrap(), logged);
        }
    }

    #[test]
    fn a_value_stays_in_the_memory_of_its_request() {
        const PREFIX: [u8; 5] = [0; 5];
        let put = pb::PutRequest {
            key: "key".into(),
            value: vec![7; 300].into(),
            lease: 5,
            prev_kv: true,
            ..Default::default()
        };
        let logged = |put| LoggedCommand {
            id: u64::MAX,
            username: "user".into(),
            auth_revision: 300,
            command: Command::Put(put),
        };
        let sent = put.encode_to_vec();
        let with_unknown_field = [&sent[..], &[0x78, 1]].concat();
        let key = pb::PutRequest { key: put.key.clone(), ..Default::default() }.encode_to_vec();
        let with_late_key = [&sent[key.len()..], &key].concat();
        for (request, room, is_shared, stays) in [
            (&sent, ROOM, false, true),
            (&with_unknown_field, ROOM, false, true),
            (&with_late_key, ROOM, false, false),
            (&sent, 0, false, false),
            (&sent, ROOM, true, false),
        ] {
            let mut memory = Vec::with_capacity(PREFIX.len() + request.len() + room);
            memory.extend_from_slice(&PREFIX);
            memory.extend_from_slice(request);
            let memory = Bytes::from(memory);
            let _other = is_shared.then(|| memory.clone());
            let request = pb::PutRequest::decode(memory.slice(PREFIX.len()..)).unwrap();
            let value = request.value.as_ptr().addr();
            let entry = logged(request).encode_in(memory);
            assert_eq!(entry, logged(put.clone()).encode());
            let place = entry.as_ptr().addr();
            assert_eq!((place..place + entry.len()).contains(&value), stays);
        }
        // The request was not decoded from this buffer.
        let entry = logged(put.clone()).encode_in(Bytes::new());
        assert_eq!(entry, logged(put).encode());
    }

    #[test]
    fn the_old_id_counts_where_there_is_no_header() {
        let old = pb::InternalRaftRequest {
            id: 9,
            compaction: Some(pb::CompactionRequest { revision: 5, physical: false }),
            ..Default::default()
        };
        let logged = LoggedCommand::decode(old.encode_to_vec().into()).unwrap();
        assert_eq!(logged.id, 9);
    }

    #[test]
    fn what_old_members_publish_is_read_and_written_as_they_do() {
        let version = membershippb::ClusterVersionSetRequest { ver: "3.4.0".into() };
        let version = LoggedCommand::new(0x1234, Command::ClusterVersionSet(version));
        let attributes = membershippb::Attributes {
            name: "m1".into(),
            client_urls: vec!["http://127.0.0.1:2379".into()],
        };
        let attributes = membershippb::ClusterMemberAttrSetRequest {
            member_id: 0x8e9e_05c5_2164_694d,
            member_attributes: Some(attributes),
        };
        let attributes = LoggedCommand::new(7, Command::ClusterMemberAttrSet(attributes));
        for (logged, path, value) in [
            (version, "/0/version", "3.4.0"),
            (
                attributes,
                "/0/members/8e9e05c52164694d/attributes",
                r#"{"name":"m1","clientURLs":["http://127.0.0.1:2379"]}"#,
            ),
        ] {
            let data = logged.encode_v2().unwrap();
            let request = V2Request::decode(data.clone()).unwrap();
            assert_eq!(
                (&request.path[..], &request.value[..]),
                (path.as_bytes(), value.as_bytes())
            );
            assert_eq!((request.id, request.method.as_str()), (logged.id, "PUT"));
            assert_eq!(LoggedCommand::decode(data).unwrap(), logged);
            let whole = LoggedCommand::decode(v2("PUT", path, value)).unwrap();
            assert_eq!(whole, LoggedCommand { id: 1, ..logged });
        }
        assert_eq!(LoggedCommand::new(1, put("k")).encode_v2(), None);
    }

    /// A request of the v2 API as etcd 3.4 writes it: every field, empty or not.
    fn v2(method: &str, path: &str, value: &str) -> Bytes {
        let mut data = vec![0x08, 1];
        for (key, text) in [(0x12, method), (0x1a, path), (0x22, value)] {
            data.extend([key, u8::try_from(text.len()).unwrap()]);
            data.extend(text.as_bytes());
        }
        data.extend([0x28, 0, 0x32, 0, 0x38, 0, 0x48, 0, 0x50, 0, 0x58, 0, 0x60, 0, 0x68, 0]);
        data.extend([0x70, 0, 0x78, 0, 0x80, 0x01, 0]);
        data.into()
    }

    #[test]
    fn requests_of_the_v2_api_come_back() {
        let cases = [
            ("PUT", "/1/key", "v"),
            ("POST", "/1/queue", "v"),
            ("DELETE", "/1/key", ""),
            ("QGET", "", ""),
            ("SYNC", "", ""),
            ("DELETE", "/0/version", ""),
            ("PUT", "/0/members/xyz/attributes", "{}"),
        ];
        for (method, path, value) in cases {
            let logged = LoggedCommand::decode(v2(method, path, value)).unwrap();
            let Command::V2(request) = &logged.command else { panic!("{method} {path}") };
            assert_eq!((logged.id, request.id, &*request.method), (1, 0, method));
            assert_eq!(
                (&request.path[..], &request.value[..]),
                (path.as_bytes(), value.as_bytes())
            );
            assert_eq!(LoggedCommand::decode(logged.encode()).unwrap(), logged);
            assert!(V2Request::is_in(&logged.encode()));
        }
        let error =
            LoggedCommand::decode(v2("PUT", "/0/members/1/attributes", "no JSON")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "log entry puts a value at /0/members/1/attributes that cannot be read: expected ident \
             at line 1 column 2"
        );
    }

    #[test]
    fn damaged_and_foreign_entries_are_errors() {
        let whole = LoggedCommand::new(1, put("key")).encode();
        for len in 1..whole.len() {
            let cut = LoggedCommand::decode(whole.slice(..len));
            assert!(cut.is_err() || cut.is_ok_and(|c| c.id == 0), "cut at {len}");
        }
        assert!(matches!(LoggedCommand::decode(Bytes::new()), Err(CommandError::Unknown)));
    }
}
