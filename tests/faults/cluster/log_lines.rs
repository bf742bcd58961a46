//! Tests the five log messages from which Bitnami's start script decides whether a data directory
//! still belongs to its cluster. The script waits for one of them without a timeout, and deletes
//! the directory after any but the first.

use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const CONNECTED: &str = "established TCP streaming connection with remote peer";
const REMOVED: &str = "the member has been permanently removed from the cluster";
const OTHER_MEMBER: &str = "ignored streaming request; ID mismatch";
const OTHER_CLUSTER: &str = r#""error":"cluster ID mismatch""#;
const FATAL: &str = r#""level":"fatal""#;

/// Starts member 2, and ends it when it has logged `text`. Returns the log of this run.
async fn run_until(cluster: &mut Cluster, text: &str) -> String {
    let before = cluster.members[2].log_text().len();
    cluster.run(2);
    let log = wait_for(text, async || {
        let log = cluster.members[2].log_text().split_off(before);
        if log.contains(text) { Ok(log) } else { Err(log) }
    })
    .await;
    cluster.kill(2);
    log
}

#[test]
fn a_start_tells_whether_the_directory_belongs_to_the_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = Cluster::start(Program::from_env(), 3, Options::brisk()).await;
        let id = cluster.id(2).await;
        cluster.terminate(2).await;
        let log = run_until(&mut cluster, CONNECTED).await;
        for text in [REMOVED, OTHER_MEMBER, OTHER_CLUSTER, FATAL] {
            assert!(!log.contains(text), "{log}");
        }

        // The directory of another member.
        cluster.terminate(1).await;
        let own = cluster.members[2].data.clone();
        cluster.members[2].data = cluster.members[1].data.clone();
        if cluster.program == Program::Quorate {
            let (_, log) = cluster.refused(2).await;
            assert!(log.contains(FATAL) && log.contains("belongs to member"), "{log}");
        }
        // Under that member's name, only its peers can tell.
        let other = cluster.members[1].name.clone();
        let name = std::mem::replace(&mut cluster.members[2].name, other);
        run_until(&mut cluster, OTHER_MEMBER).await;
        cluster.members[2].name = name;
        cluster.run(1);
        cluster.wait_serving(1).await;

        // A file in the place of the directory.
        cluster.members[2].data = own.with_extension("file");
        std::fs::write(&cluster.members[2].data, "").unwrap();
        let (_, log) = cluster.refused(2).await;
        assert!(log.contains(FATAL), "{log}");

        // The directory of another cluster.
        cluster.members[2].data = own.with_extension("other");
        cluster.members[2].token = "another".to_owned();
        run_until(&mut cluster, OTHER_CLUSTER).await;

        let client = cluster.client(0);
        wait_for("the removal", async || match client.member_remove(id).await {
            // An election can lose the answer to an earlier attempt.
            Err(status) if status.code() != tonic::Code::NotFound => Err(status.to_string()),
            _ => Ok(()),
        })
        .await;
        cluster.members[2].data = own;
        let (_, log) = cluster.refused(2).await;
        assert!(log.contains(REMOVED), "{log}");
    });
}
