//! Adds and removes random rules during restarts and leader changes. Clients that no rule names
//! lose no call, event, lock or lease. Those that are named keep their watches and leases, and can
//! release their locks.
//!
//! The rules name the user `bob`, the prefix `/bad/`, or both. Each user has a client at the
//! members and one behind the gRPC proxy, where all watchers of a token share one stream.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::v3lockpb::lock_client::LockClient;
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest};
use seeded::Random;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

use super::{Ctl, watch_of};
use crate::features::proxy::Front;
use crate::kit::deadlines::{ATTEMPT, LONG_TTL, ctl_timeouts};
use crate::kit::login::{CHEAP, Session, User, login, password, secure};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, wait_for};
use crate::kit::server::{Api, GrpcError, kv, put_of, revision, said};

const USERS: &[User] =
    &[("ann", &[(Type::Readwrite, "/", "0")]), ("bob", &[(Type::Readwrite, "/", "0")])];
const RULE_NAMES: u64 = 3;
const PAUSE: Duration = Duration::from_millis(50);

fn api(url: &str) -> Api {
    Api::new(Endpoint::from_shared(url.to_owned()).unwrap().connect_lazy())
}

/// A client that does what etcd's Go client does: after a failure it logs in again, at its next
/// endpoint, and takes a refusal as final.
struct Client {
    user: &'static str,
    urls: Vec<String>,
    /// The number of reconnects, and the session since the last one.
    session: RefCell<(usize, Session)>,
    lease: i64,
    refusals: Cell<usize>,
}

impl Client {
    async fn new(user: &'static str, urls: Vec<String>) -> Client {
        let session = RefCell::new((0, Session::nobody(api(&urls[0]))));
        let client = Client { user, urls, session, lease: 0, refusals: Cell::new(0) };
        let grant = async |session: Session| {
            let request = session.ask(pb::LeaseGrantRequest { ttl: LONG_TTL, id: 0 });
            session.api.lease.clone().lease_grant(request).await.map_err(said)
        };
        let lease = client.call(grant).await.unwrap().into_inner().id;
        Client { lease, ..client }
    }

    /// Repeats a call until it has succeeded, or a limit has refused it.
    async fn call<T>(
        &self,
        ask: impl AsyncFn(Session) -> Result<T, GrpcError>,
    ) -> Result<T, String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (reconnects, session) = self.session.borrow().clone();
            let error = match timeout(2 * ATTEMPT, ask(session)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err((_, text))) if text.contains("refused by limit") => {
                    self.refusals.set(self.refusals.get() + 1);
                    return Err(text);
                }
                Ok(Err((_, text))) => text,
                Err(_) => "no answer".to_owned(),
            };
            assert!(Instant::now() < deadline, "{} at {:?}: {error}", self.user, self.urls);
            sleep(PAUSE).await;
            let api = api(&self.urls[(reconnects + 1) % self.urls.len()]);
            let token = timeout(ATTEMPT, login(&api, self.user, &password(self.user))).await;
            let mut current = self.session.borrow_mut();
            if current.0 == reconnects {
                let token = token.ok().and_then(Result::ok).unwrap_or_default();
                *current = (reconnects + 1, Session::with_token(api, &token));
            }
        }
    }

    async fn put(&self, key: &str, lease: i64) -> Result<i64, String> {
        let put = async |session: Session| {
            let request = session.ask(pb::PutRequest { lease, ..put_of(key) });
            session.api.kv.clone().put(request).await.map_err(said)
        };
        Ok(revision(self.call(put).await?.into_inner().header))
    }

    async fn renew(&self) {
        let renew = async |session: Session| {
            let request = session.ask(stream::iter([pb::LeaseKeepAliveRequest { id: self.lease }]));
            let replies = session.api.lease.clone().lease_keep_alive(request).await.map_err(said);
            next(&mut replies?.into_inner()).await
        };
        assert_eq!(self.call(renew).await.unwrap().ttl, LONG_TTL);
    }

    fn lock_key(&self) -> String {
        format!("/lock/{:x}", self.lease)
    }

    /// Gives up its place in the lock's queue, as a library does or by the lock service.
    async fn unlock(&self, is_plain: bool) -> Result<(), String> {
        let unlock = async |session: Session| {
            let key = self.lock_key().into();
            if is_plain {
                let request = session.ask(pb::DeleteRangeRequest { key, ..Default::default() });
                session.api.kv.clone().delete_range(request).await.map(drop).map_err(said)
            } else {
                let mut locks = LockClient::new(session.api.channel.clone());
                locks.unlock(session.ask(UnlockRequest { key })).await.map(drop).map_err(said)
            }
        };
        self.call(unlock).await
    }

    /// Reads, writes and opens watches under `/bad/`, whatever the answers are.
    async fn flood(&self) {
        for round in 0..u64::MAX {
            let key = format!("/bad/{}", round % 50);
            let read = async |session: Session| session.get(&key).await;
            let watch = async |session| open(&session, watch_of("/bad/"), false).await.map(drop);
            let _answers = tokio::join!(self.put(&key, 0), self.call(read), self.call(watch));
            sleep(PAUSE).await;
        }
    }

    /// Writes under `/good/` without a pause for restarts.
    async fn write_on(&self) {
        loop {
            self.put("/good/steady", 0).await.unwrap();
            sleep(PAUSE).await;
        }
    }
}

async fn next<T>(replies: &mut Streaming<T>) -> Result<T, GrpcError> {
    replies.message().await.map_err(said)?.ok_or((Code::Unavailable, "it has ended".to_owned()))
}

/// Creates a watcher on a stream of its own.
async fn open(
    session: &Session,
    create: pb::WatchCreateRequest,
    asks_progress: bool,
) -> Result<Streaming<pb::WatchResponse>, GrpcError> {
    let progress = asks_progress.then_some(RequestUnion::ProgressRequest(Default::default()));
    let requests = std::iter::once(RequestUnion::CreateRequest(create)).chain(progress);
    let requests = requests.map(|union| pb::WatchRequest { request_union: Some(union) });
    let request = session.ask(stream::iter(requests).chain(stream::pending()));
    let mut replies = session.api.watch.clone().watch(request).await.map_err(said)?.into_inner();
    match next(&mut replies).await? {
        reply if reply.canceled => Err((Code::Unknown, reply.cancel_reason)),
        _ => Ok(replies),
    }
}

/// A watcher that resumes after the last revision that it has seen.
struct Watcher<'a> {
    client: &'a Client,
    prefix: &'static str,
    seen: RefCell<Vec<i64>>,
}

impl Watcher<'_> {
    async fn run(&self) {
        let resume = async |session| {
            let start_revision = self.seen.borrow().last().unwrap_or(&0) + 1;
            let create = pb::WatchCreateRequest { start_revision, ..watch_of(self.prefix) };
            open(&session, create, false).await
        };
        loop {
            let mut replies = self.client.call(resume).await.expect("a watcher resumes");
            while let Ok(reply) = next(&mut replies).await {
                assert!(!reply.cancel_reason.contains("limit"), "{reply:?}");
                if reply.canceled {
                    break;
                }
                let revisions = reply.events.iter().map(|it| kv(it.kv.as_ref().unwrap()));
                self.seen.borrow_mut().extend(revisions.map(|kv| kv.mod_revision));
            }
        }
    }

    async fn up_to(&self, revision: i64) -> Vec<i64> {
        let Watcher { client: Client { user, urls, .. }, prefix, seen } = self;
        wait_for(&format!("the event {revision} of {user} at {urls:?} on {prefix}"), async || {
            let last = seen.borrow().last().copied();
            if last >= Some(revision) { Ok(()) } else { Err(format!("the last is {last:?}")) }
        })
        .await;
        Vec::from_iter(seen.borrow().iter().copied().take_while(|it| *it <= revision))
    }
}

/// Does all that a bystander does, and expects no refusal.
async fn stand_by(watcher: &Watcher<'_>) {
    let client = watcher.client;
    watcher.up_to(client.put("/good/key", 0).await.unwrap()).await;
    client.call(async |session| session.get("/good/key").await).await.unwrap().unwrap();
    let progress = async |session| next(&mut open(&session, watch_of("/idle/"), true).await?).await;
    assert_eq!(client.call(progress).await.unwrap().watch_id, -1);
    let lock = async |session: Session| {
        let request = session.ask(LockRequest { name: "/lock".into(), lease: client.lease });
        LockClient::new(session.api.channel.clone()).lock(request).await.map_err(said)
    };
    client.call(lock).await.unwrap();
    client.unlock(true).await.unwrap();
}

fn random_change(random: &mut Random) -> String {
    let name = format!("r{}", random.below(RULE_NAMES));
    if random.one_in(5) {
        return format!("limit remove {name}");
    }
    let target = random.pick(&["--client bob", "--prefix /bad/", "--client bob --prefix /bad/"]);
    let mut limits = vec!["block", "block", "max-watches=0", "max-watches=1"];
    limits.extend(["writes-per-second=0", "writes-per-second=1"]);
    limits.extend(["reads-per-second=0", "reads-per-second=1"]);
    if !target.contains("bob") {
        limits.extend(["max-keys=0", "max-bytes=10", "max-history-bytes=100"]);
    }
    format!("limit add --name {name} {target} --{} --force --for 1h", random.pick(&limits))
}

async fn move_leader(cluster: &Cluster, node: usize) {
    let status = async |session: Session| {
        let request = session.ask(pb::StatusRequest {});
        session.api.maintenance.clone().status(request).await.map_err(said)
    };
    let target = Client::new("root", vec![cluster.client_url(node)]).await;
    let target_id = target.call(status).await.unwrap().into_inner().header.unwrap().member_id;
    // Only the leader accepts the call, and the client goes on to the next member until then.
    let transfer = async |session: Session| {
        let request = session.ask(pb::MoveLeaderRequest { target_id });
        session.api.maintenance.clone().move_leader(request).await.map_err(said)
    };
    let urls = Vec::from_iter((0..3).map(|node| cluster.client_url(node)));
    Client::new("root", urls).await.call(transfer).await.unwrap();
}

async fn random_fault(cluster: &mut Cluster, random: &mut Random) {
    let node = random.index(3);
    match random.below(4) {
        0 => {}
        1 => move_leader(cluster, node).await,
        way => {
            match way {
                2 => cluster.kill(node),
                _ => assert!(cluster.terminate(node).await.code().is_none_or(|code| code == 0)),
            }
            cluster.run(node);
        }
    }
}

async fn run(seed: u64, rounds: u64) {
    let mut random = Random::new(seed);
    let options = Options { is_direct: true, election_ms: 1000, ..Options::default() }.with(&CHEAP);
    let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
    let urls = Vec::from_iter((0..3).map(|node| cluster.client_url(node)));
    secure(api(&urls[0]), USERS).await;
    let endpoints = format!("--endpoints={}", urls.join(","));
    let proxy = Front::start(&["grpc-proxy", "start", &endpoints]).await;
    let proxied = vec![format!("http://{}", proxy.address)];
    let ctl = Ctl([&[endpoints, "--user=root:root-secret".into()], &ctl_timeouts()[..]].concat());

    let pair = async |user| {
        [Client::new(user, urls.clone()).await, Client::new(user, proxied.clone()).await]
    };
    let (anns, bobs, root) =
        (pair("ann").await, pair("bob").await, Client::new("root", urls.clone()).await);
    let watcher = |client, prefix| Watcher { client, prefix, seen: RefCell::default() };
    let good = anns.each_ref().map(|ann| watcher(ann, "/good/"));
    // There are more of them than `max-watches=1` serves on three members.
    let named = bobs.iter().chain(&bobs).chain(&bobs).chain(&anns);
    let bad = Vec::from_iter(named.map(|client| watcher(client, "/bad/")));
    let background = async {
        tokio::join!(
            join_all(good.iter().chain(&bad).map(Watcher::run)),
            join_all(bobs.iter().chain(&anns).map(Client::flood)),
            join_all(anns.iter().map(Client::write_on)),
        )
    };

    let steps = async {
        for round in 0..rounds {
            for bob in &bobs {
                bob.put(&bob.lock_key(), bob.lease).await.ok();
            }
            let change = match round {
                0 => "limit add --name r0 --client bob --block --force --for 1h".to_owned(),
                _ => random_change(&mut random),
            };
            println!("seed {seed}, round {round}: {change}");
            // A member that is down misses the change, so the members' rules come to differ.
            let fault = async {
                if round > 0 {
                    random_fault(&mut cluster, &mut random).await;
                }
            };
            tokio::join!(ctl.run(&change), fault);
            // A delete is refused if bob is not in the queue. Else the bystanders miss the lock.
            for bob in &bobs {
                bob.unlock(random.one_in(2)).await.ok();
            }
            join_all(good.iter().map(stand_by)).await;
            join_all(anns.iter().chain(&bobs).map(Client::renew)).await;
            // The next fault must leave a quorum.
            for url in &urls {
                Client::new("root", vec![url.clone()]).await.put("/up", 0).await.unwrap();
            }
        }
        wait_for("the end of all rules", async || {
            for name in 0..RULE_NAMES {
                ctl.run(&format!("limit remove r{name}")).await;
            }
            let (code, list, _) = ctl.run("limit list").await;
            if code == 0 && list.contains("No limit") { Ok(()) } else { Err(list) }
        })
        .await;
        for (prefix, watchers) in [("/good/", &good[..]), ("/bad/", &bad)] {
            let last = root.put(&format!("{prefix}last"), 0).await.unwrap();
            let control = watcher(&root, prefix);
            let all = tokio::select! {
                all = control.up_to(last) => all,
                () = control.run() => unreachable!("a watcher runs for ever"),
            };
            for watcher in watchers {
                assert_eq!(watcher.up_to(last).await, all, "{prefix} of {}", watcher.client.user);
            }
        }
    };
    tokio::select! {
        () = Box::pin(steps) => {}
        _ = Box::pin(background) => unreachable!("the clients run for ever"),
    }
    assert!(bobs.iter().all(|bob| bob.refusals.get() > 0), "the rules had no effect");
}

#[test]
fn random_rules_harm_no_bystander() {
    needs::require!(Slow);
    let first = seeded::seed("LIMITS_SEED");
    for seed in first..first + seeded::env_number("LIMITS_SEEDS", 1) {
        rig::run(Box::pin(run(seed, 12)));
    }
}
