//! Tests that a member's responses about leases are never older than the keys that it serves.

use quorate_proto::etcdserverpb as pb;

use crate::kit::process::use_debug_build;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// The applier stalls right after it has published the revoke.
#[test]
fn a_lease_whose_keys_are_gone_is_not_listed() {
    needs::require!(Slow);
    use_debug_build();
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 1, Options::default()).await;
        let client = cluster.client(0);
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 5 }).await.unwrap();
        let put = pb::PutRequest { key: "k".into(), lease: 5, ..Default::default() };
        client.put_request(put).await.unwrap();
        let before = client.local_revision().await.unwrap();
        cluster.fail(0, "afterWritebackBuf", "sleep(500)").await;
        let mut leases = client.lease.clone();
        let revoked = leases.lease_revoke(pb::LeaseRevokeRequest { id: 5 });
        let listed = async {
            wait_for("the key to be gone", || async {
                let now = client.local_revision().await.map_err(|error| error.to_string())?;
                if now > before { Ok(()) } else { Err(format!("the revision is {now}")) }
            })
            .await;
            client.lease.clone().lease_leases(pb::LeaseLeasesRequest {}).await
        };
        let (revoked, listed) = tokio::join!(revoked, listed);
        revoked.unwrap();
        assert_eq!(listed.unwrap().into_inner().leases, []);
    });
}
