//! Gives the plain HTTP pages access to the running member.

use std::sync::Arc;

use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb::{AlarmType, RangeRequest};

use super::pages::{PageSource, ReadFuture};
use crate::member::Member;
use crate::status;

/// Implements [`PageSource`] for a running member.
pub struct HttpMember(pub Arc<Member>);

impl PageSource for HttpMember {
    fn server_version(&self) -> String {
        quorate_core::cluster::membership::ETCD_VERSION.to_string()
    }

    fn cluster_version(&self) -> Option<String> {
        self.0.now().members.cluster_version.map(|version| version.to_string())
    }

    fn storage_version(&self) -> Option<String> {
        self.0.storage_version().map(|version| version.to_string())
    }

    fn alarms(&self) -> Vec<AlarmType> {
        let now = self.0.now();
        now.alarms.list(None).into_iter().map(|alarm| alarm.alarm()).collect()
    }

    fn leader(&self) -> Option<MemberId> {
        self.0.leader()
    }

    fn is_learner(&self) -> bool {
        self.0.now().members.is_learner()
    }

    fn is_damaged(&self) -> bool {
        self.0.is_damaged()
    }

    fn auth_enabled(&self) -> bool {
        self.0.now().auth.enabled()
    }

    fn read(&self, serializable: bool) -> ReadFuture {
        let member = self.0.clone();
        Box::pin(async move {
            if !serializable {
                let refused = tokio::select! {
                    biased;
                    round = member.read_index() => round.err().map(tonic::Status::from),
                    () = member.stays_without_leader() => Some(status::no_leader()),
                };
                if let Some(status) = refused {
                    return Err(status.message().to_string());
                }
                if member.published().is_in_doubt() {
                    return Err(status::may_differ().message().to_string());
                }
            }
            let request = RangeRequest {
                key: "health".into(),
                limit: 1,
                keys_only: true,
                ..Default::default()
            };
            // A probe has no user, so the read bypasses authorisation.
            let read = member
                .read(|now, values| now.store.range_with(Some(&now.leases), values, &request));
            read.map(|_| ()).map_err(|error| status::of(error).message().to_string())
        })
    }

    fn log_disk(&self) -> ReadFuture {
        let member = self.0.clone();
        Box::pin(async move {
            match member.log_is_on_disk().await {
                true => Ok(()),
                false => Err("the disk under the WAL does not answer".into()),
            }
        })
    }

    fn raft_status(&self) -> serde_json::Value {
        let member = &self.0;
        let leading = member.is_leading();
        serde_json::json!({
            "id": member.id().to_string(),
            "term": member.raft_term().0,
            "commit": member.committed().0,
            "lead": member.leader().unwrap_or_default().to_string(),
            "raftState": if leading { "StateLeader" } else { "StateFollower" },
            "applied": member.published().applied.0,
            "progress": {},
            "leadtransferee": "0",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use super::*;
    use crate::member::tests::silent;

    /// Polls `answer` once, without waiting.
    fn now(answer: &mut ReadFuture) -> Poll<Result<(), String>> {
        answer.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    /// This is far more than a probe waits.
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

    #[test]
    fn a_disk_is_well_when_it_takes_what_waited_for_it() {
        actix::System::new().block_on(async {
            let silent = silent(REQUEST_TIMEOUT);
            let page = HttpMember(silent.member.clone());
            let raft = &silent.member.shared().raft;
            page.log_disk().await.expect("nothing waits");
            raft.appended.store(1, Ordering::Release);
            let mut asked = page.log_disk();
            assert!(now(&mut asked).is_pending());
            // New entries keep arriving. The check waits only for those appended before it started.
            raft.appended.store(2, Ordering::Release);
            raft.persisted.store(1, Ordering::Release);
            asked.await.expect("it is on disk");

            page.log_disk().await.expect_err("it never comes to be on disk");
            raft.disk_stalled.store(true, Ordering::Release);
            let mut asked = page.log_disk();
            assert!(matches!(now(&mut asked), Poll::Ready(Err(_))), "it is known already");
        });
    }

    #[test]
    fn without_a_leader_a_probe_does_not_wait_for_the_request_to_time_out() {
        actix::System::new().block_on(async {
            let silent = silent(REQUEST_TIMEOUT);
            let page = HttpMember(silent.member.clone());
            let error = page.read(false).await.expect_err("nobody leads");
            assert_eq!(error, "etcdserver: no leader");
            page.read(true).await.expect("nobody is asked");
            // If the leader was only just lost, a new one may be elected soon, so the read waits.
            silent.member.shared().set_leader(MemberId(2));
            silent.member.shared().set_leader(MemberId(0));
            assert!(now(&mut page.read(false)).is_pending());
        });
    }
}
