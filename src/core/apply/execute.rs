//! Executes the request of an entry, once `admission.rs` has let it through.
//!
//! The request changes the state in memory, adds the changed rows to the next engine batch, and
//! records its effects.

use engine_api::{Batch, Table};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::membershippb::{
    ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};

use super::etcd_members::AlarmSwitch;
use super::{ApplyError, Effects, Fatal, LeaseChange, Reply, StateMachine, TokenChange};
use crate::alarm::Alarms;
use crate::auth::password::Salt;
use crate::auth::{AuthError, AuthStore};
use crate::cluster::cluster_version::{self, CLUSTER_VERSION};
use crate::cluster::downgrade::{self, DOWNGRADE};
use crate::cluster::membership::Version;
use crate::cluster::storage_version;
use crate::command::{Command, V2Request};
use crate::header::header;
use crate::lease::LeaseTable;
use crate::mvcc::compact::SCHEDULED;
use crate::mvcc::encoding::revision_key;
use crate::mvcc::txn::{Txn, TxnError};
use crate::mvcc::{ReadError, ValueReader};
use crate::types::{Index, LeaseId, MemberId, Revision};

impl StateMachine {
    /// Executes a request. `salt` names its entry, and `has_waiter` says whether a caller on this
    /// member waits for the reply.
    pub(super) fn execute(
        &mut self,
        values: &ValueReader<'_>,
        salt: Salt,
        command: Command,
        has_waiter: bool,
        effects: &mut Effects,
    ) -> Result<Result<Reply, ApplyError>, Fatal> {
        let index = Index(salt.index);
        Ok(match command {
            Command::DeepTxn(_) => unreachable!("it is flattened before it is admitted"),
            Command::V2(request) => self.request_v2(&request, effects),
            Command::Put(put) => {
                split_fatal(self.begin_txn(values, has_waiter, effects).put(&put))?.map(Reply::Put)
            }
            Command::DeleteRange(delete) => {
                let deleted = self.begin_txn(values, has_waiter, effects).delete_range(&delete);
                split_fatal(deleted)?.map(Reply::DeleteRange)
            }
            Command::Txn(request) => {
                split_fatal(self.begin_txn(values, has_waiter, effects).txn(&request))?
                    .map(Reply::Txn)
            }
            Command::Range(_) if !has_waiter => Ok(Reply::Done),
            Command::Range(range) => self.range(values, &range)?,
            Command::Compaction(compaction) => self.compact(&compaction, effects)?,
            Command::LeaseGrant(grant) => self.lease_grant(&grant, effects),
            Command::LeaseRevoke(revoke) => {
                self.lease_revoke(LeaseId(revoke.id), values, has_waiter, effects)
            }
            Command::LeaseCheckpoint(request) => Ok(self.lease_checkpoint(&request, effects)),
            Command::Alarm(alarm) => self.alarm(&alarm, effects),
            Command::ClusterVersionSet(set) => {
                self.set_cluster_version(index, set, effects)?;
                Ok(Reply::Done)
            }
            Command::ClusterMemberAttrSet(set) => {
                self.set_member_attributes(set, effects);
                Ok(Reply::Done)
            }
            Command::DowngradeInfoSet(set) => {
                self.set_downgrade(index, set, effects)?;
                Ok(Reply::Done)
            }
            Command::DowngradeVersionTest(_) => Ok(Reply::Done),
            // Reading users and roles is cheap, so it runs even on members where no caller is
            // waiting.
            Command::AuthStatus(_) => Ok(self.auth_status()),
            Command::AuthUserGet(get) => self.user_get(&get.name),
            Command::AuthUserList(_) => Ok(self.user_list()),
            Command::AuthRoleGet(get) => self.role_get(&get.role),
            Command::AuthRoleList(_) => Ok(self.role_list()),
            Command::AuthEnable(_) => self.auth(effects, AuthStore::enable),
            Command::AuthDisable(_) => self.auth(effects, |auth, batch| {
                auth.disable(batch);
                Ok(())
            }),
            Command::Authenticate(login) => self.authenticate(index, login, effects),
            Command::AuthUserAdd(add) => {
                self.auth(effects, |auth, batch| auth.user_add(&add, &salt, batch))
            }
            Command::AuthUserDelete(delete) => self.user_delete(delete.name, effects),
            Command::AuthUserChangePassword(change) => {
                self.user_change_password(change, &salt, effects)
            }
            Command::AuthUserGrantRole(grant) => self
                .auth(effects, |auth, batch| auth.user_grant_role(&grant.user, &grant.role, batch)),
            Command::AuthUserRevokeRole(revoke) => self.auth(effects, |auth, batch| {
                auth.user_revoke_role(&revoke.name, &revoke.role, batch)
            }),
            Command::AuthRoleAdd(add) => {
                self.auth(effects, |auth, batch| auth.role_add(&add.name, batch))
            }
            Command::AuthRoleDelete(delete) => {
                self.auth(effects, |auth, batch| auth.role_delete(&delete.role, batch))
            }
            Command::AuthRoleGrantPermission(grant) => {
                self.auth(effects, |auth, batch| auth.role_grant_permission(&grant, batch))
            }
            Command::AuthRoleRevokePermission(revoke) => {
                self.auth(effects, |auth, batch| auth.role_revoke_permission(&revoke, batch))
            }
        })
    }

    /// Returns a response header with the current revision.
    fn header(&self) -> Option<pb::ResponseHeader> {
        header(self.store.now().revision())
    }

    fn request_v2(
        &mut self,
        request: &V2Request,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        effects.v2 = true;
        Ok(Reply::V2(self.v2.apply(request, self.now)?))
    }

    /// Begins a write transaction on the key-value store.
    fn begin_txn<'a, 'e>(
        &'a mut self,
        values: &'a ValueReader<'e>,
        has_waiter: bool,
        effects: &'a mut Effects,
    ) -> Txn<'a, 'e> {
        Txn::begin(&mut self.store, &mut self.leases, values, &mut effects.events, has_waiter)
    }

    fn range(
        &self,
        values: &ValueReader<'_>,
        request: &pb::RangeRequest,
    ) -> Result<Result<Reply, ApplyError>, Fatal> {
        Ok(match self.store.now().range_with(Some(&self.leases), values, request) {
            Ok(ranged) => Ok(Reply::Range(pb::RangeResponse {
                header: self.header(),
                kvs: ranged.kvs,
                more: ranged.more,
                count: ranged.count,
            })),
            Err(error) => Err(sort_read(error)?),
        })
    }

    fn compact(
        &mut self,
        request: &pb::CompactionRequest,
        effects: &mut Effects,
    ) -> Result<Result<Reply, ApplyError>, Fatal> {
        let scheduled = match self.store.compact(request.revision) {
            Ok(scheduled) => scheduled,
            Err(error) => return Ok(Err(sort_read(error)?)),
        };
        self.ops.put(Table::Meta, SCHEDULED, revision_key(Revision::main(request.revision), false));
        effects.compactions.push(scheduled);
        Ok(Ok(Reply::Compact(pb::CompactionResponse { header: self.header() })))
    }

    fn lease_grant(
        &mut self,
        request: &pb::LeaseGrantRequest,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        let id = LeaseId(request.id);
        let ttl = self.leases.grant(id, request.ttl)?;
        self.store_lease(id);
        effects.leases.push(LeaseChange::Granted { id, ttl, remaining: 0 });
        Ok(Reply::LeaseGrant(pb::LeaseGrantResponse {
            header: self.header(),
            id: request.id,
            ttl,
            error: String::new(),
        }))
    }

    fn lease_revoke(
        &mut self,
        id: LeaseId,
        values: &ValueReader<'_>,
        has_waiter: bool,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        let keys = self.leases.revoke(id)?;
        let mut txn = self.begin_txn(values, has_waiter, effects);
        for key in &keys {
            txn.delete(key);
        }
        self.ops.delete(Table::Lease, LeaseTable::record_key(id));
        effects.leases.push(LeaseChange::Revoked(id));
        Ok(Reply::LeaseRevoke(pb::LeaseRevokeResponse { header: self.header() }, keys))
    }

    fn store_lease(&mut self, id: LeaseId) {
        let record = self.leases.record(id).expect("the lease was just changed");
        self.ops.put(Table::Lease, LeaseTable::record_key(id), record);
    }

    fn lease_checkpoint(
        &mut self,
        request: &pb::LeaseCheckpointRequest,
        effects: &mut Effects,
    ) -> Reply {
        for checkpoint in &request.checkpoints {
            let (id, remaining) = (LeaseId(checkpoint.id), checkpoint.remaining_ttl);
            if self.leases.checkpoint(id, remaining) {
                effects.leases.push(LeaseChange::Checkpointed { id, remaining });
                // The engine may hold an older checkpoint, from before a downgrade or from etcd 3.5
                // with the feature gate `LeaseCheckpointPersist`. Unless it is cleared, a renewed
                // lease would expire early after a restart.
                let ends = remaining <= 0;
                if ends || self.members.cluster_version >= Some(storage_version::FIRST_NAMED) {
                    self.store_lease(id);
                }
            }
        }
        Reply::LeaseCheckpoint(pb::LeaseCheckpointResponse { header: self.header() })
    }

    fn alarm(
        &mut self,
        request: &pb::AlarmRequest,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        let member = MemberId(request.member_id);
        let this = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let kinds =
            |alarms: &Alarms| [AlarmType::Nospace, AlarmType::Corrupt].map(|it| alarms.any(it));
        let before = kinds(&self.alarms);
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                let all = request.alarm == AlarmType::None as i32;
                self.alarms.list((!all).then_some(request.alarm))
            }
            Ok(_) if request.alarm == AlarmType::None as i32 => Vec::new(),
            Ok(AlarmAction::Activate) => {
                if self.alarms.activate(member, request.alarm) {
                    self.ops.put(Table::Alarm, Alarms::record(member, request.alarm), "");
                    effects.alarms = true;
                }
                vec![this]
            }
            Ok(AlarmAction::Deactivate) => {
                if self.alarms.deactivate(member, request.alarm) {
                    self.ops.delete(Table::Alarm, Alarms::record(member, request.alarm));
                    effects.alarms = true;
                    vec![this]
                } else {
                    Vec::new()
                }
            }
            Err(_) => return Err(ApplyError::UnknownAlarmAction(request.action)),
        };
        let switch = match (before, kinds(&self.alarms)) {
            (before, after) if before == after => None,
            ([false, _], [true, _]) => Some(AlarmSwitch::Nospace),
            ([_, false], [_, true]) => Some(AlarmSwitch::Corrupt),
            _ => Some(AlarmSwitch::Disarmed),
        };
        if let Some(switch) = switch {
            self.change_etcds(effects, |etcds, this| etcds.switch_alarms(switch, &this.alarms));
        }
        Ok(Reply::Alarm(pb::AlarmResponse { header: self.header(), alarms }))
    }

    fn set_cluster_version(
        &mut self,
        index: Index,
        set: ClusterVersionSetRequest,
        effects: &mut Effects,
    ) -> Result<(), Fatal> {
        let version = Version::parse(&set.ver)
            .filter(|v| (v.major, v.minor) <= (self.server.major, self.server.minor));
        let Some(version) = version else {
            return Err(Fatal::TooOld { index, version: set.ver });
        };
        self.v2.set_cluster_version(&set.ver);
        effects.v2 = true;
        let before = self.members.cluster_version.replace(version);
        effects.cluster_version = true;
        effects.cluster_version_lowered |= before > Some(version);
        self.ops.put(Table::Cluster, CLUSTER_VERSION, version.to_string());
        if before.max(Some(version)) >= Some(storage_version::FIRST_NAMED) {
            storage_version::store(version, &mut self.ops);
        }
        Ok(())
    }

    fn set_member_attributes(&mut self, set: ClusterMemberAttrSetRequest, effects: &mut Effects) {
        let id = MemberId(set.member_id);
        let attributes = set.member_attributes.unwrap_or_default();
        self.v2.publish_member(id, &attributes.name, &attributes.client_urls);
        effects.v2 = true;
        let known = self.members.set_attributes(id, &attributes.name, &attributes.client_urls);
        if known.is_some() {
            self.store_member(id);
            effects.members = true;
        }
        // A member publishes its attributes at each start.
        let etcds = Vec::from_iter(self.etcds.releases(&self.members).map(|(etcd, _)| etcd));
        if !etcds.is_empty() && etcds.iter().all(|etcd| *etcd == id) {
            let switch = AlarmSwitch::Restarted;
            self.change_etcds(effects, |etcds, this| etcds.switch_alarms(switch, &this.alarms));
        }
    }

    fn set_downgrade(
        &mut self,
        index: Index,
        set: DowngradeInfoSetRequest,
        effects: &mut Effects,
    ) -> Result<(), Fatal> {
        let target = set.enabled.then(|| Version::parse(&set.ver));
        if target == Some(None) {
            return Err(Fatal::BadDowngrade { index, version: set.ver });
        }
        self.members.downgrade = target.flatten();
        effects.downgrade = true;
        let row = downgrade::to_record(self.members.downgrade);
        self.ops.put(Table::Cluster, DOWNGRADE, row);
        Ok(())
    }

    fn auth_status(&self) -> Reply {
        Reply::AuthStatus(pb::AuthStatusResponse {
            header: self.header(),
            enabled: self.auth.enabled(),
            auth_revision: self.auth.revision(),
        })
    }

    fn user_get(&self, name: &str) -> Result<Reply, ApplyError> {
        let roles = self.auth.user_roles(name)?;
        Ok(Reply::UserGet(pb::AuthUserGetResponse { header: self.header(), roles }))
    }

    fn user_list(&self) -> Reply {
        let users = self.auth.user_names();
        Reply::UserList(pb::AuthUserListResponse { header: self.header(), users })
    }

    fn role_get(&self, name: &str) -> Result<Reply, ApplyError> {
        let perm = self.auth.role_permissions(name)?;
        Ok(Reply::RoleGet(pb::AuthRoleGetResponse { header: self.header(), perm }))
    }

    fn role_list(&self) -> Reply {
        let roles = self.auth.role_names();
        Reply::RoleList(pb::AuthRoleListResponse { header: self.header(), roles })
    }

    fn authenticate(
        &self,
        index: Index,
        login: pb::InternalAuthenticateRequest,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        self.auth.check_login(&login.name)?;
        // The token is empty if the proposer issues signed tokens.
        let mut token = login.simple_token;
        if !token.is_empty() {
            // All members must derive the same token. From 3.5 on, etcd appends the index of the
            // previous entry.
            let before = u64::from(cluster_version::settled(self.members.cluster_version));
            token = format!("{token}.{}", index.0 - before);
            let (username, token) = (login.name, token.clone());
            effects.tokens.push(TokenChange::Assigned { username, token });
        }
        Ok(Reply::Authenticate { token, auth_revision: self.auth.revision() })
    }

    fn user_delete(
        &mut self,
        username: String,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        let reply = self.auth(effects, |auth, batch| auth.user_delete(&username, batch))?;
        effects.tokens.push(TokenChange::Ended { username });
        Ok(reply)
    }

    fn user_change_password(
        &mut self,
        change: pb::AuthUserChangePasswordRequest,
        salt: &Salt,
        effects: &mut Effects,
    ) -> Result<Reply, ApplyError> {
        let reply =
            self.auth(effects, |auth, batch| auth.user_change_password(&change, salt, batch))?;
        effects.tokens.push(TokenChange::Ended { username: change.name });
        Ok(reply)
    }

    /// Changes users or roles, or switches authentication on or off.
    fn auth(
        &mut self,
        effects: &mut Effects,
        change: impl FnOnce(&mut AuthStore, &mut Batch) -> Result<(), AuthError>,
    ) -> Result<Reply, ApplyError> {
        let state = |auth: &AuthStore| (auth.enabled(), auth.revision());
        let before = state(&self.auth);
        change(&mut self.auth, &mut self.ops)?;
        let after = state(&self.auth);
        effects.auth |= after != before;
        if before.0 && !after.0 {
            effects.tokens.push(TokenChange::AllEnded);
        }
        Ok(Reply::Done)
    }
}

/// Separates refusals, which are deterministic across members, from fatal errors local to this
/// member.
fn split_fatal<T>(result: Result<T, TxnError>) -> Result<Result<T, ApplyError>, Fatal> {
    Ok(match result {
        Ok(value) => Ok(value),
        Err(TxnError::LeaseNotFound(id)) => Err(ApplyError::LeaseNotFound(id)),
        Err(TxnError::KeyNotFound) => Err(ApplyError::KeyNotFound),
        Err(TxnError::Read(error)) => Err(sort_read(error)?),
    })
}

fn sort_read(error: ReadError) -> Result<ApplyError, Fatal> {
    match error {
        ReadError::Compacted { asked, compacted } => Ok(ApplyError::Compacted { asked, compacted }),
        ReadError::Future { asked, current } => Ok(ApplyError::FutureRevision { asked, current }),
        ReadError::Storage(error) => Err(Fatal::Storage(error)),
        // The applier reads its own latest state, which compaction never touches, so these errors
        // are fatal.
        ReadError::Superseded(_) | ReadError::Damaged(_) | ReadError::NotInMemory => {
            Err(Fatal::Read(error))
        }
    }
}
