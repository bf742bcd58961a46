//! Tests recovering a lost quorum from a member that lacks writes which the backup and the clients
//! have seen.

use super::{OFTEN, Store, id, keys, start, write};
use crate::kit::manual::forcing_flags;
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

#[test]
fn a_bump_begins_a_history_that_a_restore_prefers_to_the_longer_one_before() {
    needs::require!(Slow);
    for engine in ["redb", "bbolt", "lmdb", "fjall", "memory"] {
        rig::run(async {
            let (store, engine) = (Store::directory(), format!("--engine={engine}"));
            let mut cluster = store.prepare(3, Options::default().with(&[OFTEN, &engine]));
            start(&mut cluster).await;
            cluster.let_lead(1).await;
            let kept = write(&cluster.client(0), 5).await;
            let state = keys(&cluster.client(0), 0).await;
            cluster.terminate(0).await;
            let old = store.wait_for(write(&cluster.client(1), 40).await).await;
            [1, 2].into_iter().for_each(|node| cluster.kill(node));

            cluster.members[0].args.extend(forcing_flags());
            cluster.run(0);
            cluster.wait_serving(0).await;
            let client = cluster.client(0);
            assert_eq!(client.revision().await.unwrap(), kept + 1_000_000_000, "{engine}");
            assert_eq!(keys(&client, 0).await, state, "{engine}");
            let new = store.wait_for(write(&client, 2).await).await;
            assert_eq!(
                (new["cause"].as_str(), new["parent"].as_str()),
                (Some("restore"), Some(id(&old)))
            );
            store.assert_has_all(&client).await;
        });
    }
}
