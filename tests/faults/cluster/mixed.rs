//! Tests mixed clusters of Quorate and real etcd 3.4 members.

use std::process::Command;

use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use crate::kit::deadlines::ctl_timeouts;
use crate::kit::record::Load;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{run, wait_for};
use crate::kit::scenario::{others, under_load_of};
use crate::kit::server::{error, op, said};

fn mixed(programs: [Program; 3]) -> Options {
    Options { own_programs: programs.into(), ..Options::brisk() }
}

/// Each member leads while the others die and come back. In the end all must have equal data.
fn all_lead(programs: [Program; 3]) {
    under_load_of(Load::default(), mixed(programs), async |cluster, recorder| {
        for node in 0..3 {
            cluster.let_lead(node).await;
            recorder.progress(30).await;
            let follower = others(node)[0];
            cluster.kill(follower);
            recorder.progress(30).await;
            cluster.run(follower);
            cluster.wait_serving(follower).await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            recorder.progress(30).await;
            cluster.run(leader);
            cluster.wait_serving(leader).await;
        }
        vec![0, 1, 2]
    });
}

#[test]
fn one_member_among_two_of_etcd() {
    needs::require!(Slow, Etcd34);
    all_lead([Program::Etcd, Program::Quorate, Program::Etcd]);
}

#[test]
fn two_members_and_one_of_etcd() {
    needs::require!(Slow, Etcd34);
    all_lead([Program::Quorate, Program::Etcd, Program::Quorate]);
}

/// An etcd takes names up to the longest key of its file. The names are keys in each member's
/// engine, and some engines' files hold only shorter keys.
#[test]
fn a_long_name_that_an_etcd_took_ends_nobody() {
    needs::require!(Slow, Etcd34);
    let programs = [Program::Etcd, Program::Quorate, Program::Quorate];
    let own_args = ["", "--engine=lmdb", "--engine=redb"].map(|arg| match arg {
        "" => Vec::new(),
        arg => vec![arg.to_owned()],
    });
    let own_programs = programs.into();
    let options = Options { own_args: own_args.into(), own_programs, ..Options::default() };
    let names = ["u", "r"].map(|first| first.repeat(2100));
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let ports = cluster.client_ports();
        let etcdctl = |node: usize, args: &[&str]| {
            let endpoint = format!("--endpoints=127.0.0.1:{}", ports[node]);
            let mut command = Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").arg(endpoint).args(ctl_timeouts());
            let output = command.args(args).output();
            let output = output.expect("these tests need etcdctl in PATH");
            match output.status.success() {
                true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
                false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
            }
        };
        etcdctl(0, &["user", "add", &names[0], "--no-password"]).unwrap();
        etcdctl(0, &["role", "add", &names[1]]).unwrap();
        for restarted in [false, true] {
            for node in 1..3 {
                if restarted {
                    cluster.kill(node);
                    cluster.run(node);
                    cluster.wait_serving(node).await;
                }
                wait_for("the names", async || {
                    let users = etcdctl(node, &["user", "list"])?;
                    let roles = etcdctl(node, &["role", "list"])?;
                    match [users.trim(), roles.trim()] == names {
                        true => Ok(()),
                        false => Err(users + &roles),
                    }
                })
                .await;
            }
        }
    });
}

#[test]
fn a_transaction_that_etcd_mishandles_is_refused_until_the_move_is_complete() {
    needs::require!(Slow, Etcd34);
    let own_programs = vec![Program::Quorate, Program::Etcd];
    run(async {
        let options = Options { own_programs, ..Options::default() };
        let mut cluster = Cluster::start(Program::Quorate, 2, options).await;
        let url = format!("http://127.0.0.1:{}", cluster.client_ports()[0]);
        let client = crate::kit::process::Client::new(&url);
        let replace = async || {
            let success = vec![op::delete("cfg/", "\0", false), op::put("cfg/a", "2")];
            let txn = pb::TxnRequest { success, ..Default::default() };
            client.kv.clone().txn(txn).await.map(drop).map_err(said)
        };
        let refused =
            Err(error(Code::InvalidArgument, "etcdserver: duplicate key given in txn request"));
        wait_for("etcd's stream", async || match replace().await {
            answer if answer == refused => Ok(()),
            answer => Err(format!("{answer:?}")),
        })
        .await;
        cluster.kill(1);
        assert_eq!(replace().await, refused);
        cluster.kill(0);
        for node in [0, 1] {
            cluster.members[node].binary = Some(Program::Quorate.path().into());
            cluster.members[node].args.push("--hold-cluster-version=false".to_owned());
            cluster.run(node);
        }
        wait_for("the transaction", async || replace().await.map_err(|(_, text)| text)).await;
    });
}
