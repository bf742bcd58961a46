//! Runs the procedures in docs/operations/, with the commands that those pages show.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::kit::ctl::Running;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::manual::command;
use crate::kit::peers;
use crate::kit::process::{binary, copy_dir, http};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// Runs a command beside the members, in the folder of the cluster. `Err` has what a command that
/// failed wrote.
fn run(cluster: &Cluster, command: &str) -> Result<String, String> {
    let mut members = cluster.running();
    // `etcdctl snapshot save` takes a single endpoint.
    if command.contains("snapshot save") {
        members.truncate(1);
    }
    let endpoint = |node: &Node| format!("127.0.0.1:{}", cluster.members[*node].client_port);
    let endpoints: Vec<String> = members.iter().map(endpoint).collect();
    let etcdctl = peers::followed()
        .map_or_else(|| crate::kit::tools::own("etcdctl"), |folder| folder.join("etcdctl"));
    let output = Command::new("sh")
        .args(["-c", command])
        .current_dir(cluster.path())
        .env("PATH", crate::kit::tools::path_with(&etcdctl))
        .env("ETCDCTL_API", "3")
        .env("ETCDCTL_ENDPOINTS", endpoints.join(","))
        .output()
        .expect("a shell");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("{command}: {}{}", text(&output.stdout), text(&output.stderr))),
    }
}

async fn id(cluster: &Cluster, node: Node) -> String {
    format!("{:x}", cluster.id(node).await)
}

/// Adds a member as the page says, and returns it when it votes.
async fn add_member(cluster: &mut Cluster) -> Node {
    const SECTION: &str = "Adding a member";
    let node = cluster.place_joining(&cluster.running());
    let (name, url) = (cluster.members[node].name.clone(), cluster.members[node].peer_url.clone());
    let changes = [("m4", &*name), ("http://10.0.0.4:2380", &*url)];
    // Members refuse it until they have been connected for a while.
    let add = command(SECTION, "member add", &changes);
    let said = wait_for("the new member", || async { run(cluster, &add) }).await;
    // Member 8e9e05c52164694d added to cluster ...
    let id = said.split_whitespace().nth(1).expect("the ID of the new member").to_owned();
    cluster.run(node);
    let promote = command(SECTION, "member promote", &[("ID", &id)]);
    wait_for("the promotion", || async { run(cluster, &promote) }).await;
    cluster.wait_serving(node).await;
    node
}

/// Checks that all running members hold the key of the test.
async fn all_hold_the_data(cluster: &Cluster) {
    let nodes = cluster.running();
    for &node in &nodes {
        let found = cluster.client(node).get("kept").await.unwrap();
        assert_eq!(&found.expect("the key is there").value[..], b"value", "member {node}");
    }
    let revision = cluster.client(nodes[0]).put("more", "").await.unwrap();
    cluster.equal_hashes(&nodes, revision).await;
}

async fn three() -> Cluster {
    three_of(Options::default()).await
}

async fn three_of(options: Options) -> Cluster {
    let cluster = Cluster::start(Program::Quorate, 3, options).await;
    cluster.client(0).put("kept", "value").await.unwrap();
    cluster
}

/// Members of the followed release of etcd.
async fn three_of_etcd() -> Option<Cluster> {
    let etcd = crate::kit::server::Kind::etcd()?.program();
    Some(three_of(Options { binary: Some(etcd), ..Options::default() }).await)
}

/// What a command says about each member.
fn statuses(cluster: &Cluster, command: &str) -> Result<Vec<Value>, String> {
    let said = run(cluster, command)?;
    let said: Vec<Value> = serde_json::from_str(&said).map_err(|e| format!("{e}: {said}"))?;
    Ok(said.into_iter().map(|mut member| member["Status"].take()).collect())
}

/// Exchanges the program of each member, as the page says for a cluster that serves. `None` is
/// Quorate.
async fn exchange_all(cluster: &mut Cluster, section: &str, binary: Option<PathBuf>) {
    for node in 0..3 {
        if cluster.leader().await == node {
            let next = id(cluster, (node + 1) % 3).await;
            let moved = command(section, "move-leader", &[("ID", &next)]);
            wait_for("another leader", || async { run(cluster, &moved) }).await;
        }
        let changes = [("NAME", &*cluster.members[node].name), ("10m", "50s --stable-for 1s")];
        run(cluster, &command(section, "ok-to-stop", &changes)).unwrap();
        cluster.terminate(node).await;
        cluster.members[node].binary.clone_from(&binary);
        cluster.run(node);
        cluster.wait_serving(node).await;
    }
}

/// New members, each restored from the file `backup` of `old`, of which none is left.
async fn restored(mut old: Cluster, backup: &str) -> Cluster {
    for node in old.running() {
        old.terminate(node).await;
    }
    let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default());
    let initial = cluster.initial_cluster(&[0, 1, 2]);
    for member in &cluster.members {
        let changes: [(&str, &str); 5] = [
            ("backup.db", backup),
            ("/var/lib/quorate", &member.data.display().to_string()),
            ("--name m1", &format!("--name {}", member.name)),
            ("http://10.0.0.1:2380", &member.peer_url),
            ("$CLUSTER", &initial),
        ];
        let restore = command("Restoring a snapshot", "--name m1", &changes);
        run(&old, &restore).unwrap();
    }
    (0..3).for_each(|node| cluster.run(node));
    cluster.wait_ready().await;
    cluster
}

#[test]
fn a_lost_member_is_replaced() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Replacing a member";
        let mut cluster = three().await;
        // The commands that follow the loss wait for no election.
        cluster.let_lead(0).await;
        let lost = id(&cluster, 2).await;
        cluster.kill(2);
        let list = run(&cluster, &command(SECTION, "member list", &[])).unwrap();
        assert!(list.contains(&lost), "{list}");
        let remove = command(SECTION, "member remove", &[("ID", &lost)]);
        wait_for("the removal", || async { run(&cluster, &remove) }).await;
        add_member(&mut cluster).await;
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn a_member_moves_with_its_data() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Moving a member";
        let mut cluster = three().await;
        cluster.let_lead(0).await;
        let (own, next) = (id(&cluster, 0).await, id(&cluster, 1).await);
        run(&cluster, &command(SECTION, "move-leader", &[("ID", &next)])).unwrap();
        cluster.terminate(0).await;
        let moved = cluster.place_joining(&[1, 2]);
        copy_dir(&cluster.members[0].data, &cluster.members[moved].data);
        let url = cluster.members[moved].peer_url.clone();
        let changes = [("ID", &*own), ("http://10.0.0.9:2380", &*url)];
        run(&cluster, &command(SECTION, "member update", &changes)).unwrap();
        cluster.run(moved);
        cluster.wait_serving(moved).await;
        assert_eq!(id(&cluster, moved).await, own);
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn a_member_alone_founds_the_cluster_anew() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Lost quorum";
        let mut cluster = three().await;
        let revision = cluster.client(0).revision().await.unwrap();
        cluster.equal_hashes(&[0, 1, 2], revision).await;
        cluster.kill(1);
        cluster.kill(2);
        let status = command(SECTION, "endpoint status", &[("--endpoints ...", "")]);
        assert!(run(&cluster, &status).unwrap().contains("RAFT INDEX"));
        // It also answers after a power cut.
        let own = id(&cluster, 0).await;
        cluster.kill(0);
        cluster.run(0);
        let table = wait_for("its status", || async { run(&cluster, &status) }).await;
        assert!(table.contains(&own) && table.contains("quorum"), "{table}");
        cluster.terminate(0).await;
        cluster.members[0].args = crate::kit::manual::forcing_flags();
        cluster.run(0);
        cluster.wait_serving(0).await;
        cluster.terminate(0).await;
        cluster.members[0].args.clear();
        cluster.run(0);
        cluster.wait_serving(0).await;
        let joined = add_member(&mut cluster).await;
        assert_eq!(cluster.client(joined).revision().await.unwrap(), revision + 1_000_000_000);
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn a_learner_at_a_second_site_founds_the_cluster_anew() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "From a learner";
        let mut cluster = three_of(Options::default().with(&["--enable-v2"])).await;
        let v2 = |cluster: &Cluster, node: Node, method| {
            let address = ([127, 0, 0, 1], cluster.members[node].client_port).into();
            let answer = http(address, method, "/v2/keys/leader?value=a", &[]);
            assert!(answer.status < 300, "{answer:?}");
            answer.headers["x-etcd-index"].parse::<u64>().unwrap()
        };
        let index = v2(&cluster, 0, "PUT");
        let learner = cluster.place_joining(&[0, 1, 2]);
        let (name, url) =
            (cluster.members[learner].name.clone(), cluster.members[learner].peer_url.clone());
        let place = [("b1", &*name), ("http://10.1.0.1:2380", &*url)];
        let add = command(SECTION, "member add", &place);
        wait_for("the learner", || async { run(&cluster, &add) }).await;
        cluster.run(learner);
        let revision = cluster.client(0).put("last", "").await.unwrap();
        let copy = cluster.client(learner);
        wait_for("its copy", || async {
            let found = copy.local_revision().await;
            found.as_ref().is_ok_and(|it| *it == revision).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
        // A learner serves no watch, so `ctl` moves on. It gives up if there is no other endpoint.
        let watch = |nodes: &[Node]| {
            let urls = Vec::from_iter(nodes.iter().map(|node| cluster.client_url(*node)));
            let mut command = Command::new(binary());
            command.args(["ctl", "watch", "kept", "--rev=1", "--endpoints", &urls.join(",")]);
            command.args(ctl_timeouts()).env_clear();
            Running::start(command)
        };
        assert_eq!(watch(&[learner, 0]).lines(3), ["PUT", "kept", "value"]);
        assert!(watch(&[learner]).end().1.contains("not supported for learner"));
        (0..3).for_each(|node| cluster.kill(node));
        cluster.terminate(learner).await;
        let data = cluster.members[learner].data.display().to_string();
        let changes = [place[0], place[1], ("/var/lib/quorate", &data)];
        for words in ["mv ", "snapshot restore"] {
            run(&cluster, &command(SECTION, words, &changes[if words == "mv " { 2 } else { 0 }..]))
                .unwrap();
        }
        cluster.run(learner);
        cluster.wait_serving(learner).await;
        assert_eq!(cluster.client(learner).revision().await.unwrap(), revision + 1_000_000_000);
        assert!(v2(&cluster, learner, "GET") >= index + 1_000_000_000);
        add_member(&mut cluster).await;
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn a_backup_becomes_a_new_cluster() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Saving a snapshot";
        let cluster = three().await;
        run(&cluster, &command(SECTION, "snapshot save", &[])).unwrap();
        let status = run(&cluster, &command(SECTION, "snapshot status", &[])).unwrap();
        assert!(!status.is_empty());
        run(&cluster, &command(SECTION, "snapshot restore", &[])).unwrap();
        let mut restored = Cluster::prepare(Program::Quorate, 1, Options::default());
        copy_dir(&cluster.path().join("new.etcd"), &restored.members[0].data);
        restored.run(0);
        restored.wait_serving(0).await;
        all_hold_the_data(&restored).await;
    });
}

#[test]
fn all_members_are_lost_and_restored() {
    needs::require!(Slow);
    rig::run(async {
        let old = three().await;
        let before = old.client(0).revision().await.unwrap();
        run(&old, &command("Saving a snapshot", "snapshot save", &[])).unwrap();
        let new = restored(old, "backup.db").await;
        all_hold_the_data(&new).await;
        // Clients that know an old revision notice the gap.
        assert!(new.client(0).revision().await.unwrap() > before + 1_000_000_000);
    });
}

#[test]
fn etcd_is_taken_over_where_it_is() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Taking over from etcd";
        let Some(mut cluster) = three_of_etcd().await else { return };
        run(&cluster, &command(SECTION, "snapshot save before.db", &[])).unwrap();
        for node in 0..3 {
            cluster.terminate(node).await;
            cluster.members[node].binary = None;
        }
        (0..3).for_each(|node| cluster.run(node));
        cluster.wait_ready().await;
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn etcd_is_taken_over_while_it_serves_and_taken_back() {
    needs::require!(Slow);
    rig::run(async {
        const SECTION: &str = "Taking over from etcd";
        let Some(mut cluster) = three_of_etcd().await else { return };
        let etcd = cluster.members[0].binary.clone().expect("the path of etcd");
        exchange_all(&mut cluster, SECTION, None).await;
        all_hold_the_data(&cluster).await;
        exchange_all(&mut cluster, SECTION, Some(etcd)).await;
        all_hold_the_data(&cluster).await;
    });
}

#[test]
fn etcd_is_taken_over_through_a_snapshot() {
    needs::require!(Slow);
    rig::run(async {
        let Some(old) = three_of_etcd().await else { return };
        run(&old, &command("Taking over from etcd", "snapshot save move.db", &[])).unwrap();
        all_hold_the_data(&restored(old, "move.db").await).await;
    });
}

#[test]
fn a_cluster_goes_back_to_etcd_3_6() {
    needs::require!(Slow);
    let Some(old) = peers::release("3.6.14") else { return };
    rig::run(async {
        const SECTION: &str = "Going back to etcd 3.6";
        let engines = ["bbolt", "redb", "bbolt"].map(|engine| vec![format!("--engine={engine}")]);
        let options = Options { own_args: engines.into(), ..Options::default() };
        let mut cluster = three_of(options).await;
        run(&cluster, &command(SECTION, "snapshot save", &[])).unwrap();
        // The cluster agrees on its version after its start.
        let validate = command(SECTION, "downgrade validate", &[]);
        wait_for("a version", || async { run(&cluster, &validate) }).await;
        run(&cluster, &command(SECTION, "downgrade enable", &[])).unwrap();
        let status = command(SECTION, "endpoint status", &[]);
        wait_for("the old storage version", || async {
            let members = statuses(&cluster, &status)?;
            let lowered = members.iter().all(|member| member["storageVersion"] == "3.6.0");
            if lowered { Ok(()) } else { Err(format!("{members:?}")) }
        })
        .await;
        for node in 0..3 {
            cluster.terminate(node).await;
            if node == 1 {
                let data = cluster.members[node].data.clone();
                let new = data.with_extension("new");
                let convert = command(SECTION, "engine convert", &[]);
                let (from, to) = (data.display(), new.display());
                run(&cluster, &format!("{convert} --from-dir {from} --to-dir {to}")).unwrap();
                std::fs::rename(&data, data.with_extension("old")).unwrap();
                std::fs::rename(new, data).unwrap();
            }
            cluster.members[node].args.clear();
            cluster.members[node].binary = Some(old.join("etcd"));
            cluster.run(node);
            cluster.wait_serving(node).await;
        }
        all_hold_the_data(&cluster).await;
    });
}
