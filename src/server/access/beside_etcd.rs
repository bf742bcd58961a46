//! Keeps a request out of the raft log if an etcd would apply it otherwise than its caller is told.
//!
//! Without an etcd, the state machine refuses such a request. An older etcd has laxer checks, and
//! the members follow it (core/apply/admission.rs). So there the strict checks come first.

use quorate_core::auth::access::{RequiredPermission, need_of_entry};
use quorate_core::cluster::cluster_version::is_older;
use quorate_core::command::Command;
use quorate_core::etcd_changes::{FIRST_WITH_ALL, Harm};
use quorate_core::mvcc::txn;
use tonic::Status;

use super::{Access, check};
use crate::auth::identity::Principal;
use crate::runtime::spawn::blocking;
use crate::state::shared::PublishedState;
use crate::status;

/// Whether a transaction reads a revision that `now` lacks. etcd before 3.7 refuses it only on the
/// member that has proposed it, and applies its writes on the others.
fn reads_missing_revision(command: &Command, now: &PublishedState) -> bool {
    let Command::Txn(request) = command else { return false };
    txn::outer_ranges(request)
        .any(|it| it.revision != 0 && now.store.check_readable(it.revision).is_err())
}

impl Access {
    /// Whether a command has to pass [`Access::check_beside_etcd`] before it is proposed.
    pub fn is_suspect_beside_etcd(&self, principal: &Principal, command: &Command) -> bool {
        let now = self.member.published();
        let is_denied =
            || now.auth.enabled() && check(&now, principal, &need_of_entry(command)).is_err();
        let version = now.members.cluster_version;
        // The first test takes no lock, because each write passes here.
        let may_be_lax = !now.etcds.is_empty() || is_older(version, FIRST_WITH_ALL);
        may_be_lax
            && (command.changes_keys_or_users() && is_denied()
                || reads_missing_revision(command, &now))
            || Harm::of(command, version).is_some() && self.member.needs_etcd_compat()
    }

    /// Refuses a command that would fail in the newest state of the cluster, or harm an etcd.
    pub async fn check_beside_etcd(
        &self,
        principal: &Principal,
        command: &Command,
    ) -> Result<(), Status> {
        self.member.read_index().await?;
        let now = self.member.now();
        let need = match command {
            // Its caller was checked when it came in.
            Command::Alarm(_) => RequiredPermission::Nothing,
            _ => need_of_entry(command),
        };
        check(&now, principal, &need).map_err(status::of)?;
        if let Some(harm) = Harm::of(command, now.members.cluster_version) {
            return Err(Status::invalid_argument(harm.to_string()));
        }
        if let (true, Command::Txn(request)) = (reads_missing_revision(command, &now), command) {
            let (member, request) = (self.member.clone(), request.clone());
            let checked = blocking(move || {
                member
                    .read(|now, values| txn::check_reads(&now.store, &now.leases, values, &request))
            });
            checked.await.map_err(|_| status::stopped())?.map_err(status::of)?;
        }
        Ok(())
    }
}
