//! Tests membership and leadership changes through the client API of real member processes.

use crate::kit::deadlines::expiring;
use crate::kit::page;
use crate::kit::rig;
use crate::kit::scenario::put_expiring;
use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use prost::Message as _;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::leasepb::LeaseInternalRequest;
use rig::client::Client;
use rig::cluster::{Cluster, Options};
use rig::program::Program;
use rig::{TIMEOUT, run, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

type CallResult<T = ()> = Result<T, (Code, String)>;

fn said<T>(result: Result<T, Status>) -> CallResult<T> {
    result.map_err(|status| (status.code(), status.message().to_string()))
}

fn refused<T>(code: Code, text: &str) -> CallResult<T> {
    Err((code, format!("etcdserver: {text}")))
}

async fn add(
    client: &Client,
    urls: &[&str],
    is_learner: bool,
) -> CallResult<pb::MemberAddResponse> {
    let peer_ur_ls = urls.iter().map(ToString::to_string).collect();
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
    said(client.cluster.clone().member_add(request).await).map(tonic::Response::into_inner)
}

async fn update(client: &Client, id: u64, url: &str) -> CallResult {
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_string()] };
    said(client.cluster.clone().member_update(request).await.map(|_| ()))
}

async fn move_leader(client: &Client, target_id: u64) -> CallResult {
    let request = pb::MoveLeaderRequest { target_id };
    said(client.maintenance.clone().move_leader(request).await.map(|_| ()))
}

async fn left(client: &Client, id: i64) -> CallResult<pb::LeaseTimeToLiveResponse> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    said(client.lease.clone().lease_time_to_live(request).await).map(tonic::Response::into_inner)
}

/// A stream of keep-alives.
struct KeepAlive {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    replies: Streaming<pb::LeaseKeepAliveResponse>,
}

impl KeepAlive {
    async fn open(client: &Client) -> KeepAlive {
        let (requests, receiver) = mpsc::channel(1024);
        let opened = client.lease.clone().lease_keep_alive(ReceiverStream::new(receiver)).await;
        KeepAlive { requests, replies: opened.unwrap().into_inner() }
    }

    /// The TTL that lease `id` has after a renewal.
    async fn renew(&mut self, id: i64) -> CallResult<i64> {
        self.requests.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
        let reply = said(self.replies.message().await)?.expect("the stream goes on");
        assert_eq!(reply.id, id);
        Ok(reply.ttl)
    }
}

/// Repeats a request that may be refused while connections are young.
async fn once_healthy<T, F: Future<Output = CallResult<T>>>(
    what: &str,
    mut ask: impl FnMut() -> F,
) -> T {
    wait_for(what, || {
        let asked = ask();
        async move { asked.await.map_err(|(code, text)| format!("{code:?} {text}")) }
    })
    .await
}

#[test]
fn a_single_member_is_not_talked_into_losing_its_quorum() {
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 1, Options::default()).await;
        let client = cluster.client(0);
        let own = cluster.id(0).await;
        let bad = || refused(Code::InvalidArgument, "given member URLs are invalid");
        for urls in [&[][..], &["nonsense"], &["http://h:1/x"], &["http://h:1", "ftp://h:1"]] {
            assert_eq!(add(&client, urls, false).await.map(|_| ()), bad(), "{urls:?}");
        }
        let not_found = || refused(Code::NotFound, "member not found");
        assert_eq!(said(client.member_remove(1).await), not_found());
        assert_eq!(update(&client, 1, "http://h:1").await, not_found());
        assert_eq!(said(client.member_promote(1).await), not_found());
        let not_learner = refused(Code::FailedPrecondition, "can only promote a learner member");
        assert_eq!(said(client.member_promote(own).await), not_learner);
        let too_few = "re-configuration failed due to not enough started members";
        assert_eq!(said(client.member_remove(own).await), refused(Code::Unknown, too_few));
        let peer_url = cluster.members[0].peer_url.clone();
        assert_eq!(
            add(&client, &[&peer_url], true).await.map(|_| ()),
            refused(Code::FailedPrecondition, "Peer URLs already exists")
        );
        let added = add(&client, &["http://127.0.0.1:2", "http://127.0.0.1:1"], true).await;
        let added = added.unwrap();
        let learner = added.member.unwrap();
        assert_eq!(learner.peer_ur_ls, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
        assert!(learner.is_learner && learner.name.is_empty());
        let header = added.header.unwrap();
        assert_eq!((header.revision, header.member_id, added.members.len()), (0, own, 2));
        assert_eq!(
            add(&client, &["http://127.0.0.1:3"], true).await.map(|_| ()),
            refused(Code::FailedPrecondition, "too many learner members in cluster")
        );
        let behind = "can only promote a learner member which is in sync with leader";
        let behind = refused(Code::FailedPrecondition, behind);
        assert_eq!(said(client.member_promote(learner.id).await), behind);
        let transferee = || refused(Code::FailedPrecondition, "bad leader transferee");
        assert_eq!(move_leader(&client, learner.id).await, transferee());
        assert_eq!(move_leader(&client, 1).await, transferee());
        assert_eq!(move_leader(&client, own).await, Ok(()));
        assert_eq!(update(&client, learner.id, "http://127.0.0.1:4").await, Ok(()));
        let members = client.members().await.unwrap();
        let updated = members.iter().find(|member| member.id == learner.id).unwrap();
        assert_eq!(updated.peer_ur_ls, ["http://127.0.0.1:4"]);
        assert!(updated.is_learner);
        assert_eq!(said(client.member_remove(learner.id).await), Ok(()));
        assert_eq!(said(client.member_remove(learner.id).await), not_found());
        // A second voter is let in, since it is how a cluster grows; until it runs, there is no
        // quorum.
        let second = add(&client, &["http://127.0.0.1:5"], false).await.unwrap();
        assert_eq!(second.members.len(), 2);
        let hasty = cluster.client_within(0, expiring(Duration::from_secs(1)));
        assert_eq!(hasty.put("k", "v").await.unwrap_err().code(), Code::DeadlineExceeded);
        wait_for("the member to stand down", || async {
            match client.status().await.map_err(|error| error.to_string())?.leader {
                0 => Ok(()),
                leader => Err(format!("{leader:x} leads")),
            }
        })
        .await;
        // The member cannot hand its leadership over, and does not wait for it.
        cluster.terminate(0).await;
        let log = cluster.members[0].log_text();
        assert!(log.contains("skipped leadership transfer; local server is not leader"), "{log}");
    });
}

#[test]
fn members_join_as_learners_are_promoted_and_removed() {
    needs::require!(Slow);
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let asked = cluster.client(follower);
        asked.put("before", "1").await.unwrap();

        let node = cluster.place_joining(&[0, 1, 2]);
        let url = cluster.members[node].peer_url.clone();
        let urls = [url.as_str()];
        let added = once_healthy("a learner", || add(&asked, &urls, true)).await;
        let id = added.member.unwrap().id;
        cluster.run(node);
        let learner = cluster.client(node);
        wait_for("the learner to catch up", || async {
            let seen = learner.local_revision().await.map_err(|error| error.to_string())?;
            if seen >= 2 { Ok(()) } else { Err(format!("it is at {seen}")) }
        })
        .await;
        let unsupported = "rpc not supported for learner";
        let put = said(learner.put("k", "v").await);
        assert_eq!(put, refused(Code::FailedPrecondition, unsupported));
        let list = said(learner.members().await);
        assert_eq!(list, refused(Code::FailedPrecondition, unsupported));
        // Only the leader knows how far a learner has got: the others ask it.
        once_healthy("the promotion", || async { said(asked.member_promote(id).await) }).await;
        let not_learner = refused(Code::FailedPrecondition, "can only promote a learner member");
        assert_eq!(said(asked.member_promote(id).await), not_learner);
        let unknown = refused(Code::NotFound, "member not found");
        assert_eq!(said(asked.member_promote(1).await), unknown);
        cluster.wait_serving(node).await;
        learner.put("after", "1").await.unwrap();

        // Past its proxy.
        let direct = format!("http://127.0.0.1:{}", cluster.members[node].peer_port);
        assert_eq!(update(&asked, id, &direct).await, Ok(()));
        for node in 0..4 {
            let members = cluster.client(node).members().await.unwrap();
            let member = members.iter().find(|member| member.id == id).unwrap();
            assert!(!member.is_learner && member.peer_ur_ls == [direct.clone()], "{member:?}");
        }

        // A follower is removed, then the leader removes itself.
        let gone = cluster.id(follower).await;
        let by = cluster.client(node);
        once_healthy("the removal", || async { said(by.member_remove(gone).await) }).await;
        ended_as_removed(&mut cluster, follower).await;
        let gone = cluster.id(leader).await;
        let by = cluster.client(leader);
        once_healthy("its own removal", || async { said(by.member_remove(gone).await) }).await;
        ended_as_removed(&mut cluster, leader).await;

        let next = cluster.leader().await;
        assert!(next != leader && next != follower);
        let revision = cluster.client(next).put("later", "1").await.unwrap();
        let nodes = cluster.running();
        assert_eq!(nodes.len(), 2);
        cluster.equal_hashes(&nodes, revision).await;
    });
}

/// Checks that a removed member stops by itself in good order, and does so again after another
/// start.
async fn ended_as_removed(cluster: &mut Cluster, node: usize) {
    let status = cluster.wait_end(node).await;
    assert_eq!(status.code(), Some(0), "member {node}");
    let words = "the member has been permanently removed from the cluster";
    assert!(cluster.members[node].log_text().contains(words));
    let (status, log) = cluster.refused(node).await;
    assert_eq!(status.code(), Some(0), "member {node}, started again");
    assert!(log.contains(words), "{log}");
}

#[test]
fn leadership_is_moved_and_handed_over() {
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let (from, to) = (cluster.client(leader), cluster.client(follower));
        let target = cluster.id(follower).await;
        let not_leader = refused(Code::FailedPrecondition, "not leader");
        assert_eq!(move_leader(&to, target).await, not_leader);
        let unknown = refused(Code::FailedPrecondition, "bad leader transferee");
        assert_eq!(move_leader(&from, 1).await, unknown);
        let term = from.status().await.unwrap().raft_term;
        assert_eq!(move_leader(&from, target).await, Ok(()));
        // The answer comes when the old leader knows the new one.
        let status = from.status().await.unwrap();
        assert_eq!((status.leader, status.header.unwrap().leader_id), (target, target));
        assert_eq!(cluster.leader().await, follower);

        let status = cluster.terminate(follower).await;
        assert_eq!(status.signal(), Some(15));
        let rest = cluster.running();
        let log = cluster.members[follower].log_text();
        assert!(log.contains("leadership transfer finished"), "{log}");
        // Each transfer took one term, and no write waits for another election. The status has the
        // term of the last applied entry, so it is asked after the write.
        let client = cluster.client(rest[0]);
        client.put("k", "v").await.unwrap();
        assert_eq!(client.status().await.unwrap().raft_term, term + 2);

        // No member is left to take the leadership.
        cluster.kill(rest[0]);
        cluster.terminate(rest[1]).await;
    });
}

/// The simulator checks that renewals come in time for a short lease, in
/// `outages::a_short_lease_that_a_follower_renews_outlives_the_leader`.
#[test]
fn leases_are_kept_alive_through_any_member() {
    needs::require!(Slow);
    run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let client = cluster.client(follower);
        for id in 1..=50 {
            let request = pb::LeaseGrantRequest { ttl: 6000 + id, id };
            client.lease.clone().lease_grant(request).await.unwrap();
        }
        // Many at once are answered in their order.
        let mut stream = KeepAlive::open(&client).await;
        let ids: Vec<i64> = (0..500).map(|n| 1 + (n * 7) % 51).collect();
        for id in &ids {
            stream.requests.send(pb::LeaseKeepAliveRequest { id: *id }).await.unwrap();
        }
        for id in &ids {
            let reply = stream.replies.message().await.unwrap().unwrap();
            let ttl = if *id == 51 { 0 } else { 6000 + id };
            assert_eq!((reply.id, reply.ttl), (*id, ttl));
            assert_eq!(reply.header.unwrap().member_id, cluster.id(follower).await);
        }
        // A client that sends no more is answered to the end.
        stream.requests.send(pb::LeaseKeepAliveRequest { id: 1 }).await.unwrap();
        let KeepAlive { requests, mut replies } = stream;
        drop(requests);
        assert_eq!(replies.message().await.unwrap().unwrap().id, 1);
        assert_eq!(said(replies.message().await), Ok(None));

        let put = pb::PutRequest { key: "kept".into(), lease: 1, ..Default::default() };
        client.put_request(put).await.unwrap();
        let now = left(&client, 1).await.unwrap();
        assert_eq!((now.granted_ttl, now.keys), (6001, vec!["kept".into()]));
        assert!((1..=6001).contains(&now.ttl), "{}", now.ttl);
        assert_eq!(left(&client, 51).await.unwrap().ttl, -1);

        // A renewal restarts the TTL on the leader, whichever member leads.
        let mut stream = KeepAlive::open(&client).await;
        for kills_the_leader in [true, false] {
            wait_for("the lease to age", async || {
                let ttl = left(&client, 1).await.unwrap().ttl;
                if ttl < 5999 { Ok(()) } else { Err(ttl.to_string()) }
            })
            .await;
            let renewed = Instant::now();
            assert_eq!(stream.renew(1).await, Ok(6001));
            let ttl = left(&client, 1).await.unwrap().ttl;
            assert!(ttl >= 6000 - renewed.elapsed().as_secs() as i64, "{ttl}");
            if kills_the_leader {
                cluster.kill(leader);
                assert_eq!(stream.renew(1).await, Ok(6001));
            }
        }

        let granted = Instant::now();
        let short = put_expiring(&client, "leased", 5).await;
        wait_for("the lease's end", || async {
            match client.get("leased").await.map_err(|error| error.to_string())? {
                None => Ok(()),
                Some(_) => Err("the key is still there".to_string()),
            }
        })
        .await;
        assert!(granted.elapsed() >= Duration::from_secs(5), "{:?}", granted.elapsed());
        assert!(client.get("kept").await.unwrap().is_some());
        assert_eq!(stream.renew(short).await, Ok(0));
    });
}

/// Whether an answer has all of the body that its head announces.
fn is_whole(answer: &[u8]) -> bool {
    let Some(end) = answer.windows(4).position(|part| part == b"\r\n\r\n") else {
        return false;
    };
    let length = page::body_length(&String::from_utf8_lossy(&answer[..end]));
    length.is_some_and(|length| answer.len() >= end + 4 + length)
}

/// Status, content type and body of the answer to a request on the peer port of member 0.
async fn answered(cluster: &Cluster, method: &str, path: &str, body: &[u8]) -> [String; 3] {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.members[0].peer_port)).await.unwrap();
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    let mut answer = Vec::new();
    let reading = async {
        while !is_whole(&answer) && stream.read_buf(&mut answer).await? > 0 {}
        // Otherwise etcd may wait for five seconds before it closes the connection.
        stream.shutdown().await?;
        stream.read_to_end(&mut answer).await
    };
    tokio::time::timeout(TIMEOUT, reading).await.expect("an answer in time").unwrap();
    let answer = answer.escape_ascii().to_string();
    let (head, body) = answer.split_once("\\r\\n\\r\\n").expect("a head and a body");
    let mut lines = head.split("\\r\\n");
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().to_string();
    let kind = lines.find_map(|line| {
        line.to_ascii_lowercase().strip_prefix("content-type: ").map(str::to_string)
    });
    [status, kind.unwrap_or_default(), body.to_string()]
}

/// A follower of the other program must understand the leader, and the leader it.
#[test]
fn a_leader_answers_the_other_members_as_etcd_does() {
    run(async {
        let ours = Cluster::start(Program::Quorate, 1, Options::default()).await;
        let theirs = Cluster::start(Program::judge(), 1, Options::default()).await;
        for cluster in [&ours, &theirs] {
            let client = cluster.client(0);
            let request = pb::LeaseGrantRequest { ttl: 6000, id: 7 };
            client.lease.clone().lease_grant(request).await.unwrap();
        }
        let renew = |id| pb::LeaseKeepAliveRequest { id }.encode_to_vec();
        let internal = |id, keys| {
            let request = pb::LeaseTimeToLiveRequest { id, keys };
            LeaseInternalRequest { lease_time_to_live_request: Some(request) }.encode_to_vec()
        };
        for (method, path, body) in [
            ("POST", "/leases", renew(7)),
            ("POST", "/leases", renew(8)),
            ("POST", "/leases", b"\xff".to_vec()),
            ("GET", "/leases", Vec::new()),
            ("PUT", "/leases/internal", Vec::new()),
            ("POST", "/leases/internal", internal(8, true)),
            ("POST", "/leases/internal", b"\xff".to_vec()),
            ("POST", "/members/promote/1", Vec::new()),
            ("POST", "/members/promote/x", Vec::new()),
            ("GET", "/members/promote/1", Vec::new()),
        ] {
            let [ours, theirs] = [
                answered(&ours, method, path, &body).await,
                answered(&theirs, method, path, &body).await,
            ];
            assert_eq!(ours, theirs, "{method} {path} {body:?}");
        }
        // The seconds left may differ by one.
        let body = internal(7, true);
        let [ours, theirs] = [
            answered(&ours, "POST", "/leases/internal", &body).await,
            answered(&theirs, "POST", "/leases/internal", &body).await,
        ];
        assert_eq!(
            (&ours[..2], ours[2].len()),
            (&theirs[..2], theirs[2].len()),
            "{ours:?} {theirs:?}"
        );
        assert_eq!(ours[0], "200");
    });
}

#[test]
fn without_a_leader_each_call_says_so_in_its_way() {
    needs::require!(Slow);
    run(async {
        // These are etcd's answers. `faults::cluster::failover` has those of the default.
        let options = Options::default().with(&["--fast-failover=false"]);
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let leader = cluster.leader().await;
        let client = cluster.client_within(leader, TIMEOUT);
        client.put("k", "v").await.unwrap();
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 1 }).await.unwrap();
        let with_leader = |request| {
            let mut request = Request::new(request);
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            request
        };
        let mut patient = client.watch_all(0).await.unwrap();
        let (asks, receiver) = mpsc::channel(4);
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        asks.send(pb::WatchRequest { request_union: Some(create) }).await.unwrap();
        let opened = client.watch.clone().watch(with_leader_stream(receiver)).await;
        let mut careful = opened.unwrap().into_inner();
        assert!(careful.message().await.unwrap().unwrap().created);

        let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        for node in &others {
            cluster.kill(*node);
        }
        wait_for("the loss of the leader", || async {
            let status = client.status().await.map_err(|error| error.to_string())?;
            let told = status.errors.iter().any(|error| error == "etcdserver: no leader");
            if status.leader == 0 && told { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        let no_leader = || refused(Code::Unavailable, "no leader");
        let answered_at_once = async || {
            let range =
                pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            let served = client.range(range.clone()).await.unwrap();
            assert_eq!(served.kvs.len(), 1);
            let asked = client.kv.clone().range(with_leader(range)).await;
            assert_eq!(said(asked.map(|_| ())), no_leader());
            let not_leader = refused(Code::FailedPrecondition, "not leader");
            assert_eq!(move_leader(&client, cluster.id(leader).await).await, not_leader);
            let unhealthy = refused(Code::Unavailable, "unhealthy cluster");
            assert_eq!(add(&client, &["http://127.0.0.1:1"], true).await.map(|_| ()), unhealthy);
        };
        // A call that waited for a leader could never overtake an earlier read that does so.
        wait_for("answers that do not wait for a leader", || async {
            tokio::select! {
                biased;
                read = client.get("k") => Err(format!("an earlier read ended first: {read:?}")),
                () = answered_at_once() => Ok(()),
            }
        })
        .await;
        assert_eq!(said(careful.message().await.map(|_| ())), no_leader());

        // These calls wait as long as a request may: 5 s and two election timeouts.
        let mut stream = KeepAlive::open(&client).await;
        let (put, get, renewed, time) =
            tokio::join!(client.put("k", "w"), client.get("k"), stream.renew(1), left(&client, 1),);
        let never = (Code::DeadlineExceeded, "context deadline exceeded".to_string());
        assert_eq!(said(put), Err(never));
        assert_eq!(said(get), refused(Code::Unavailable, "request timed out"));
        assert_eq!(renewed.map(|_| ()), no_leader());
        assert_eq!(time.map(|_| ()), no_leader());

        for node in others {
            cluster.run(node);
        }
        cluster.wait_ready().await;
        assert_eq!(stream_after(&client).await, Ok(600));
        client.put("k", "x").await.unwrap();
        let event = tokio::time::timeout(TIMEOUT, patient.responses.message()).await;
        assert!(event.expect("an event in time").unwrap().is_some());
    });
}

async fn stream_after(client: &Client) -> CallResult<i64> {
    KeepAlive::open(client).await.renew(1).await
}

fn with_leader_stream(
    requests: mpsc::Receiver<pb::WatchRequest>,
) -> Request<ReceiverStream<pb::WatchRequest>> {
    let mut request = Request::new(ReceiverStream::new(requests));
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}
