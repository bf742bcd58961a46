//! Copies a snapshot, opens it as a member would, and compares the result with the snapshot's rows.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::ops::{Bound, ControlFlow};
use std::path::Path;

use engine_api::{Table, View};
use engine_shared::files::private_file;
use prost::Message;
use quorate_backup::read::{Pace, Replayer};
use quorate_core::apply::StateMachine;
use quorate_core::auth::{self, AuthStore};
use quorate_core::bbolt::DIGEST_BYTES;
use quorate_core::cluster::membership::{Membership, server_version};
use quorate_core::lenient;
use quorate_core::mvcc::ValueReader;
use quorate_core::mvcc::compact::SCHEDULED;
use quorate_core::mvcc::encoding::parse_revision_key;
use quorate_core::types::{ClusterId, LeaseId, MemberId};
use quorate_ctl::program::DigestVerifier;
use quorate_flags::number::size;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::{KeyValue, authpb, leasepb};
use quorate_storage::FileError;
use quorate_storage::offline::backend::NamedEngine;

use crate::context::{Context, check_signal};
use crate::expected::{Change, Expected};
use crate::live::Live;
use crate::report::{Stop, failed};
use crate::scratch::Scratch;

/// Where the snapshot comes from.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    File(&'a Path),
    Live(&'a Live<'a>),
}

impl Source<'_> {
    pub fn bytes(self) -> Result<u64, Stop> {
        Ok(match self {
            Source::File(path) => path.metadata().map_err(FileError::at("open", path))?.len(),
            Source::Live(live) => live.first_status.db_size.max(0) as u64,
        })
    }

    /// Writes the database to `to`, and checks the SHA-256 that follows it in a snapshot.
    pub fn copy(self, to: &Path, scratch: &mut Scratch<'_>, context: &Context) -> Result<(), Stop> {
        let mut file = private_file().write(true).create_new(true).open(to)?;
        let (mut verifier, mut copied, total) = (DigestVerifier::default(), 0, size(self.bytes()?));
        let mut write = |piece: &[u8]| {
            verifier.add(piece);
            file.write_all(piece).map_err(FileError::at("write", to))?;
            copied += piece.len() as u64;
            context.show(format!("copying the snapshot: {} of {total}", size(copied)));
            scratch.pace(piece.len(), || Ok(file.sync_data()?))
        };
        match self {
            Source::Live(live) => live.snapshot(write).map_err(|it| it.within("no snapshot"))?,
            Source::File(path) => {
                let mut from = File::open(path).map_err(FileError::at("open", path))?;
                let mut piece = vec![0; 1 << 20];
                while let read @ 1.. = from.read(&mut piece).map_err(FileError::at("read", path))? {
                    write(&piece[..read])?;
                }
            }
        }
        verifier.check().map_err(|why| {
            failed(format!("the snapshot is damaged, or not from `snapshot save`: {why}"))
        })?;
        Ok(file.set_len(copied - DIGEST_BYTES as u64)?)
    }
}

/// The content of a snapshot, decoded row by row.
pub struct Rows {
    pub expected: Expected,
    leases: Vec<leasepb::Lease>,
    users: Vec<authpb::User>,
    roles: Vec<authpb::Role>,
    auth_enabled: bool,
}

fn scan(
    view: &dyn View,
    table: Table,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Stop>,
) -> Result<(), Stop> {
    let mut visited = Ok(());
    view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
        visited = check_signal()
            .and_then(|()| visit(key, value))
            .map_err(|stop| stop.within(format!("bucket {table}, row {}", key.escape_ascii())));
        if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    visited
}

fn decode_all<M: Message + Default>(view: &dyn View, table: Table) -> Result<Vec<M>, Stop> {
    let mut all = Vec::new();
    scan(view, table, |_, value| {
        all.push(
            lenient::decode(&value.to_vec().into()).ok_or_else(|| failed("it does not decode"))?,
        );
        Ok(())
    })?;
    Ok(all)
}

impl Rows {
    pub fn read(view: &dyn View) -> Result<Self, Stop> {
        // Start from the compaction revision, because a compaction may have removed the row of the
        // newest revision.
        let compacted = view.get(Table::Meta, SCHEDULED)?.and_then(|row| parse_revision_key(&row));
        let revision = compacted.map_or(1, |(revision, _)| revision.main.max(1));
        let mut expected = Expected { revision, keys: BTreeMap::new() };
        scan(view, Table::Key, |key, value| {
            let (revision, is_delete) =
                parse_revision_key(key).ok_or_else(|| failed("no revision"))?;
            let change = Change::new(&KeyValue::decode(value)?, is_delete);
            expected.apply(Change { revision: revision.main, ..change });
            Ok(())
        })?;
        Ok(Rows {
            expected,
            leases: decode_all(view, Table::Lease)?,
            users: decode_all(view, Table::AuthUsers)?,
            roles: decode_all(view, Table::AuthRoles)?,
            auth_enabled: view.get(Table::Auth, auth::ENABLED)?.as_deref() == Some(&[1]),
        })
    }

    /// Compares these rows with the state that Quorate has loaded from them.
    pub fn compare(&self, Replayer { engine, machine, .. }: &Replayer) -> Result<String, Stop> {
        let (store, values) = (machine.store.now(), ValueReader::new(&*engine.engine));
        self.expected.compare(|key, end| {
            check_signal()?;
            let (key, range_end) = (key.to_vec().into(), end.to_vec().into());
            Ok(store.range(&values, &RangeRequest { key, range_end, ..Default::default() })?.kvs)
        })?;
        let Expected { revision, keys } = &self.expected;
        equal("the revision", *revision, store.revision())?;

        let leases = &machine.leases;
        equal("the number of leases", self.leases.len(), leases.len())?;
        for lease in &self.leases {
            let found = leases.get(LeaseId(lease.id)).map(|it| (it.ttl, it.remaining));
            equal(
                format_args!("lease {:x}", lease.id),
                Some((lease.ttl, lease.remaining_ttl)),
                found,
            )?;
        }
        for (key, state) in keys {
            let lease = Some(LeaseId(state.lease)).filter(|id| leases.contains(*id));
            equal(
                format_args!("the lease of key {}", key.escape_ascii()),
                lease,
                leases.lease_of(key),
            )?;
        }
        self.compare_auth(&machine.auth)?;
        Ok(format!(
            "equal to the snapshot at revision {revision} (keys: {}, leases: {}, users: {}, roles: {})",
            keys.len(),
            self.leases.len(),
            self.users.len(),
            self.roles.len()
        ))
    }

    fn compare_auth(&self, auth: &AuthStore) -> Result<(), Stop> {
        equal("the auth status", self.auth_enabled, auth.enabled())?;
        equal("the number of users", self.users.len(), auth.user_names().len())?;
        equal("the number of roles", self.roles.len(), auth.role_names().len())?;
        for user in &self.users {
            let name = lenient::escaped(&user.name);
            let can_log_in = self.auth_enabled && !user.options.is_some_and(|it| it.no_password);
            let stored = (Some(user.roles.clone()), can_log_in.then_some(&user.password));
            let found = (auth.user_roles(&name).ok(), auth.password_of(&name).ok());
            equal(format_args!("user {name:?}"), stored, found)?;
        }
        // The root role has all permissions, regardless of its stored row.
        for role in self.roles.iter().filter(|role| role.name != "root") {
            let name = lenient::escaped(&role.name);
            let found = auth.role_permissions(&name).ok();
            equal(format_args!("role {name:?}"), Some(&role.key_permission), found.as_ref())?;
        }
        Ok(())
    }
}

/// Fails if the two values differ. The message omits them, because some are secret.
fn equal<T: PartialEq>(what: impl std::fmt::Display, etcd: T, copy: T) -> Result<(), Stop> {
    if etcd == copy { Ok(()) } else { Err(failed(format!("{what} differs in the copy"))) }
}

/// Builds the state machine as a member does at startup.
pub fn open(engine: NamedEngine, pace: Pace<'_>) -> Result<Replayer, Stop> {
    let members = Membership::new(ClusterId(0), MemberId(0), usize::MAX);
    // The minimum TTL is 0, because a higher one would mask the stored TTLs, and leases do not
    // expire on their own in a replay.
    let restored = StateMachine::restore(&*engine.view()?, members, 0, server_version())?;
    Ok(Replayer::new(engine, restored.machine, restored.unfinished, pace)?)
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Options};
    use quorate_core::mvcc::encoding::revision_key;
    use quorate_core::types::Revision;

    use super::*;

    /// Returns one row for each table that is compared. The content of each row depends on `n`.
    fn rows(n: i64) -> Batch {
        let (mut batch, text) = (Batch::default(), n.to_string());
        let (key, value) = ("k".into(), text.clone().into());
        let pair =
            KeyValue { key, value, create_revision: 2, mod_revision: 2, version: 1, lease: 7 };
        batch.put(Table::Key, revision_key(Revision::main(2), false), pair.encode_to_vec());
        let lease = leasepb::Lease { id: 7, ttl: n, remaining_ttl: 0 };
        batch.put(Table::Lease, 7_i64.to_be_bytes().to_vec(), lease.encode_to_vec());
        let user =
            authpb::User { name: "u".into(), roles: vec![text.clone()], ..Default::default() };
        batch.put(Table::AuthUsers, "u", user.encode_to_vec());
        let key_permission = vec![authpb::Permission { key: text.into(), ..Default::default() }];
        let role = authpb::Role { name: "r".into(), key_permission };
        batch.put(Table::AuthRoles, "r", role.encode_to_vec());
        batch
    }

    #[test]
    fn a_changed_row_in_the_copy_is_named() {
        let compared = |ops| {
            let (dir, bbolt) = (tempfile::tempdir().unwrap(), engine_built_in::etcds().unwrap());
            let options = Options::defaults(bbolt.about);
            let engine = NamedEngine::open(bbolt, dir.path().into(), &options).unwrap();
            engine.engine.commit(&rows(10), Durability::Buffered).unwrap();
            let read = Rows::read(&*engine.view().unwrap()).unwrap();
            engine.engine.commit(&Batch { ops }, Durability::Buffered).unwrap();
            read.compare(&open(engine, &mut |_, _| Ok(())).unwrap())
        };
        compared(Vec::new()).unwrap();
        let names = ["key \"k\" at revision 2", "lease 7", "user \"u\"", "role \"r\""];
        for (changed, name) in rows(11).ops.into_iter().zip(names) {
            assert!(compared(vec![changed]).unwrap_err().reason.starts_with(name), "{name}");
        }
    }
}
