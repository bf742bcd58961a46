//! Tests that users, roles and tokens are consistent on all members, across crashes and snapshots,
//! and in mixed clusters with etcd.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use tonic::transport::Endpoint;

use crate::features::auth::access::denied;
use crate::features::auth::call::Call;
use crate::features::auth::tokens::{failed, invalid};
use crate::kit::ctl;
use crate::kit::deadlines::{LONG_TTL, TIMEOUT};
use crate::kit::login::{CHEAP, Session, User, login, password, secure};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::{Node, Rule};
use crate::kit::rig::program::Program;
use crate::kit::rig::{run, wait_for};
use crate::kit::server::{Api, GrpcError, get, revision, said, subjects};

const ALL: [Node; 3] = [0, 1, 2];

/// May use `k`, and the keys from `k0` to `k3`, of which each member gets its own.
const USER: User = ("user", &[(Type::Readwrite, "k", ""), (Type::Readwrite, "k0", "k3")]);

fn api(cluster: &Cluster, node: Node) -> Api {
    let url = format!("http://127.0.0.1:{}", cluster.members[node].client_port);
    let endpoint = Endpoint::from_shared(url).unwrap().timeout(TIMEOUT);
    Api::new(endpoint.connect_lazy())
}

/// Logged in on a member, which may still be starting.
pub async fn session(cluster: &Cluster, node: Node, user: &str) -> Session {
    session_with(cluster, node, user, &password(user)).await
}

async fn session_with(cluster: &Cluster, node: Node, user: &str, secret: &str) -> Session {
    let api = api(cluster, node);
    wait_for("a login", || async {
        let token = login(&api, user, secret).await.map_err(|said| format!("{said:?}"))?;
        Ok(Session::with_token(api.clone(), &token))
    })
    .await
}

/// Three members whose authentication is on.
async fn secured(options: Options, users: &[User]) -> Cluster {
    secured_by(0, options, users).await
}

/// `secured`, all of it made through one member.
async fn secured_by(node: Node, options: Options, users: &[User]) -> Cluster {
    let cluster = Cluster::start(Program::from_env(), 3, options.with(&CHEAP)).await;
    secure(api(&cluster, node), users).await;
    // A member that does not know yet that authentication is on proposes requests without the user,
    // and these are refused.
    join_all(ALL.map(|node| session(&cluster, node, "root"))).await;
    cluster
}

fn mixed(programs: [Program; 3]) -> Options {
    Options { own_programs: programs.into(), ..Options::default() }
}

/// The delay only gives a member that does not wait for the new password the time to show it.
#[test]
fn a_follower_that_lags_makes_no_change_for_the_token_of_an_old_password() {
    needs::require!(Slow);
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokens/hmac");
    for tokens in ["simple", &format!("jwt,sign-method=HS256,ttl=1h,priv-key={key}")] {
        run(async {
            let options = Options::default().with(&CHEAP).with(&["--auth-token", tokens]);
            let cluster = Cluster::start(Program::Quorate, 3, options).await;
            let (leader, follower) = (cluster.leader().await, cluster.follower().await);
            secure(api(&cluster, leader), &[]).await;
            let old = session(&cluster, follower, "root").await;
            let grant = old.ask(pb::LeaseGrantRequest { id: 7, ttl: LONG_TTL });
            old.api.lease.clone().lease_grant(grant).await.unwrap();
            let delay = Rule { delay: Duration::from_millis(500), ..Rule::default() };
            cluster.net.set(leader, follower, delay);
            old.at(api(&cluster, leader)).change_password("root", "new").await.unwrap();

            let Api { mut kv, mut lease, cluster: mut members, .. } = old.api.clone();
            let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
            let (password, added, compacted, revoked) = tokio::join!(
                old.change_password("root", "mine"),
                members.member_add(old.ask(pb::MemberAddRequest { peer_ur_ls, is_learner: true })),
                kv.compact(old.ask(pb::CompactionRequest { revision: 1, physical: false })),
                lease.lease_revoke(old.ask(pb::LeaseRevokeRequest { id: 7 })),
            );
            let others = [added.err(), compacted.err(), revoked.err()].map(|it| it.map(said));
            assert_eq!((password, others), (Err(invalid()), [(); 3].map(|()| Some(invalid()))));
            session_with(&cluster, leader, "root", "new").await;
        });
    }
}

/// Checks that all members have the same data, and the same users as far as clients can see them.
/// Root logs in on the member `by`.
async fn agree(cluster: &Cluster, by: Node) {
    let root = session(cluster, by, "root").await;
    let header = root.api.kv.clone().range(root.ask(get("k"))).await.unwrap();
    let at = revision(header.into_inner().header);
    let roots = ALL.map(|node| root.at(api(cluster, node)));
    let all = join_all(roots.iter().map(|root| async move {
        // The read waits until this member has all acknowledged writes.
        wait_for("all acknowledged writes", || async {
            root.get("k").await.map_err(|said| format!("{said:?}"))
        })
        .await;
        let request = root.ask(pb::HashKvRequest { revision: at });
        let hash = root.api.maintenance.clone().hash_kv(request).await.unwrap().into_inner();
        let mut auth = root.api.auth.clone();
        let users = auth.user_list(root.ask(pb::AuthUserListRequest {})).await.unwrap();
        let users = users.into_inner().users;
        let roles = auth.role_list(root.ask(pb::AuthRoleListRequest {})).await.unwrap();
        let roles = roles.into_inner().roles;
        let mut told = Vec::new();
        for name in &users {
            let request = root.ask(pb::AuthUserGetRequest { name: name.clone() });
            told.push(auth.user_get(request).await.unwrap().into_inner().roles);
        }
        let mut permissions = Vec::new();
        // The answer about root's permissions differs between releases.
        for role in roles.iter().filter(|role| *role != "root") {
            let request = root.ask(pb::AuthRoleGetRequest { role: role.clone() });
            permissions.push(auth.role_get(request).await.unwrap().into_inner().perm);
        }
        (hash.hash, hash.compact_revision, users, roles, told, permissions)
    }))
    .await;
    for other in &all[1..] {
        assert_eq!(all[0], *other);
    }
}

/// A token is good on every member as soon as one member has given it, even if the other member is
/// far behind. In each round, every member gives a token, and all members are shown it at once.
async fn tokens_are_good_everywhere(cluster: &Cluster, rounds: usize) {
    let apis = &ALL.map(|node| api(cluster, node));
    for round in 0..rounds {
        join_all(ALL.map(|from| async move {
            let token = login(&apis[from], "user", &password("user")).await;
            let token = token.unwrap_or_else(|said| panic!("round {round} at {from}: {said:?}"));
            let sessions = ALL.map(|to| (to, Session::with_token(apis[to].clone(), &token)));
            join_all(sessions.iter().map(|(to, session)| async move {
                let (key, value) = (format!("k{to}/{from}"), format!("{round} by {to}"));
                assert_eq!(session.put(&key, &value).await, Ok(()), "from {from} to {to}");
                assert_eq!(session.get(&key).await, Ok(Some(value)), "from {from} to {to}");
                assert_eq!(session.get("x").await, Err(denied()), "from {from} to {to}");
            }))
            .await;
        }))
        .await;
    }
}

#[test]
fn a_token_of_one_member_is_good_on_the_others() {
    needs::require!(Slow);
    run(async {
        let cluster = secured(Options::default(), &[USER]).await;
        tokens_are_good_everywhere(&cluster, 10).await;
        // And where the entries come late.
        for to in ALL {
            for from in ALL.into_iter().filter(|from| *from != to) {
                let delay = Duration::from_millis(20);
                let rule = crate::kit::rig::net::Rule { delay, ..Default::default() };
                cluster.net.set(from, to, rule);
            }
        }
        tokens_are_good_everywhere(&cluster, 2).await;
        cluster.net.heal();
        agree(&cluster, 0).await;
    });
}

/// The answer of each member.
type Answers<T> = Vec<Result<T, GrpcError>>;

/// Logs a user in on all members at once.
async fn logins(apis: &[Api], name: &str, secret: &str) -> Answers<String> {
    join_all(apis.iter().map(|api| login(api, name, secret))).await
}

/// A user on all members, with a token from each.
struct Everywhere(Vec<Session>);

impl Everywhere {
    async fn log_in(apis: &[Api], name: &str, secret: &str) -> Everywhere {
        let tokens = logins(apis, name, secret).await;
        let session = |(api, token): (&Api, Result<String, GrpcError>)| {
            Session::with_token(api.clone(), &token.unwrap())
        };
        Everywhere(apis.iter().zip(tokens).map(session).collect())
    }

    async fn get(&self) -> Answers<()> {
        join_all(self.0.iter().map(|user| async move { user.get("k").await.map(drop) })).await
    }

    async fn put(&self) -> Answers<()> {
        join_all(self.0.iter().map(|user| user.put("k", "v"))).await
    }
}

/// A change made through the member `made` is seen through all members, which are asked at once.
/// Passwords are set through `hashes`.
async fn changes_are_seen(cluster: &Cluster, hashes: Node, made: Node) {
    let name = format!("u{made}");
    let hashing = session(cluster, hashes, "root").await;
    let root = hashing.at(api(cluster, made));
    let apis = ALL.map(|node| api(cluster, node));
    let done: Answers<()> = vec![Ok(()); 3];
    let denied: Answers<()> = vec![Err(denied()); 3];
    let invalid: Answers<()> = vec![Err(invalid()); 3];
    let failed: Answers<String> = vec![Err(failed()); 3];
    hashing.add_user(&name, "first").await.unwrap();
    root.add_role(&name).await.unwrap();
    // A login waits for all acknowledged changes.
    let user = Everywhere::log_in(&apis, &name, "first").await;
    assert_eq!(user.get().await, denied);
    root.grant(&name, (Type::Readwrite, "k", "")).await.unwrap();
    assert_eq!(user.get().await, denied);
    root.grant_role(&name, &name).await.unwrap();
    assert_eq!(user.get().await, done);
    assert_eq!(user.put().await, done);
    root.grant(&name, (Type::Read, "k", "")).await.unwrap();
    // A member that does not know of the change yet proposes a write with an old auth revision, and
    // the write is refused for that. After a read, the member knows the change.
    assert_eq!(user.get().await, done);
    assert_eq!(user.put().await, denied);
    root.revoke(&name, "k", "").await.unwrap();
    assert_eq!(user.get().await, denied);
    root.grant(&name, (Type::Read, "k", "")).await.unwrap();
    assert_eq!(user.get().await, done);
    hashing.change_password(&name, "second").await.unwrap();
    assert_eq!(logins(&apis, &name, "first").await, failed);
    // That login has waited for the change, so the old tokens have ended.
    assert_eq!(user.get().await, invalid);
    let user = Everywhere::log_in(&apis, &name, "second").await;
    root.delete_user(&name).await.unwrap();
    assert_eq!(logins(&apis, &name, "second").await, failed);
    assert_eq!(user.get().await, invalid);
}

#[test]
fn changes_on_each_member_are_seen_on_all() {
    needs::require!(Slow);
    run(async {
        let cluster = secured(Options::default(), &[USER]).await;
        for made in ALL {
            changes_are_seen(&cluster, made, made).await;
        }
        agree(&cluster, 0).await;
        // Off and on again, each on another member.
        let root = session(&cluster, 1, "root").await;
        let old = session(&cluster, 0, "user").await;
        root.disable().await.unwrap();
        let nobody = Session::nobody(api(&cluster, 2));
        assert!(nobody.get("k").await.is_ok());
        nobody.enable().await.unwrap();
        assert!(login(&api(&cluster, 0), "user", &password("user")).await.is_ok());
        assert_eq!(old.get("k").await, Err(invalid()));
        assert_eq!(root.get("k").await, Err(invalid()));
        tokens_are_good_everywhere(&cluster, 1).await;
    });
}

#[test]
fn members_that_die_come_back_with_their_users() {
    run(async {
        let mut cluster = secured(Options::default(), &[USER]).await;
        for dies in ALL {
            let other = (dies + 1) % 3;
            cluster.kill(dies);
            let root = session(&cluster, other, "root").await;
            wait_for("a change without one member", || async {
                root.change_password("user", &format!("changed {dies}"))
                    .await
                    .map_err(|said| format!("{said:?}"))
            })
            .await;
            cluster.run(dies);
            let secret = format!("changed {dies}");
            let user = session_with(&cluster, dies, "user", &secret).await;
            assert_eq!(user.put("k", "v").await, Ok(()));
            assert_eq!(user.put("x", "v").await, Err(denied()));
            assert_eq!(login(&api(&cluster, dies), "user", "first").await, Err(failed()));
        }
        agree(&cluster, 0).await;
        for node in ALL {
            cluster.kill(node);
        }
        for node in ALL {
            cluster.run(node);
        }
        for node in ALL {
            let user = session_with(&cluster, node, "user", "changed 2").await;
            assert_eq!(user.put("k", "w").await, Ok(()));
            assert_eq!(user.put("x", "v").await, Err(denied()));
            let nobody = Session::nobody(api(&cluster, node));
            assert_eq!(nobody.get("k").await, Err(crate::features::auth::access::user_empty()));
        }
        agree(&cluster, 0).await;
    });
}

/// A member that was away for so long that the raft log it needs is gone takes its users from a
/// snapshot.
#[test]
fn a_snapshot_brings_users_and_roles() {
    needs::require!(Slow);
    run(async {
        let options = Options::default().with(&["--snapshot-count=100"]);
        let (options, entries) = match Program::from_env() {
            Program::Quorate => (options.with(&["--snapshot-catchup-entries=20"]), 300),
            // etcd 3.4 always keeps 5000 entries.
            Program::Etcd => (options, 5500),
        };
        let users: [User; 3] = [USER, ("gone", USER.1), ("changed", &[])];
        let mut cluster = secured(options, &users).await;
        let away = 2;
        let there = session(&cluster, away, "gone").await;
        assert_eq!(there.put("k", "v").await, Ok(()));
        let before = session(&cluster, away, "user").await;
        for restarted in [false, true] {
            if restarted {
                cluster.kill(away);
            } else {
                cluster.net.part(&[away], &[0, 1]);
            }
            let root = session(&cluster, 0, "root").await;
            let name = format!("new-{restarted}");
            wait_for("a majority", || async {
                root.put("k", "v").await.map_err(|said| format!("{said:?}"))
            })
            .await;
            root.add_user(&name, &password(&name)).await.unwrap();
            root.grant_role(&name, "user").await.unwrap();
            let secret = format!("changed-{restarted}");
            root.change_password("changed", &secret).await.unwrap();
            if !restarted {
                root.delete_user("gone").await.unwrap();
            }
            outgrow_the_log(&cluster, &root, entries).await;
            if restarted {
                cluster.run(away);
            } else {
                cluster.net.heal();
            }
            let user = session(&cluster, away, &name).await;
            assert_eq!(user.put("k", "w").await, Ok(()));
            assert_eq!(user.put("x", "w").await, Err(denied()));
            assert_eq!(login(&api(&cluster, away), "gone", &password("gone")).await, Err(failed()));
            session_with(&cluster, away, "changed", &secret).await;
            // Checked only once, because a leader that has just sent a snapshot may keep more of
            // its raft log.
            if !restarted {
                received_a_snapshot(&cluster, away).await;
            }
            agree(&cluster, 0).await;
            if !restarted {
                assert!(there.get("k").await.is_err(), "a token of a user that is gone");
                assert!(before.get("x").await.is_err());
            }
        }
    });
}

/// Puts more entries than members keep, and waits until all members except the absent ones have
/// dropped them. A member keeps the entries before a snapshot only until it has saved the snapshot.
async fn outgrow_the_log(cluster: &Cluster, root: &Session, entries: u64) {
    let request = root.ask(pb::StatusRequest {});
    let before = root.api.maintenance.clone().status(request).await.unwrap().into_inner();
    let mut puts = tokio::task::JoinSet::new();
    for lane in 0..50 {
        let root = root.clone();
        puts.spawn(async move {
            for i in 0..entries / 50 {
                root.put(&format!("fill/{lane}/{i}"), "v").await.unwrap();
            }
        });
    }
    while let Some(ended) = puts.join_next().await {
        ended.unwrap();
    }
    // The last hundred entries may come after the last snapshot.
    let least = before.raft_index + entries - 100;
    wait_for("snapshots", || async {
        for node in [0, 1] {
            let saved = saved_snapshot(&cluster.members[node].log_text());
            if saved < least {
                return Err(format!("member {node} has one at {saved}, not at {least}"));
            }
        }
        Ok(())
    })
    .await;
}

/// The newest snapshot that a log tells of.
fn saved_snapshot(log: &str) -> u64 {
    let saved = log.lines().filter(|line| line.contains("saved snapshot"));
    let index = |line: &str| {
        let (_, rest) = line.split_once("\"snapshot-index\":")?;
        rest.split([',', '}']).next()?.trim_matches('"').parse::<u64>().ok()
    };
    saved.filter_map(index).max().unwrap_or(0)
}

/// The metrics page asks for no user.
async fn received_a_snapshot(cluster: &Cluster, node: Node) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let port = cluster.members[node].client_port;
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    let name = "etcd_network_snapshot_receive_success{";
    let received = page.lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"));
    assert!(received, "member {node} caught up without a snapshot:\n{page}");
}

/// Logs in on one member and uses the token on another, for each combination of programs and
/// leaders.
///
/// Passwords are set through a member of the installed etcd. Before 3.5, log entries have them in
/// clear text, and each member hashes them itself. Such a member cannot use a hash in the entry.
fn together(programs: [Program; 3]) {
    needs::require!(Etcd34);
    let hashes =
        programs.iter().position(|program| *program == Program::Etcd).expect("one is etcd");
    run(async {
        let mut cluster = secured_by(hashes, mixed(programs), &[USER]).await;
        for leads in ALL {
            tokens_are_good_everywhere(&cluster, 1).await;
            changes_are_seen(&cluster, hashes, leads).await;
            let root = session(&cluster, hashes, "root").await;
            hand_over(&cluster, &root, leads).await;
            let dies = (hashes + 1) % 3;
            cluster.kill(dies);
            let secret = format!("changed {leads}");
            let root = session(&cluster, hashes, "root").await;
            wait_for("a change without one member", || async {
                root.change_password("user", &secret).await.map_err(|said| format!("{said:?}"))
            })
            .await;
            cluster.run(dies);
            let user = session_with(&cluster, dies, "user", &secret).await;
            assert_eq!(user.put("k", "v").await, Ok(()));
            assert_eq!(user.get("x").await, Err(denied()));
            // And etcd itself.
            cluster.kill(hashes);
            let root = session(&cluster, dies, "root").await;
            wait_for("a change without etcd", || async {
                root.revoke_role("user", "user").await.map_err(|said| format!("{said:?}"))
            })
            .await;
            cluster.run(hashes);
            let user = session_with(&cluster, hashes, "user", &secret).await;
            assert_eq!(user.get("k").await, Err(denied()));
            let root = session(&cluster, hashes, "root").await;
            root.grant_role("user", "user").await.unwrap();
            root.change_password("user", &password("user")).await.unwrap();
            agree(&cluster, hashes).await;
        }
    });
}

/// Makes `node` the leader.
async fn hand_over(cluster: &Cluster, root: &Session, node: Node) {
    let status = async |node: Node| {
        let root = root.at(api(cluster, node));
        let asked = root.ask(pb::StatusRequest {});
        (root.api.maintenance.clone().status(asked).await.unwrap().into_inner(), root)
    };
    let target = status(node).await.0.header.unwrap().member_id;
    for from in ALL {
        let (told, root) = status(from).await;
        if told.leader == target {
            return;
        }
        if told.leader == told.header.unwrap().member_id {
            let call = Call::MoveLeader(pb::MoveLeaderRequest { target_id: target });
            root.call(&call).await.unwrap();
            return;
        }
    }
}

#[test]
fn one_member_among_two_of_etcd() {
    needs::require!(Slow);
    together([Program::Etcd, Program::from_env(), Program::Etcd]);
}

#[test]
fn two_members_and_one_of_etcd() {
    needs::require!(Slow);
    together([Program::from_env(), Program::Etcd, Program::from_env()]);
}

/// etcd starts from Quorate's snapshot with the same users, roles and passwords, and requires a
/// user.
#[tokio::test]
async fn a_snapshot_is_restored_by_etcd() {
    needs::require!(Etcd34);
    for kind in subjects() {
        let (member, root) = crate::kit::login::secured(
            kind,
            &[USER, ("plain", &[]), ("other", &[(Type::Read, "a", "\0")])],
        )
        .await;
        root.put("k", "kept").await.unwrap();
        root.change_password("plain", "changed").await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("saved.db");
        let user = format!("--user=root:{}", password("root"));
        let save = [&user, "snapshot", "save", file.to_str().unwrap()];
        let saved = ctl::run(ctl::etcdctl(&member, &member.endpoint(), &save), "");
        assert!(saved.status.success(), "{kind:?}: {saved:?}");
        let restored = ctl::restore(&file).await;
        let nobody = Session::nobody(restored.api());
        assert_eq!(
            nobody.get("k").await,
            Err(crate::features::auth::access::user_empty()),
            "{kind:?}"
        );
        let old = login(&restored.api(), "plain", &password("plain")).await;
        assert_eq!(old, Err(failed()), "{kind:?}");
        assert!(login(&restored.api(), "plain", "changed").await.is_ok(), "{kind:?}");
        let user = Session::of(restored.api(), "user").await;
        assert_eq!(user.get("k").await, Ok(Some("kept".into())), "{kind:?}");
        assert_eq!(user.get("l").await, Err(denied()), "{kind:?}");
        let other = Session::of(restored.api(), "other").await;
        assert_eq!(other.get("k").await, Ok(Some("kept".into())), "{kind:?}");
        assert_eq!(other.put("k", "v").await, Err(denied()), "{kind:?}");
        let root = Session::of(restored.api(), "root").await;
        let users = root.api.auth.clone().user_list(root.ask(pb::AuthUserListRequest {})).await;
        let users = users.map_err(said).unwrap().into_inner().users;
        assert_eq!(users, ["other", "plain", "root", "user"], "{kind:?}");
    }
}
