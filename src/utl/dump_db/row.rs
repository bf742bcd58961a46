//! Formats rows as `etcd-dump-db` does.

use prost::Message;
use quorate_flags::quote::{Escapes, quoted, quoted_with};
use quorate_proto::{authpb, leasepb, mvccpb};

use quorate_core::mvcc::encoding::parse_revision_key;

fn go(bytes: &[u8]) -> String {
    quoted(bytes)
}

/// Formats a row as its raw key and value.
pub fn plain(key: &[u8], value: &[u8]) -> String {
    format!("key={}, value={}\n", go(key), go(value))
}

/// Formats a row with its decoded fields. Falls back to the raw bytes if the bucket has no known
/// format or the row is damaged.
pub fn decoded(bucket: &str, key: &[u8], value: &[u8]) -> String {
    let fields = match bucket {
        "key" => revision(key, value),
        "lease" => lease(key, value),
        "auth" => Some(auth(key, value)),
        "authRoles" => role(value),
        "authUsers" => user(value),
        "meta" => meta(key, value),
        _ => None,
    };
    fields.unwrap_or_else(|| plain(key, value))
}

/// Formats a row of the `key` bucket. Returns `None` if it does not decode.
pub fn revision(key: &[u8], value: &[u8]) -> Option<String> {
    let (revision, tombstone) = parse_revision_key(key)?;
    let kv = mvccpb::KeyValue::decode(value).ok()?;
    Some(format!(
        "rev={{Revision:{{Main:{} Sub:{}}} tombstone:{tombstone}}}, value=[key {} | val {} | created {} | mod {} | ver {}]\n",
        revision.main,
        revision.sub,
        go(&kv.key),
        go(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    ))
}

fn number(value: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(value.try_into().ok()?))
}

fn lease(key: &[u8], value: &[u8]) -> Option<String> {
    let leasepb::Lease { ttl, remaining_ttl, .. } = leasepb::Lease::decode(value).ok()?;
    Some(format!("lease ID={:016x}, TTL={ttl}s, remaining TTL={remaining_ttl}s\n", number(key)?))
}

fn auth(key: &[u8], value: &[u8]) -> String {
    let value = match number(value) {
        Some(revision) if key == b"authRevision" => revision.to_string(),
        _ => {
            let bytes: Vec<String> = value.iter().map(ToString::to_string).collect();
            format!("[{}]", bytes.join(" "))
        }
    };
    format!("key={}, value={value}\n", go(key))
}

fn role(value: &[u8]) -> Option<String> {
    let role = authpb::Role::decode(value).ok()?;
    let permissions = role.key_permission.iter().map(|permission| {
        let mut fields = Vec::new();
        match permission.perm_type {
            0 => {}
            1 => fields.push("permType:WRITE".to_owned()),
            2 => fields.push("permType:READWRITE".to_owned()),
            other => fields.push(format!("permType:{other}")),
        }
        for (name, bytes) in [("key", &permission.key), ("range_end", &permission.range_end)] {
            if !bytes.is_empty() {
                fields.push(format!("{name}:{}", quoted_with(bytes, Escapes::Message)));
            }
        }
        fields.join(" ")
    });
    let permissions: Vec<String> = permissions.collect();
    Some(format!("role={}, keyPermission=[{}]\n", go(&role.name), permissions.join(" ")))
}

fn user(value: &[u8]) -> Option<String> {
    let user = authpb::User::decode(value).ok()?;
    let roles: Vec<String> = user.roles.iter().map(|role| go(role.as_bytes())).collect();
    let option = match user.options {
        None => "<nil>",
        Some(options) if options.no_password => "no_password:true",
        Some(_) => "",
    };
    Some(format!("user={}, roles=[{}], option={option}\n", go(&user.name), roles.join(" ")))
}

fn meta(key: &[u8], value: &[u8]) -> Option<String> {
    let value = match key {
        b"consistent_index" | b"term" => number(value)?.to_string(),
        b"scheduledCompactRev" | b"finishedCompactRev" => {
            let (revision, _) = parse_revision_key(value)?;
            format!("{{{} {}}}", revision.main, revision.sub)
        }
        _ => return None,
    };
    Some(format!("key={}, value={value}\n", go(key)))
}
