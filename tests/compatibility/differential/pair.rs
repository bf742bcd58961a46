//! Runs each step on both members, and compares their responses.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::time::Instant;
use tonic::Code;

use crate::compatibility::differential::call::{Answer, Call, Reply};
use crate::compatibility::differential::rules::{self, Treatment};
use crate::compatibility::differential::side::{Patience, STREAMS, Side, password};
use crate::compatibility::differential::step::{Act, ROOT, Step, Who};
use crate::compatibility::differential::world::{Watcher, World};
use crate::kit::server::Kind;

/// A difference between the members.
#[derive(Debug)]
pub struct Difference {
    /// The class of the difference, so that another difference is not taken for it.
    pub class: String,
    pub text: String,
}

/// The compared programs, and the way to compare them.
#[derive(Clone, Copy)]
pub struct Setting {
    /// The program under test, and the other.
    pub kinds: [Kind; 2],
    pub patience: Patience,
    /// Changes the answers of the program under test before they are compared. It does nothing,
    /// except in the test of the comparison itself.
    pub change: fn(&Call, &mut Answer),
    /// Gets the differences that the members can continue from, because the steps only read.
    /// Without this function, such differences end the comparison too.
    pub aside: Option<fn(Difference)>,
}

pub struct Pair {
    setting: Setting,
    ours: Side,
    theirs: Side,
    pub world: World,
    /// When a member with these peer URLs was last added.
    added: BTreeMap<Vec<String>, Instant>,
}

impl Pair {
    pub async fn start(setting: Setting) -> Pair {
        let [ours, theirs] = setting.kinds;
        let (ours, theirs) = tokio::join!(
            Side::start(ours, setting.patience),
            Side::start(theirs, setting.patience)
        );
        Pair { setting, ours, theirs, world: World::new(), added: BTreeMap::new() }
    }

    /// Takes one step, or several that only read.
    pub async fn take(&mut self, steps: &[Step]) -> Result<(), Difference> {
        if let [step] = steps
            && !step.reads()
        {
            return self.take_one(step).await;
        }
        let hashes = |step: &Step| matches!(step.act, Act::Call(Call::HashKv(_)));
        if self.world.compacting && steps.iter().any(hashes) {
            self.wait_for_compaction().await;
        }
        self.compare(steps).await.map(drop)
    }

    async fn take_one(&mut self, step: &Step) -> Result<(), Difference> {
        match &step.act {
            Act::Call(call) => self.change(step, call).await,
            Act::Watch(stream, request) => self.watch(step, *stream, request).await,
            Act::Cancel(stream, id) => {
                let known = |watcher: &Watcher| (watcher.stream, watcher.id) == (*stream, *id);
                self.settle().await?;
                if self.world.watchers.iter().any(known) {
                    self.cancel(known).await
                } else {
                    // There is no response to wait for. A wrong response would be found with the
                    // next expected one.
                    self.ask_streams(*stream, cancel(*id));
                    Ok(())
                }
            }
            Act::Progress(stream) => self.progress(step, *stream).await,
            Act::Reopen(stream) => {
                self.settle().await?;
                self.world.watchers.retain(|watcher| watcher.stream != *stream);
                let who = self.opener(step);
                self.world.owners[*stream] = self.world.caller(who);
                for side in [&mut self.ours, &mut self.theirs] {
                    side.reopen_one(*stream, who);
                }
                Ok(())
            }
            Act::Crash => {
                self.settle().await?;
                self.world.watchers.clear();
                self.ours.crash().await;
                self.world.forgotten = self.world.compacted;
                self.forget_tokens().await?;
                let who = self.opener(step);
                self.world.owners = [self.world.caller(who); STREAMS];
                for side in [&mut self.ours, &mut self.theirs] {
                    side.reopen(who, self.world.revision).await;
                }
                Ok(())
            }
        }
    }

    /// Whose token a stream is opened with.
    fn opener(&self, step: &Step) -> Who {
        if self.world.secured { step.who } else { Who::Nobody }
    }

    /// Sends steps that are calls to both, and compares the answers; returns the replies that both
    /// gave.
    async fn compare(&mut self, steps: &[Step]) -> Result<Vec<Option<Reply>>, Difference> {
        let other = self.setting.kinds[1];
        let calls = steps.iter().map(|step| match &step.act {
            Act::Call(call) => (step, call),
            _ => unreachable!("only calls come here"),
        });
        let mut treated = Vec::new();
        for (step, call) in calls {
            match rules::treatment(other, step, &self.world) {
                Treatment::Neither => {}
                treatment => treated.push((step, call, treatment)),
            }
        }
        let ours = join_all(treated.iter().map(|(step, call, _)| self.ours.ask(step.who, call)));
        let them = &self.theirs;
        let theirs = join_all(treated.iter().map(|(step, call, treatment)| async move {
            match treatment {
                Treatment::Alone(answer) => answer.clone(),
                Treatment::Reworded(same) => match (call, them.ask(step.who, same).await) {
                    (Call::RangeStream(_), Ok(Reply::Range(whole))) => {
                        Ok(Reply::RangeStream(whole))
                    }
                    (_, answer) => answer,
                },
                _ => them.ask(step.who, call).await,
            }
        }));
        let (ours, theirs) = tokio::join!(ours, theirs);
        let mut replies = Vec::new();
        for (((step, call, treatment), mut ours), mut theirs) in
            treated.into_iter().zip(ours).zip(theirs)
        {
            (self.setting.change)(call, &mut ours);
            let is_asked_of_both = !matches!(treatment, Treatment::Alone(_));
            if is_asked_of_both {
                rules::rewrite(other, step, &self.world, &mut theirs);
            }
            if ours != theirs {
                let names = [&ours, &theirs].map(|answer| match answer {
                    Ok(_) => "a reply".to_string(),
                    Err((_, text)) => text.clone(),
                });
                let class = format!("{}: {} and {}", call.name(), names[0], names[1]);
                let difference = self.difference(class, step, &ours, &theirs);
                match self.setting.aside {
                    Some(tell) if call.reads() => {
                        tell(difference);
                        continue;
                    }
                    _ => return Err(difference),
                }
            }
            replies.push(ours.ok().filter(|_| is_asked_of_both));
        }
        Ok(replies)
    }

    /// A call that may change something.
    async fn change(&mut self, step: &Step, call: &Call) -> Result<(), Difference> {
        if matches!(call, Call::Compact(_)) {
            // A compaction may or may not cancel watchers that have not caught up, so these are
            // cancelled first.
            self.settle().await?;
            while let Some(late) = self.world.watchers.iter().position(|w| w.past && !w.told) {
                let late = (self.world.watchers[late].stream, self.world.watchers[late].id);
                self.cancel(|watcher| (watcher.stream, watcher.id) == late).await?;
            }
            // etcd keeps no hash of a compaction that begins before the last one has ended.
            let is_corrupt = |(_, alarm): &(u64, i32)| *alarm == pb::AlarmType::Corrupt as i32;
            if self.world.compacting && !self.world.alarms.iter().any(is_corrupt) {
                self.wait_for_compaction().await;
            }
        }
        let added = match call {
            Call::MemberAdd(request) => Some(&request.peer_ur_ls),
            _ => None,
        };
        if let Some(before) = added.and_then(|urls| self.added.get(urls)) {
            // A member's ID is derived from its URLs and the current second. Within a second, only
            // one of the members might derive the same ID again.
            tokio::time::sleep_until(*before + Duration::from_secs(1)).await;
        }
        let replies = self.compare(std::slice::from_ref(step)).await?;
        if let (Some(urls), [Some(_)]) = (added, &replies[..]) {
            self.added.insert(urls.clone(), Instant::now());
        }
        let Some(Some(mut reply)) = replies.into_iter().next() else { return Ok(()) };
        self.world.learn(call, &reply);
        if matches!(call, Call::AuthEnable(_)) {
            self.log_in().await?;
        }
        let mut revision = reply.header().map_or(0, |header| header.revision);
        if call.locks() {
            // The header comes from a part of the call, which may not be its last write.
            let range = pb::RangeRequest { key: "l".into(), ..Default::default() };
            let look = Step { who: ROOT, act: Act::Call(Call::Range(range)) };
            let seen = self.compare(&[look]).await?.into_iter().flatten().next();
            let seen = seen.and_then(|mut reply| *reply.header());
            revision = seen.map_or(revision, |header| header.revision);
        }
        if revision > self.world.revision {
            self.follow(step, revision).await?;
        }
        Ok(())
    }

    /// Compares the changes up to `revision`.
    async fn follow(&mut self, step: &Step, revision: i64) -> Result<(), Difference> {
        let (ours, theirs) =
            tokio::join!(self.ours.changes(revision), self.theirs.changes(revision));
        if ours != theirs || ours.is_err() {
            return Err(self.difference("changes".to_string(), step, &ours, &theirs));
        }
        for response in ours.expect("seen above") {
            self.world.change(&response.events);
        }
        Ok(())
    }

    async fn watch(
        &mut self,
        step: &Step,
        stream: usize,
        request: &pb::WatchCreateRequest,
    ) -> Result<(), Difference> {
        let other = self.setting.kinds[1];
        let treatment = rules::treatment(other, step, &self.world);
        if matches!(treatment, Treatment::Neither) {
            return Ok(());
        }
        let create = || RequestUnion::CreateRequest(request.clone());
        self.ours.streams[stream].ask(create());
        let created = |reply: &pb::WatchResponse| reply.created;
        let (ours, theirs) = match treatment {
            Treatment::Alone(answer) => (self.ours.reply(stream, created).await, answer),
            _ => {
                self.theirs.streams[stream].ask(create());
                let (ours, theirs) = tokio::join!(
                    self.ours.reply(stream, created),
                    self.theirs.reply(stream, created)
                );
                let mut theirs = answer(theirs);
                rules::rewrite(other, step, &self.world, &mut theirs);
                (ours, theirs)
            }
        };
        let ours = answer(ours);
        if ours != theirs {
            return Err(self.difference("created".to_string(), step, &ours, &theirs));
        }
        let Ok(Reply::Watch(reply)) = ours else { return Ok(()) };
        let (id, start) = (reply.watch_id, request.start_revision);
        if reply.canceled {
            return Ok(());
        }
        if start > 0 && start < self.world.compacted {
            self.ended(step, stream, id).await?;
            // Until the client cancels the watcher too, etcd answers no question about progress.
            self.ask_streams(stream, cancel(id));
            return self.ended(step, stream, id).await;
        }
        self.world.watchers.push(Watcher {
            stream,
            id,
            request: request.clone(),
            from: if start > 0 { start } else { self.world.revision + 1 },
            past: start > 0 && start <= self.world.revision,
            told: false,
        });
        Ok(())
    }

    /// Compares how a watcher ends.
    async fn ended(&mut self, step: &Step, stream: usize, id: i64) -> Result<(), Difference> {
        let canceled =
            |reply: &pb::WatchResponse| reply.canceled && !reply.created && reply.watch_id == id;
        let (ours, theirs) =
            tokio::join!(self.ours.reply(stream, canceled), self.theirs.reply(stream, canceled));
        if ours != theirs || ours.is_err() {
            return Err(self.difference("canceled".to_string(), step, &ours, &theirs));
        }
        Ok(())
    }

    /// Ends a watcher whose events were compared.
    async fn cancel(&mut self, which: impl Fn(&Watcher) -> bool) -> Result<(), Difference> {
        let at = self.world.watchers.iter().position(which).expect("there is such a watcher");
        let watcher = self.world.watchers.remove(at);
        self.ask_streams(watcher.stream, cancel(watcher.id));
        let step = Step { who: Who::Nobody, act: Act::Cancel(watcher.stream, watcher.id) };
        self.ended(&step, watcher.stream, watcher.id).await
    }

    fn ask_streams(&self, stream: usize, request: RequestUnion) {
        for side in [&self.ours, &self.theirs] {
            side.streams[stream].ask(request.clone());
        }
    }

    async fn progress(&mut self, step: &Step, stream: usize) -> Result<(), Difference> {
        self.settle().await?;
        // Only the member knows whether these watchers have caught up.
        let late = |watcher: &Watcher| watcher.stream == stream && watcher.past;
        while self.world.watchers.iter().any(late) {
            self.cancel(late).await?;
        }
        self.ask_streams(stream, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let told = rules::progress_is_told(&self.world, stream);
        if !told {
            // A later write must not overtake the request, or it might be answered after all. The
            // refusal of a watcher shows that the member has read it.
            let refused = pb::WatchCreateRequest { start_revision: -1, ..Default::default() };
            self.ask_streams(stream, RequestUnion::CreateRequest(refused));
        }
        let awaited = |reply: &pb::WatchResponse| (reply.created, reply.canceled) == (!told, !told);
        let theirs = self.theirs.reply(stream, awaited).await;
        let ours = self.ours.reply(stream, awaited).await;
        if ours != theirs || ours.is_err() {
            return Err(self.difference("progress".to_string(), step, &ours, &theirs));
        }
        Ok(())
    }

    /// Compares the events of all watchers.
    pub async fn settle(&mut self) -> Result<(), Difference> {
        for at in 0..self.world.watchers.len() {
            let Watcher { stream, id, from, past, .. } = self.world.watchers[at];
            let count = self.world.watched(&self.world.watchers[at].request, from);
            let (ours, mut theirs) = tokio::join!(
                self.ours.watched(stream, id, count),
                self.theirs.watched(stream, id, count)
            );
            if let Ok([first, ..]) = theirs.as_deref_mut() {
                let (other, watcher) = (self.setting.kinds[1], &self.world.watchers[at]);
                rules::rewrite_first_events(other, watcher, &self.world, first);
            }
            let ours = ours.map(|told| if past { flat(told) } else { told });
            let theirs = theirs.map(|told| if past { flat(told) } else { told });
            let watcher = &mut self.world.watchers[at];
            if ours != theirs || ours.is_err() {
                let request = watcher.request.clone();
                let step = Step { who: Who::Nobody, act: Act::Watch(stream, request) };
                return Err(self.difference("events".to_string(), &step, &ours, &theirs));
            }
            watcher.told |= count > 0;
            watcher.from = from.max(self.world.revision + 1);
        }
        for stream in 0..STREAMS {
            let [ours, theirs] =
                [&self.ours, &self.theirs].map(|side| &side.streams[stream].replies);
            if !ours.is_empty() || !theirs.is_empty() {
                let step = Step { who: Who::Nobody, act: Act::Progress(stream) };
                return Err(self.difference("unasked".to_string(), &step, ours, theirs));
            }
        }
        Ok(())
    }

    /// Waits for running compactions, because the hash of keys covers revisions that a compaction
    /// has not dropped yet. A physical compaction that is refused still waits for the running ones.
    async fn wait_for_compaction(&mut self) {
        let request = pb::CompactionRequest { revision: self.world.compacted, physical: true };
        let call = Call::Compact(request);
        // A call that is refused for its token does not wait.
        let who = if self.world.secured { ROOT } else { Who::Nobody };
        let answers = tokio::join!(self.ours.ask(who, &call), self.theirs.ask(who, &call));
        assert!(answers.0.is_err() && answers.1.is_err(), "{answers:?}");
        self.world.compacting = false;
    }

    async fn forget_tokens(&mut self) -> Result<(), Difference> {
        self.ours.forget_tokens();
        self.theirs.forget_tokens();
        self.world.forget_tokens();
        if self.world.secured { self.log_in().await } else { Ok(()) }
    }

    /// Logs in as root, the user that the tests act with.
    async fn log_in(&mut self) -> Result<(), Difference> {
        let call = Call::Authenticate(pb::AuthenticateRequest {
            name: "root".into(),
            password: password("root"),
        });
        let step = Step { who: Who::Nobody, act: Act::Call(call.clone()) };
        let replies = self.compare(std::slice::from_ref(&step)).await?;
        let Some(Some(reply)) = replies.first() else {
            // Only where steps were left out that gave root this password.
            return Err(self.difference("root".to_string(), &step, &replies, &replies));
        };
        self.world.learn(&call, reply);
        Ok(())
    }

    fn difference(
        &self,
        class: String,
        step: &Step,
        ours: &impl std::fmt::Debug,
        theirs: &impl std::fmt::Debug,
    ) -> Difference {
        let [mut ours, mut theirs] = [format!("{ours:?}"), format!("{theirs:?}")];
        let mut asked = format!("{step:?}");
        for text in [&mut asked, &mut ours, &mut theirs] {
            if let Some((end, _)) = text.char_indices().nth(3000) {
                text.truncate(end);
                text.push_str("...");
            }
        }
        let kinds = self.setting.kinds;
        let text = format!(
            "{asked}\n{:?} says:\n  {ours}\n{:?} says:\n  {theirs}\n\
             The end of their logs:\n{}\n--\n{}",
            kinds[0],
            kinds[1],
            self.ours.log(),
            self.theirs.log(),
        );
        Difference { class, text }
    }
}

fn cancel(watch_id: i64) -> RequestUnion {
    RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })
}

fn answer(reply: Result<pb::WatchResponse, String>) -> Answer {
    reply.map(Reply::Watch).map_err(|text| (Code::Unknown, text))
}

/// All events in one response.
fn flat(told: Vec<pb::WatchResponse>) -> Vec<pb::WatchResponse> {
    let events = told.into_iter().flat_map(|response| response.events).collect();
    vec![pb::WatchResponse { events, ..Default::default() }]
}
