//! Tests that `grpc-proxy --namespace` confines the services beside KV and Watch.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::methods::Method;
use quorate_proto::v3electionpb::{self as election, election_client::ElectionClient};
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use tonic::Code;

use super::behind;
use super::grpc::front;
use crate::kit::process::runtime;
use crate::kit::raw::call;
use crate::kit::server::{Kind, Member, keys, kv, span};

const FOREIGN: &str = "t2/secret/x";

async fn all_keys(member: &Member) -> Vec<String> {
    keys(&member.api().range(span("\0", "\0")).await.unwrap().kvs)
}

#[tokio::test]
async fn locks_and_elections_stay_inside() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let rev = member.api().put(FOREIGN, "theirs").await;
        let front = front(&member, &["--namespace=t1/"]).await;
        let mut api = front.api();
        let mut locks = LockClient::new(api.channel.clone());
        let mut elections = ElectionClient::new(api.channel.clone());
        let lease = api.grant(600, 0xab).await.unwrap().id;
        let name = || election::LeaderRequest { name: "t2/secret".into() };

        let refused = elections.leader(name()).await.unwrap_err();
        assert_eq!(refused.message(), "election: no leader", "{kind:?}");
        locks.unlock(UnlockRequest { key: FOREIGN.into() }).await.unwrap();
        let leader =
            Some(election::LeaderKey { name: name().name, key: FOREIGN.into(), rev, lease });
        let forged = election::ProclaimRequest { leader: leader.clone(), value: "ours".into() };
        assert_eq!(elections.proclaim(forged).await.unwrap_err().message(), "election: not leader");
        elections.resign(election::ResignRequest { leader }).await.unwrap();
        assert_eq!(all_keys(&member).await, [FOREIGN]);

        let held = locks.lock(LockRequest { name: "l".into(), lease }).await.unwrap().into_inner();
        let campaign = election::CampaignRequest { name: name().name, lease, value: "1".into() };
        let leader = elections.campaign(campaign).await.unwrap().into_inner().leader;
        let won = leader.clone().unwrap();
        assert_eq!([&held.key, &won.name, &won.key], ["l/ab", "t2/secret", "t2/secret/ab"]);
        assert_eq!(all_keys(&member).await, ["t1/l/ab", "t1/t2/secret/ab", FOREIGN]);

        let pair = |reply: election::LeaderResponse| {
            let found = kv(&reply.kv.unwrap());
            [found.key, found.value]
        };
        let mut observed = elections.observe(name()).await.unwrap().into_inner();
        assert_eq!(pair(observed.message().await.unwrap().unwrap()), ["t2/secret/ab", "1"]);
        let proclaim = election::ProclaimRequest { leader: leader.clone(), value: "2".into() };
        elections.proclaim(proclaim).await.unwrap();
        assert_eq!(pair(observed.message().await.unwrap().unwrap()), ["t2/secret/ab", "2"]);
        let current = elections.leader(name()).await.unwrap().into_inner();
        assert_eq!(pair(current), ["t2/secret/ab", "2"]);

        elections.resign(election::ResignRequest { leader }).await.unwrap();
        locks.unlock(UnlockRequest { key: held.key }).await.unwrap();
        assert_eq!(all_keys(&member).await, [FOREIGN]);
    }
}

#[tokio::test]
async fn a_lease_takes_no_foreign_key_along_and_alarms_are_only_listed() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &["--namespace=t1/"]).await;
        let (mut api, mut outside) = (front.api(), member.api());
        for id in [1, 2] {
            api.grant(600, id).await.unwrap();
            api.put_leased(&id.to_string(), "", id).await;
        }
        outside.put_leased(FOREIGN, "", 2).await;
        for (id, code) in [(1, Code::Ok), (2, Code::PermissionDenied), (3, Code::NotFound)] {
            let revoked = api.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await;
            assert_eq!(revoked.map_or_else(|it| it.code(), |_| Code::Ok), code, "{kind:?} {id}");
        }
        assert_eq!(all_keys(&member).await, ["t1/2", FOREIGN]);

        let raise = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
        assert_eq!(api.maintenance.alarm(raise).await.unwrap_err().code(), Code::Unimplemented);
        let listed = api.maintenance.alarm(pb::AlarmRequest::default()).await.unwrap();
        assert_eq!(listed.into_inner().alarms, []);
    }
}

/// A new method has to be refused too, until it is listed here and has a test of its rule.
#[test]
fn all_other_methods_are_refused() {
    let served = "KV/Range KV/RangeStream KV/Put KV/DeleteRange KV/Txn KV/Compact Watch/Watch \
        Lease/LeaseGrant Lease/LeaseRevoke Lease/LeaseKeepAlive Lease/LeaseTimeToLive Lock/Lock \
        Lock/Unlock Election/Campaign Election/Proclaim Election/Leader Election/Observe \
        Election/Resign Cluster/MemberList Maintenance/Status Maintenance/Alarm Auth/Authenticate \
        Auth/AuthStatus Health/Check Health/List Health/Watch Times/RevisionTimes Monitor/Metrics";
    let runtime = runtime();
    let member = runtime.block_on(Member::start(Kind::Memory));
    let front = runtime.block_on(front(&member, &["--namespace=t1/"]));
    for path in Method::ALL.iter().map(|method| method.path()) {
        if !served.split(' ').any(|name| path.ends_with(&format!(".{name}"))) {
            let reply = call(front.address, path, None, &[]);
            assert_eq!(reply.code, 12, "{path}: {}", reply.message);
            assert!(reply.message.contains("beyond the namespace"), "{path}: {}", reply.message);
        }
    }
}
