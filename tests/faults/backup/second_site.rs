//! Tests docs/operations/second-site.md: a restore onto other machines, followed by the return of
//! the old ones.

use super::{OFTEN, Store, assert_has, doctor, keys, start, write};
use crate::kit::manual::command;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;

const FLAGS: [&str; 2] = [OFTEN, "--backup-check-interval=1s"];

async fn assert_warns_of_a_rival(cluster: &Cluster) {
    let leader = cluster.leader().await;
    wait_for("the rival", || async {
        let rivals = metric(cluster, leader, "quorate_backup_rival_histories").await;
        (rivals == 1.0).then_some(()).ok_or(format!("{rivals} rivals"))
    })
    .await;
    assert_has(&doctor(cluster, leader), &["would ask which history is meant"]);
}

#[test]
fn a_second_site_is_restored_by_the_manual_and_both_notice_when_the_first_returns() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut old, client) = store.member(&FLAGS).await;
        store.wait_for(write(&client, 5).await).await;
        let state = keys(&client, 0).await;
        old.kill(0);

        let mut new = store.prepare(3, Options::default().with(&FLAGS));
        let data = new.members[0].data.display().to_string();
        // The order of the commands follows the list, and neither the names nor the IDs.
        let changes = [
            ("/var/lib/quorate", &*data),
            ("b1", "m0"),
            ("b2", "m2"),
            ("b3", "m1"),
            ("http://10.1.0.1:2380", &new.members[0].peer_url),
            ("http://10.1.0.2:2380", &new.members[2].peer_url),
            ("http://10.1.0.3:2380", &new.members[1].peer_url),
        ];
        // The names are replaced first, since a temporary path may hold one.
        let changes = [&changes[1..], &changes[..1]].concat();
        let first = command("From the backup", "utl backup restore", &changes);
        let printed = store.paste(&format!("{first} 2>&1"));
        let lines = Vec::from_iter(printed.lines().filter(|line| !line.is_empty()));
        let [.., "on m2:", second, "on m1:", third] = lines[..] else { panic!("{printed}") };
        assert!(second.starts_with("quorate utl backup restore --name m2 "), "{second}");
        store.paste(&format!("{second}\n{third}"));

        let swap = |cluster: &mut Cluster| {
            let [_, one, other] = &mut cluster.members[..] else { unreachable!() };
            std::mem::swap(&mut one.data, &mut other.data);
        };
        swap(&mut new);
        assert_has(
            &new.refused(1).await.1,
            &["(m2), but the settings are those of member", "(m1)"],
        );
        swap(&mut new);
        start(&mut new).await;
        assert_eq!(keys(&new.client(1), 0).await, state);
        store.wait_for(write(&new.client(0), 1).await).await;
        assert_eq!(metric(&new, new.leader().await, "quorate_backup_rival_histories").await, 0.0);

        start(&mut old).await;
        assert_warns_of_a_rival(&old).await;
        assert_warns_of_a_rival(&new).await;
    });
}
