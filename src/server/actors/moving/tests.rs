//! Tests with actors that do what their messages say.

use std::sync::atomic::AtomicBool;
use std::sync::mpsc;
use std::thread::ThreadId;
use std::time::Duration;

use actix::prelude::*;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Role::{Applier, Log, Raft};
use super::*;
use crate::actors::rig::PATIENCE;
use crate::actors::spawn::Arbiters;

/// Keeps the numbers that it is told to note.
#[derive(Default)]
struct Probe(Vec<u64>);

impl Actor for Probe {
    type Context = MovingContext<Self>;
}

type Work = dyn FnOnce(&mut Probe, &mut MovingContext<Probe>) + Send;

#[derive(Message)]
#[rtype(result = "()")]
struct Do(Box<Work>);

impl Handler<Do> for Probe {
    type Result = ();

    fn handle(&mut self, Do(work): Do, ctx: &mut Self::Context) {
        work(self, ctx);
    }
}

fn work(work: impl FnOnce(&mut Probe, &mut MovingContext<Probe>) + Send + 'static) -> Do {
    Do(Box::new(work))
}

fn note(number: u64) -> Do {
    work(move |probe, _| probe.0.push(number))
}

async fn noted(probe: &Addr<Probe>) -> Vec<u64> {
    let (tell, told) = oneshot::channel();
    probe.do_send(work(|probe, _| drop(tell.send(probe.0.clone()))));
    told.await.expect("the actor runs")
}

/// A team on three real threads.
#[derive(Clone)]
struct Three {
    actors: [Addr<Probe>; 3],
    homes: [ThreadId; 3],
    follow: Arc<AtomicBool>,
}

impl Three {
    fn run(test: impl FnOnce(&Three, &[Arbiter])) {
        actix::System::new().block_on(async {
            let (follow, mut arbiters) = (Arc::new(AtomicBool::new(true)), Arbiters::default());
            let asked = follow.clone();
            let threads = Role::ALL.map(|_| arbiters.start("team"));
            let team = Team::new(&threads[Raft as usize], move || asked.load(Ordering::Relaxed));
            let started = [Raft, Log, Applier].map(|role| {
                let (seat, (tell, told)) = (Seat::new(16), mpsc::channel());
                let actor = seat.addr();
                team.start(role, seat, &threads[role as usize], move || {
                    tell.send(std::thread::current().id()).unwrap();
                    Probe::default()
                });
                (actor, told.recv_timeout(PATIENCE).unwrap())
            });
            let homes = started.each_ref().map(|(_, home)| *home);
            test(&Three { actors: started.map(|(actor, _)| actor), homes, follow }, &arbiters.0);
            for arbiter in arbiters.0 {
                arbiter.stop();
                arbiter.join().unwrap();
            }
        });
    }

    /// Lets each actor of `way` wake the next. The last then tells on whose threads they have run, and calls `last`.
    fn send_along(
        &self,
        way: &'static [Role],
        (mut threads, tell): (Vec<Role>, mpsc::Sender<Vec<Role>>),
        last: impl FnOnce() + Send + 'static,
    ) {
        let Some((first, rest)) = way.split_first() else {
            tell.send(threads).unwrap();
            return last();
        };
        let three = self.clone();
        self.actors[*first as usize].do_send(work(move |_, _| {
            let is_here = |home: &Role| three.homes[*home as usize] == std::thread::current().id();
            threads.extend(Role::ALL.into_iter().find(is_here));
            three.send_along(rest, (threads, tell), last);
        }));
    }

    /// The threads of `way`. Its last actor blocks until the second value is dropped.
    fn block_after(&self, way: &'static [Role]) -> (Vec<Role>, mpsc::Sender<()>) {
        let ((tell, told), (resume, until)) = (mpsc::channel(), mpsc::channel());
        self.send_along(way, (Vec::new(), tell), move || until.recv().unwrap_or(()));
        (told.recv_timeout(PATIENCE).expect("an actor gets no turn"), resume)
    }

    fn threads_of(&self, way: &'static [Role]) -> Vec<Role> {
        self.block_after(way).0
    }

    /// As `block_after`, with all of `way` on the log's thread. An actor may still be in its last turn, so it takes some tries.
    fn block_the_logs_thread(&self, way: &'static [Role]) -> mpsc::Sender<()> {
        let tries = (0..10_000).map(|_| {
            std::thread::sleep(Duration::from_millis(1));
            self.block_after(way)
        });
        let mut together = tries.filter(|(threads, _)| threads.iter().all(|it| *it == Log));
        together.next().expect("the actors do not follow each other").1
    }
}

const PUT: &[Role] = &[Raft, Log, Raft, Applier];

#[test]
fn actors_that_do_not_follow_each_other_stay_at_home() {
    Three::run(|three, _| {
        three.follow.store(false, Ordering::Relaxed);
        for _ in 0..100 {
            assert_eq!(three.threads_of(PUT), PUT);
        }
    });
}

#[test]
fn a_long_apply_on_the_logs_thread_holds_up_neither_raft_nor_the_log() {
    Three::run(|three, _| {
        let _applying = three.block_the_logs_thread(PUT);
        assert_eq!(three.threads_of(&[Raft, Log, Raft])[..2], [Raft, Applier]);
    });
}

#[test]
fn a_disk_that_hangs_holds_up_neither_raft_and_its_timers_nor_the_applier() {
    Three::run(|three, _| {
        let (tell, told) = mpsc::channel();
        let (begun, has_begun) = oneshot::channel();
        three.actors[Raft as usize].do_send(work(|_, ctx| {
            ctx.spawn(has_begun, |_, _, ctx| {
                ctx.run_later(Duration::from_millis(1), move |_, _| tell.send(()).unwrap());
            });
        }));
        let _syncing = three.block_the_logs_thread(&[Raft, Log]);
        begun.send(()).unwrap();
        told.recv_timeout(PATIENCE).expect("raft does not tick");
        assert_eq!(three.threads_of(&[Raft, Applier]), [Raft, Applier]);
    });
}

#[test]
fn the_appliers_timers_run_while_the_disk_hangs_on_its_home() {
    Three::run(|three, _| {
        let applying = three.block_the_logs_thread(PUT);
        let (threads, _syncing) = three.block_after(&[Log]);
        assert_eq!(threads, [Applier]);
        drop(applying);
        let (tell, told) = mpsc::channel();
        three.actors[Applier as usize].do_send(work(|_, ctx| {
            ctx.run_later(Duration::from_millis(20), move |_, _| tell.send(()).unwrap());
        }));
        told.recv_timeout(PATIENCE).expect("the timer waits for the disk");
    });
}

#[test]
fn moves_lose_no_message_and_keep_their_order() {
    Three::run(|three, _| {
        let ((tell, told), mut sent, mut arrived) = (mpsc::channel(), 0, 0);
        let (ended, _ways) = mpsc::channel();
        // With few messages on their way, no later message makes up for a wake-up that is lost.
        for round in 0..5000 {
            three.follow.store(round % 10 > 0, Ordering::Relaxed);
            for _ in 0..=round % 4 {
                let tell = tell.clone();
                three
                    .send_along(PUT, (Vec::new(), ended.clone()), move || tell.send(sent).unwrap());
                sent += 1;
            }
            while arrived < sent {
                assert_eq!(told.recv_timeout(PATIENCE), Ok(arrived));
                arrived += 1;
            }
        }
    });
}

#[test]
fn an_actor_ends_with_its_home_and_the_others_go_on() {
    Three::run(|three, threads| {
        threads[Applier as usize].stop();
        let began = Instant::now();
        while three.actors[Applier as usize].connected() {
            assert!(began.elapsed() < PATIENCE, "the actor is still there");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(three.threads_of(&[Raft, Log]).len(), 2);
    });
}

/// Runs a test of a single actor. Time passes only while nothing else can happen.
fn with_probe(test: impl AsyncFnOnce(Addr<Probe>)) {
    actix::System::new().block_on(async {
        tokio::time::pause();
        let seat = Seat::new(16);
        let probe = seat.addr();
        let here = Arbiter::current();
        Team::new(&here, || false).start(Raft, seat, &here, Probe::default);
        tokio::time::timeout(PATIENCE, test(probe)).await.expect("the actor gets no turn");
    });
}

#[test]
fn a_notice_comes_after_all_messages_that_wait() {
    with_probe(async |probe| {
        probe.do_send(work(|_, ctx| ctx.notify(note(3))));
        probe.do_send(note(1));
        probe.send(note(2)).await.unwrap();
        assert_eq!(noted(&probe).await, [1, 2, 3]);
    });
}

#[test]
fn timers_run_at_their_times_without_a_message() {
    with_probe(async |probe| {
        let (began, (tell, told)) = (Instant::now(), oneshot::channel());
        let seconds = move || began.elapsed().as_secs();
        probe.do_send(work(move |_, ctx| {
            let note = move |probe: &mut Probe, _: &mut _| probe.0.push(seconds());
            ctx.run_later(Duration::from_secs(5), |probe, _| drop(tell.send(probe.0.clone())));
            ctx.run_later(Duration::MAX, note);
            ctx.run_later(Duration::from_secs(3), note);
            let first = ctx.run_later(Duration::from_secs(1), note);
            ctx.run_interval(Duration::from_secs(2), |probe, _| probe.0.push(0));
            ctx.cancel(first);
        }));
        assert_eq!((told.await.unwrap(), seconds()), (vec![0, 3, 0], 5));
    });
}

/// Raft counts its election timeout in ticks.
#[test]
fn an_interval_makes_up_for_the_calls_that_it_has_missed() {
    with_probe(async |probe| {
        let second = Duration::from_secs(1);
        let tick = |probe: &mut Probe, _: &mut _| probe.0.push(0);
        probe.send(work(move |_, ctx| ctx.run_interval(second, tick))).await.unwrap();
        tokio::time::advance(3 * second + second / 2).await;
        probe.send(note(1)).await.unwrap();
        assert_eq!(noted(&probe).await.len(), 4);
    });
}

#[test]
fn a_message_whose_caller_has_given_up_is_left_out() {
    with_probe(async |probe| {
        drop(probe.send(note(1)));
        probe.do_send(note(2));
        assert_eq!(noted(&probe).await, [2]);
    });
}

#[test]
fn nothing_reaches_an_actor_that_has_stopped() {
    with_probe(async |probe| {
        let (tell, told) = oneshot::channel();
        let stopped = probe.send(work(|_, ctx| {
            ctx.notify(work(|_, _| tell.send(()).unwrap()));
            ctx.stop();
        }));
        let later = probe.send(note(1));
        assert!(stopped.await.is_ok() && later.await.is_err() && told.await.is_err());
    });
}
