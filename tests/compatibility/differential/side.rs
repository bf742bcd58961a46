//! One of the two members being compared, with its clients, tokens and watch streams.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request};

use crate::compatibility::differential::call::{Answer, Call, Clients, Reply, Token};
use crate::compatibility::differential::step::Who;
use crate::compatibility::differential::world::{LEARNER, SELF};
use crate::kit::server::{Api, GrpcError, Kind, Member, said};

pub const STREAMS: usize = 3;

/// The password that a user has while the generator has not changed it; root keeps it.
pub fn password(user: &str) -> String {
    format!("{user}-secret")
}

/// The longest time for an answer. Shorter durations are not compared.
#[derive(Clone, Copy)]
pub struct Patience(pub Duration);

pub struct Side {
    pub member: Member,
    clients: Clients,
    tokens: Mutex<BTreeMap<String, Token>>,
    own_id: u64,
    /// The learner's ID; 0 before there is a learner.
    learner: AtomicU64,
    patience: Patience,
    /// Tells every change of every key.
    pub history: Stream,
    pub streams: [Stream; STREAMS],
}

impl Side {
    pub async fn start(kind: Kind, patience: Patience) -> Side {
        // The test is not about disks, and in memory a write costs no more than a read.
        let memory = Path::new("/dev/shm");
        let dir = if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() }.unwrap();
        let data_dir = dir.path().join("data");
        // No token is to expire.
        let mut flags = vec!["--auth-token-ttl", "1000000"];
        if matches!(kind, Kind::Redb | Kind::Memory) {
            // After a crash, the member would disarm alarms that etcd keeps.
            flags.push("--auto-disarm-nospace=false");
            // etcd's watches go on when their user loses the right to read.
            flags.push("--recheck-watches=false");
        }
        let member = Member::over(kind, dir, data_dir, &flags).await;
        let api = Api::new(member.channel());
        let mut maintenance = api.maintenance.clone();
        let status = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
        let mut history = Stream::open(&api, None);
        history.create(everything(0)).await;
        let streams = std::array::from_fn(|_| Stream::open(&api, None));
        Side {
            clients: Clients::new(api),
            tokens: Mutex::default(),
            own_id: status.header.unwrap().member_id,
            learner: AtomicU64::new(0),
            patience,
            history,
            streams,
            member,
        }
    }

    /// Kills the member and starts it again. Streams and tokens have ended with it.
    pub async fn crash(&mut self) {
        self.member.crash().await;
        self.clients = Clients::new(Api::new(self.member.channel()));
    }

    /// Opens all streams anew; the history goes on behind `revision`.
    pub async fn reopen(&mut self, who: Who, revision: i64) {
        let api = Api::new(self.member.channel());
        self.history =
            Stream::open(&api, self.token(crate::compatibility::differential::step::ROOT));
        self.history.create(everything(revision + 1)).await;
        let token = self.token(who);
        for stream in &mut self.streams {
            *stream = Stream::open(&api, token.clone());
        }
    }

    pub fn reopen_one(&mut self, stream: usize, who: Who) {
        let api = Api::new(self.member.channel());
        self.streams[stream] = Stream::open(&api, self.token(who));
    }

    fn token(&self, who: Who) -> Option<Token> {
        match who {
            Who::Nobody => None,
            Who::User(name) => self.tokens.lock().unwrap().get(name).cloned(),
            Who::Forger => Some(Token::from_static("AAAAAAAAAAAAAAAA.1")),
        }
    }

    pub fn forget_tokens(&self) {
        self.tokens.lock().unwrap().clear();
    }

    /// The answer to a call, in a form that is equal for both members.
    pub async fn ask(&self, who: Who, call: &Call) -> Answer {
        let mut call = call.clone();
        if let Some(id) = call.member() {
            *id = match *id {
                SELF => self.own_id,
                LEARNER => self.learner.load(Ordering::Relaxed),
                other => other,
            };
        }
        let user = match &call {
            Call::Authenticate(request) => request.name.clone(),
            _ => String::new(),
        };
        let answer = self.clients.call(call, self.token(who));
        match tokio::time::timeout(self.patience.0, answer).await {
            Ok(answer) => answer.map(|reply| self.common(reply, user)),
            Err(_) => Err((Code::DeadlineExceeded, format!("no answer in {:?}", self.patience.0))),
        }
    }

    /// `user` is the user who logs in.
    fn common(&self, mut reply: Reply, user: String) -> Reply {
        common_header(reply.header());
        match &mut reply {
            Reply::MemberAdd(reply) => {
                let added = reply.member.as_ref().map_or(0, |member| member.id);
                self.learner.store(added, Ordering::Relaxed);
                reply.member.iter_mut().for_each(|member| self.common_member(member));
                self.common_members(&mut reply.members);
            }
            Reply::MemberRemove(reply) => self.common_members(&mut reply.members),
            Reply::MemberUpdate(reply) => self.common_members(&mut reply.members),
            Reply::MemberPromote(reply) => self.common_members(&mut reply.members),
            Reply::MemberList(reply) => self.common_members(&mut reply.members),
            Reply::Alarm(reply) => {
                for alarm in &mut reply.alarms {
                    alarm.member_id = self.common_id(alarm.member_id);
                }
                reply.alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
            }
            // Sizes and positions in the raft log are each program's own.
            Reply::Status(reply) => {
                let own = format!("memberID:{} ", self.own_id);
                let errors = reply.errors.iter().map(|error| error.replace(&own, "memberID:1 "));
                *reply = pb::StatusResponse {
                    header: reply.header,
                    leader: self.common_id(reply.leader),
                    raft_term: u64::from(reply.raft_term != 0),
                    errors: errors.collect(),
                    db_size: 0,
                    db_size_in_use: 0,
                    raft_index: 0,
                    raft_applied_index: 0,
                    ..reply.clone()
                };
                reply.errors.sort();
            }
            // Time passes between two calls. The keys have no order.
            Reply::TimeToLive(reply) => {
                reply.ttl = reply.ttl.signum();
                reply.keys.sort();
            }
            // The leases are ordered by their remaining time.
            Reply::Leases(reply) => reply.leases.sort_by_key(|lease| lease.id),
            Reply::Authenticate(reply) => {
                let common = shape(&reply.token);
                let token = std::mem::replace(&mut reply.token, common);
                let token = token.parse().expect("a token is visible ASCII");
                self.tokens.lock().unwrap().insert(user, token);
            }
            _ => {}
        }
        reply
    }

    fn common_id(&self, id: u64) -> u64 {
        match id {
            0 => 0,
            id if id == self.own_id => SELF,
            id if id == self.learner.load(Ordering::Relaxed) => LEARNER,
            id => id,
        }
    }

    fn common_member(&self, member: &mut pb::Member) {
        member.id = self.common_id(member.id);
        let own = [(self.member.peer_url(), "peer"), (self.member.client_url(), "client")];
        for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
            for (own, name) in &own {
                if url == own {
                    *url = name.to_string();
                }
            }
        }
    }

    fn common_members(&self, members: &mut [pb::Member]) {
        members.iter_mut().for_each(|member| self.common_member(member));
        members.sort_by_key(|member| member.id);
    }

    /// Waits for the changes up to `revision` and returns them.
    pub async fn changes(&mut self, revision: i64) -> Result<Vec<pb::WatchResponse>, String> {
        let reached = |stream: &Stream| {
            stream.events(0).next_back().is_some_and(|event| event_revision(event) >= revision)
        };
        self.history.until(self.patience, reached).await?;
        Ok(std::mem::take(self.history.told.entry(0).or_default()))
    }

    /// Waits until a watcher has got `count` events, and returns its responses.
    pub async fn watched(
        &mut self,
        stream: usize,
        id: i64,
        count: usize,
    ) -> Result<Vec<pb::WatchResponse>, String> {
        let stream = &mut self.streams[stream];
        stream.until(self.patience, |stream| stream.events(id).count() >= count).await?;
        Ok(std::mem::take(stream.told.entry(id).or_default()))
    }

    /// Waits for a response without events, and returns it.
    pub async fn reply(
        &mut self,
        stream: usize,
        wanted: impl Fn(&pb::WatchResponse) -> bool,
    ) -> Result<pb::WatchResponse, String> {
        let stream = &mut self.streams[stream];
        let told = |stream: &Stream| stream.replies.iter().any(&wanted);
        stream.until(self.patience, told).await?;
        let at = stream.replies.iter().position(&wanted).expect("it was waited for");
        Ok(stream.replies.remove(at).expect("it is there"))
    }

    /// The end of the member's log, to explain a difference.
    pub fn log(&self) -> String {
        let log = std::fs::read_to_string(self.member.scratch().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }
}

/// A header without the values that belong to a single cluster. Only their presence counts.
fn common_header(header: &mut Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        for id in [&mut header.cluster_id, &mut header.member_id, &mut header.raft_term] {
            *id = u64::from(*id != 0);
        }
        // etcd sends it only since 3.8.
        header.leader_id = 0;
    }
}

/// The form of a token.
fn shape(token: &str) -> String {
    let class = |c: char| match c {
        'a'..='z' | 'A'..='Z' => 'a',
        '0'..='9' => '0',
        other => other,
    };
    let mut shape: Vec<char> = token.chars().map(class).collect();
    // The index in the raft log has as many digits as it needs.
    let digits = shape.iter().rev().take_while(|c| **c == '0').count();
    shape.truncate(shape.len() + 1 - digits.max(1));
    shape.into_iter().collect()
}

fn everything(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    }
}

pub fn event_revision(event: &quorate_proto::mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| crate::kit::server::kv(pair).mod_revision)
}

/// A watch stream, read as fast as it comes.
pub struct Stream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: mpsc::UnboundedReceiver<Result<pb::WatchResponse, GrpcError>>,
    reader: JoinHandle<()>,
    /// Events by watcher, not yet asked for.
    pub told: BTreeMap<i64, Vec<pb::WatchResponse>>,
    /// Responses without events that were not asked for yet.
    pub replies: VecDeque<pb::WatchResponse>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Stream {
    fn open(api: &Api, token: Option<Token>) -> Stream {
        let (requests, receiver) = mpsc::unbounded_channel();
        let (sender, responses) = mpsc::unbounded_channel();
        let mut request = Request::new(UnboundedReceiverStream::new(receiver));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        let mut client = api.watch.clone();
        let reader = tokio::spawn(async move {
            let read = async {
                let mut incoming = client.watch(request).await?.into_inner();
                while let Some(response) = incoming.message().await? {
                    // This task ends when the receiver is dropped.
                    sender.send(Ok(response)).ok();
                }
                Ok::<(), tonic::Status>(())
            };
            let end = read.await.map_err(said).err();
            sender.send(Err(end.unwrap_or((Code::Ok, "the stream ended".into())))).ok();
        });
        Stream { requests, responses, reader, told: BTreeMap::new(), replies: VecDeque::new() }
    }

    pub fn ask(&self, request: RequestUnion) {
        // A stream that has ended says so when it is read.
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).ok();
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) {
        self.ask(RequestUnion::CreateRequest(request));
        let long = Patience(crate::kit::server::TIMEOUT);
        let created = |stream: &Stream| stream.replies.iter().any(|reply| reply.created);
        self.until(long, created).await.expect("a watcher of everything");
        self.replies.clear();
    }

    fn events(&self, id: i64) -> impl DoubleEndedIterator<Item = &quorate_proto::mvccpb::Event> {
        self.told.get(&id).into_iter().flatten().flat_map(|response| &response.events)
    }

    /// Reads until there is `enough`.
    async fn until(
        &mut self,
        patience: Patience,
        enough: impl Fn(&Stream) -> bool,
    ) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + patience.0;
        // Takes all responses that have come already, because surplus responses are a difference.
        while let Ok(response) = self.responses.try_recv() {
            self.take(response)?;
        }
        while !enough(self) {
            match tokio::time::timeout_at(deadline, self.responses.recv()).await {
                Ok(response) => self.take(response.expect("the reader tells how it ends"))?,
                Err(_) => return Err(format!("nothing more on the stream in {:?}", patience.0)),
            }
        }
        Ok(())
    }

    fn take(&mut self, response: Result<pb::WatchResponse, GrpcError>) -> Result<(), String> {
        let mut response =
            response.map_err(|(code, text)| format!("the stream ended: {code:?} {text}"))?;
        common_header(&mut response.header);
        if response.events.is_empty() {
            self.replies.push_back(response);
            return Ok(());
        }
        let told = self.told.entry(response.watch_id).or_default();
        match told.last_mut() {
            Some(last) if last.fragment => {
                last.events.extend(response.events);
                last.fragment = response.fragment;
            }
            _ => told.push(response),
        }
        Ok(())
    }
}
