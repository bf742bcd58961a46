//! Tests v2 keys in a mixed cluster of etcd 3.4 and Quorate members.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::member::{Call, Member, Program};
use crate::kit::peers::release;
use crate::kit::process::wait_for;

pub fn cluster(programs: [Program; 3], dir: &std::path::Path) -> Vec<Member> {
    // A busy machine holds no leader up for so long that the others elect another one, which would
    // lose a request.
    let flags = ["--snapshot-count=50", "--election-timeout=3000"];
    let member = |(at, program)| {
        let name = format!("m{at}");
        Member::new(program, &name, &dir.join(&name), &flags)
    };
    let mut members: Vec<Member> = programs.into_iter().enumerate().map(member).collect();
    let urls = members.iter().map(|member| format!("{}=http://{}", member.name, member.peer));
    let initial = format!("--initial-cluster={}", urls.collect::<Vec<_>>().join(","));
    for member in &mut members {
        member.flags.push(initial.clone());
        member.run();
    }
    members.iter_mut().for_each(Member::wait_ready);
    members
}

/// Stops all these members, and starts them again.
fn restart(members: &mut [Member]) {
    members.iter_mut().for_each(Member::stop);
    members.iter_mut().for_each(Member::run);
    members.iter_mut().for_each(Member::wait_ready);
}

/// Waits until all members have the same tree at the same index.
fn agree(members: &[Member]) {
    wait_for("equal trees", || {
        let trees: Vec<_> = members
            .iter()
            .map(|member| {
                let reply = member.get("/v2/keys?recursive=true&sorted=true");
                (reply.index(), reply.body)
            })
            .collect();
        match trees.windows(2).all(|pair| pair[0] == pair[1]) {
            true => Ok(()),
            false => Err(format!("{trees:?}")),
        }
    });
}

/// Each member changes from etcd to Quorate on its own directory, while clients write.
#[test]
fn a_cluster_is_changed_member_by_member_and_loses_nothing() {
    needs::require!(Slow, Etcd34);
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster([(); 3].map(|()| Program::etcd()), dir.path());
    let addresses = [0, 1, 2].map(|at| members[at].client);
    let (done, written) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for (at, to) in addresses.into_iter().enumerate() {
            let (done, written) = (&done, &written);
            scope.spawn(move || {
                for n in 0.. {
                    if done.load(Ordering::Relaxed) {
                        return;
                    }
                    let key = format!("/load/{at}/{n}");
                    let call = Call::new("PUT", &format!("/v2/keys{key}")).form("value=x");
                    if call.reply(to).is_ok_and(|reply| reply.status == 201) {
                        written.lock().unwrap().push(key);
                    }
                    std::thread::sleep(Duration::from_millis(5));
                }
            });
        }
        for member in &mut members {
            let before = written.lock().unwrap().len();
            member.stop();
            member.program = Program::Quorate;
            member.run();
            member.wait_ready();
            wait_for("more writes", || match written.lock().unwrap().len() - before {
                0..100 => Err("too few".to_owned()),
                _ => Ok(()),
            });
        }
        done.store(true, Ordering::Relaxed);
    });
    agree(&members);
    let written = written.into_inner().unwrap();
    let keys = members[2].get("/v2/keys/load?recursive=true").body;
    let lost: Vec<_> = written.iter().filter(|key| !keys.contains(&format!("\"{key}\""))).collect();
    assert!(lost.is_empty(), "{lost:?} of {}", written.len());
}

/// A TTL is a matter of the leader's clock, whoever leads; and a member that was away catches up.
fn keep_equal_trees(etcd: Program) {
    let dir = tempfile::tempdir().unwrap();
    let programs = [Program::Quorate, etcd, Program::Quorate];
    let mut members = cluster(programs, dir.path());
    for away in 0..3 {
        members[away].stop();
        let there = &members[(away + 1) % 3];
        there.until(&Call::new("GET", "/v2/members/leader"), 200);
        for n in 0..300 {
            there.set(&format!("/{away}/{n}"), &"v".repeat(100));
        }
        let short = Call::new("PUT", &format!("/v2/keys/short{away}?value=x&ttl=1"));
        assert_eq!(there.call(&short).status, 201);
        wait_for("the end of a TTL", || match there.value(&format!("/short{away}")) {
            None => Ok(()),
            Some(_) => Err("it is there".to_owned()),
        });
        members[away].run();
        members[away].wait_ready();
        agree(&members);
    }
}

#[test]
fn members_of_both_kinds_keep_equal_trees() {
    needs::require!(Slow);
    keep_equal_trees(Program::etcd());
}

#[test]
fn members_keep_equal_trees_beside_etcd_3_5() {
    needs::require!(Slow);
    let Some(programs) = release("3.5.18") else { return };
    keep_equal_trees(Program::Etcd(programs.join("etcd")));
}

/// The third member gets keys, deadlines and history in a snapshot from the others, and keeps them.
fn a_snapshot_travels(from: Program, to: Program) {
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster([from.clone(), from, to], dir.path());
    members[2].stop();
    members[0].wait_ready();
    let lock = members[0].call(&Call::new("PUT", "/v2/keys/_lock?value=me&ttl=1000"));
    for n in 0..200 {
        members[0].set(&format!("/{}/{n}", n % 7), "%3C%C3%A9%22");
    }
    // After a start, a member has no entries before its newest snapshot.
    restart(&mut members[..2]);
    restart(&mut members[2..]);
    wait_for("a snapshot", || {
        let page = members[2].get("/metrics").body;
        let is_counted = |line: &str| {
            line.starts_with("etcd_network_snapshot_receive_success") && !line.ends_with(" 0")
        };
        if page.lines().any(is_counted) { Ok(()) } else { Err("none is counted".to_owned()) }
    });
    let check = |members: &[Member]| {
        agree(members);
        for query in [String::new(), format!("?wait=true&waitIndex={}", lock.index())] {
            let found = members[2].get(&format!("/v2/keys/_lock{query}")).json();
            for field in ["value", "expiration", "modifiedIndex"] {
                assert_eq!(found["node"].get(field), Some(&lock.json()["node"][field]), "{query}");
            }
        }
    };
    check(&members);
    restart(&mut members[2..]);
    check(&members);
}

#[test]
fn a_snapshot_of_etcd_brings_the_keys() {
    needs::require!(Slow, Etcd34);
    a_snapshot_travels(Program::etcd(), Program::Quorate);
}

#[test]
fn a_snapshot_brings_the_keys_to_etcd() {
    needs::require!(Slow);
    a_snapshot_travels(Program::Quorate, Program::etcd());
}

#[test]
fn snapshots_travel_to_and_from_etcd_3_5() {
    needs::require!(Slow);
    let Some(programs) = release("3.5.18") else { return };
    let etcd = || Program::Etcd(programs.join("etcd"));
    std::thread::scope(|scope| {
        scope.spawn(|| a_snapshot_travels(etcd(), Program::Quorate));
        a_snapshot_travels(Program::Quorate, etcd());
    });
}

/// Starts members that need not serve the v2 API yet, and waits until they have a leader.
fn start(members: &mut [Member]) {
    let urls = members.iter().map(|member| format!("{}=http://{}", member.name, member.peer));
    let initial = format!("--initial-cluster={}", urls.collect::<Vec<_>>().join(","));
    for member in &mut *members {
        member.flags.push(initial.clone());
        member.run();
    }
    for member in members {
        wait_for("a leader", || {
            let reply = Call::new("GET", "/health").reply(member.client);
            match reply.map_err(|error| error.to_string())? {
                reply if reply.status == 200 => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    }
}

/// etcd 3.7 ends when it applies an entry of the v2 API. So the API has to wait until it has gone,
/// and it may not come back while there are keys.
#[test]
fn members_that_do_not_apply_the_api_are_named_and_live_on() {
    let Some(programs) = release("3.7.5") else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut members: Vec<Member> = ["m0", "m1", "m2"]
        .map(|name| Member::new(Program::Quorate, name, &dir.path().join(name), &[]))
        .into();
    members[2].program = Program::Etcd(programs.join("etcd"));
    members[2].flags.clear();
    start(&mut members);
    let put = Call::new("PUT", "/v2/keys/a?value=1&ttl=1");
    let mut causes = Vec::new();
    for member in &members[..2] {
        let refused = member.call(&put);
        let cause = refused.json()["cause"].as_str().unwrap_or_default().to_owned();
        assert!(
            refused.status == 500 && cause.contains("do not apply the v2 API: "),
            "{refused:?}"
        );
        causes.push(cause);
    }
    let lives = |member: &Member| {
        let reply = member.get("/health");
        assert_eq!(reply.status, 200, "{reply:?}");
    };
    lives(&members[2]);

    // On its own directory, whose tree has an index of its own.
    members[2].stop();
    members[2].program = Program::Quorate;
    members[2].flags.push("--enable-v2".to_owned());
    members[2].run();
    members.iter_mut().for_each(Member::wait_ready);
    for member in &members {
        member.set("/kept", &member.name);
    }
    assert_eq!(members[0].call(&put).status, 201);
    agree(&members);

    // Its own start may refuse the keys as well: then it never asks.
    members[2].stop();
    members[2].program = Program::Etcd(programs.join("etcd"));
    members[2].flags.retain(|flag| !flag.starts_with("--enable-v2"));
    std::fs::remove_dir_all(members[2].dir.join("data")).unwrap();
    let old = members[0].id_of("m2");
    assert!(causes.iter().all(|cause| cause.contains(&old)), "{causes:?}");
    members[0].until(&Call::new("DELETE", &format!("/v2/members/{old}")), 204);
    // It is refused until the others have been connected for 5 s.
    members[0].until(&Call::new("POST", "/v2/members").peer_at(members[2].peer), 201);
    members[2].flags.push("--initial-cluster-state=existing".to_owned());
    members[2].run();
    for n in 0..20 {
        members[n % 2].set("/kept", &n.to_string());
        std::thread::sleep(Duration::from_millis(50));
    }
    wait_for("the refusal of the new member", || {
        let log = std::fs::read_to_string(members[0].dir.join("log")).unwrap();
        if log.contains("rejected a member") { Ok(()) } else { Err(log) }
    });
    assert!(members[2].is_running(), "it has applied an entry of the v2 API");
    agree(&members[..2]);

    // The way out that the log names.
    members[2].stop();
    assert_eq!(members[0].call(&Call::new("DELETE", "/v2/keys/kept")).status, 200);
}

/// A lock whose owner has gone has to be free again, also while a member is down.
#[test]
fn nodes_expire_while_a_member_is_down() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster([(); 3].map(|()| Program::Quorate), dir.path());
    members[0].set("/kept", "1");
    members[2].stop();
    restart(&mut members[..2]);
    let lock = Call::new("PUT", "/v2/keys/lock?value=me&ttl=1");
    assert_eq!(members[0].call(&lock).status, 201);
    wait_for("the end of a TTL", || match members[1].value("/lock") {
        None => Ok(()),
        Some(_) => Err("it is there".to_owned()),
    });
}
