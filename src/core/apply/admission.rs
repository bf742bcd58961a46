//! Decides whether the request of an entry runs, as the etcds in the cluster decide it.
//!
//! The checks run in etcd's order: the CORRUPT alarm, the NOSPACE alarm, the user's permission.
//! Older releases lack some of them (`etcd_changes/rules.rs`). A member proposes only what passes
//! all checks, but has to apply what such an etcd applies. Where that is not certain, it takes the
//! likeliest answer and raises a [`Doubt`](super::Doubt).

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use super::etcd_members::AlarmSwitch;
use super::{ApplyError, Effects, Fatal, Reply, StateMachine};
use crate::auth::access::{self, Caller, TxnChecks};
use crate::auth::password::{self, Salt};
use crate::auth::{AuthError, is_empty_grant};
use crate::cluster::cluster_version::is_older;
use crate::cluster::membership::Version;
use crate::command::{Command, LoggedCommand};
use crate::etcd_changes::{FIRST_WITH_ALL, Rule};
use crate::lenient::{escaped, unescaped};
use crate::mvcc::{ReadError, ValueReader, txn};
use crate::space::quota;
use crate::types::{Index, LeaseId, MemberId};

/// How one server checks an entry.
#[derive(Clone, Copy)]
struct Checks {
    release: Version,
    alarms: AlarmSwitch,
}

const OWN: Checks = Checks { release: FIRST_WITH_ALL, alarms: AlarmSwitch::Restarted };

/// The servers that may have applied an entry.
struct Candidates {
    /// The likeliest one first.
    checks: Vec<Checks>,
    /// Whether the entry is from an etcd, as far as it is known.
    is_from_etcd: bool,
    is_known: bool,
}

/// Whether `member` has proposed the request `id`, which begins with the end of its proposer's ID.
fn has_proposed(member: MemberId, id: u64) -> bool {
    id >> 48 == member.0 & 0xffff
}

impl StateMachine {
    /// Runs the request of the entry at `index`, unless it is refused. `has_waiter` says whether a
    /// caller on this member waits for the reply.
    pub(super) fn admit(
        &mut self,
        values: &ValueReader<'_>,
        index: Index,
        LoggedCommand { id, username, auth_revision, mut command }: LoggedCommand,
        has_waiter: bool,
        effects: &mut Effects,
    ) -> Result<Result<Reply, ApplyError>, Fatal> {
        let (caller, salt) =
            (Caller { username, revision: auth_revision }, Salt { id, index: index.0 });
        if let Command::DeepTxn(deep) = &command {
            let holds = |compare: &_| txn::holds(self.store.now(), values, compare);
            command = Command::Txn(deep.flattened(holds).map_err(unreadable)?);
        }
        let own = self.check(&command, &caller, OWN);
        let Some(candidates) = self.candidates(id).filter(|_| command.changes_keys_or_users())
        else {
            return match own {
                Ok(()) => self.execute(values, salt, command, has_waiter, effects),
                Err(refusal) => Ok(Err(refusal)),
            };
        };

        let mut verdicts = candidates.checks.iter().map(|it| self.check(&command, &caller, *it));
        let verdict = verdicts.next().expect("there is a candidate");
        let is_disputed = verdicts.any(|other| other.is_ok() != verdict.is_ok());
        let (mut is_foreign, was_refused) = (verdict.is_ok() != own.is_ok(), verdict.is_err());
        let of_users = command.changes_users();
        let without_reads = self.without_failing_reads(values, &command, &caller, &candidates)?;
        let state =
            |this: &Self| (this.store.now().revision(), this.auth.revision(), this.auth.enabled());
        let (before, is_in_doubt) = (state(self), without_reads.is_some());
        let result = match (without_reads, verdict) {
            // Each etcd drops the reads, because none has a caller to answer.
            (Some(writes), _) if candidates.is_known && !candidates.is_from_etcd => {
                is_foreign = true;
                self.execute(values, salt, writes, false, effects)?.and(Err(ApplyError::Unknown))
            }
            (_, Ok(())) => {
                self.execute(values, salt, cut_password(command), has_waiter, effects)?
            }
            (_, Err(refusal)) => Err(refusal),
        };
        let has_changed = state(self) != before;
        // A request that runs and changes nothing is as good as refused.
        effects.followed_etcd |= is_foreign && (has_changed || was_refused);

        if is_in_doubt || is_disputed && (has_changed || was_refused) {
            self.change_etcds(effects, |etcds, _| etcds.raise_doubt(index, of_users));
        } else if self.etcds.doubt().is_some_and(|doubt| doubt.of_users)
            && candidates.is_from_etcd
            && has_changed
            && !of_users
            && caller.revision == if self.auth.enabled() { self.auth.revision() } else { 0 }
        {
            self.change_etcds(effects, |etcds, _| etcds.users_agree_at(index));
        }
        Ok(if self.etcds.doubt().is_some() { Err(ApplyError::Unknown) } else { result })
    }

    /// Returns the servers whose checks count for the request `id`. `None` without older etcds.
    fn candidates(&self, id: u64) -> Option<Candidates> {
        let version = self.members.cluster_version;
        let may_hide_etcd = || !self.etcds.is_settled() && is_older(version, self.server);
        if self.etcds.is_empty() && !may_hide_etcd() {
            return None;
        }
        let mut etcds = Vec::from_iter(self.etcds.releases(&self.members));
        etcds.sort_by_key(|(member, _)| !has_proposed(*member, id));
        let is_from_etcd = etcds.first().is_some_and(|(member, _)| has_proposed(*member, id));
        let (mut releases, is_known) =
            (Vec::from_iter(etcds.iter().map(|it| it.1)), !etcds.is_empty());
        if !is_known {
            releases.push(OWN.release);
            // The cluster version has the patch 0, and so stands for the laxest release.
            releases.extend(version.filter(|_| may_hide_etcd()));
        }
        let switch = self.etcds.alarm_switch(&self.alarms);
        let checks = releases.into_iter().flat_map(|release| {
            // Whether this etcd has restarted since the last switch is not known.
            let is_switched = !Rule::AllAlarms.is_in(release);
            let switches =
                is_switched.then_some(switch).into_iter().chain([AlarmSwitch::Restarted]);
            switches.map(move |alarms| Checks { release, alarms })
        });
        Some(Candidates { checks: checks.collect(), is_from_etcd, is_known })
    }

    /// Refuses a request while an alarm forbids it, if its caller lacks the permission, or if it is
    /// invalid.
    fn check(&self, command: &Command, caller: &Caller, checks: Checks) -> Result<(), ApplyError> {
        let has = |rule: Rule| rule.is_in(checks.release);
        let is_active = |kind, switch| match checks.alarms {
            AlarmSwitch::Restarted => self.alarms.any(kind),
            last => last == switch,
        };
        if is_active(AlarmType::Corrupt, AlarmSwitch::Corrupt)
            && (command.changes_keys()
                || matches!(command, Command::Range(_) | Command::LeaseGrant(_)))
        {
            return Err(ApplyError::Corrupt);
        }
        if is_active(AlarmType::Nospace, AlarmSwitch::Nospace) {
            let takes_space = match command {
                Command::Txn(txn) if !has(Rule::NestedCost) => txn
                    .success
                    .iter()
                    .chain(&txn.failure)
                    .any(|op| matches!(op.request, Some(Op::RequestPut(_)))),
                _ => quota::cost(command) > 0,
            };
            if takes_space {
                return Err(ApplyError::NoSpace);
            }
        }
        let was_raised = matches!(checks.alarms, AlarmSwitch::Nospace | AlarmSwitch::Corrupt);
        if self.auth.enabled() && (!was_raised || has(Rule::RightsUnderAlarms)) {
            let need = match command {
                Command::Txn(txn) => {
                    let (nested, whole_puts) = (has(Rule::NestedRights), has(Rule::PutRights));
                    access::txn_need(txn, TxnChecks { nested, whole_puts })
                }
                _ => access::need_of_entry(command),
            };
            self.auth.check(caller, &need, &self.leases)?;
            if let Command::LeaseRevoke(revoke) = command
                && !has(Rule::RootRevokes)
                && caller.revision < self.auth.revision()
                && self.leases.get(LeaseId(revoke.id)).is_some_and(|lease| lease.key_count() > 0)
            {
                return Err(AuthError::OldRevision.into());
            }
        }
        let is_long = |clear: &str| {
            unescaped(clear).len() > password::BYTES_MAX && has(Rule::NoLongPasswords)
        };
        match command {
            Command::AuthRoleGrantPermission(grant)
                if is_empty_grant(grant) && has(Rule::NoEmptyGrants) =>
            {
                Err(AuthError::InvalidManagement.into())
            }
            Command::AuthUserAdd(add)
                if is_long(&add.password) && !add.options.is_some_and(|it| it.no_password) =>
            {
                Err(AuthError::NoPasswordUser.into())
            }
            Command::AuthUserChangePassword(change) if is_long(&change.password) => {
                Err(AuthError::NoPasswordUser.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns a transaction without its outermost reads, if these make it fail, and an etcd that
    /// drops them writes. That etcd then differs from the proposer.
    fn without_failing_reads(
        &self,
        values: &ValueReader<'_>,
        command: &Command,
        caller: &Caller,
        candidates: &Candidates,
    ) -> Result<Option<Command>, Fatal> {
        let is_range = |op: &Op| matches!(op, Op::RequestRange(_));
        let drops_reads = |checks: &&Checks| !Rule::ReadsCountEverywhere.is_in(checks.release);
        let (Command::Txn(whole), Some(checks)) =
            (command, candidates.checks.iter().find(drops_reads))
        else {
            return Ok(None);
        };
        let writes = |command: &Command| match command {
            Command::Txn(request) if self.check(command, caller, *checks).is_ok() => {
                txn::would_write(self.store.now(), &self.leases, values, request)
                    .map_err(unreadable)
            }
            _ => Ok(false),
        };
        let may_fail = txn::outer_ranges(whole).any(|range| range.revision != 0)
            || txn::outer_ranges(whole).next().is_some()
                && self.check(command, caller, *checks).is_err();
        if !may_fail || writes(command)? {
            return Ok(None);
        }
        let mut rest = whole.clone();
        for branch in [&mut rest.success, &mut rest.failure] {
            branch.retain(|op| !op.request.as_ref().is_some_and(is_range));
        }
        let rest = Command::Txn(rest);
        Ok(writes(&rest)?.then_some(rest))
    }
}

/// Cuts a password in the log to the bytes that bcrypt reads.
fn cut_password(mut command: Command) -> Command {
    if let Command::AuthUserAdd(pb::AuthUserAddRequest { password: clear, .. })
    | Command::AuthUserChangePassword(pb::AuthUserChangePasswordRequest {
        password: clear,
        ..
    }) = &mut command
        && let Some(cut) = unescaped(clear).get(..password::BYTES_MAX).map(escaped)
    {
        *clear = cut;
    }
    command
}

fn unreadable(error: ReadError) -> Fatal {
    match error {
        ReadError::Storage(error) => Fatal::Storage(error),
        error => Fatal::Read(error),
    }
}
