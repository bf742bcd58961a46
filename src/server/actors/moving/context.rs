//! The context of an actor that moves between threads. That of actix is tied to a thread, because its timers and futures need
//! not be `Send`.

use std::collections::VecDeque;
use std::task::{self, Poll, Waker};
use std::time::Duration;

use actix::dev::channel::AddressReceiver;
use actix::dev::{Envelope, EnvelopeProxy, MessageResponse, OneshotSender, ToEnvelope};
use actix::{Actor, ActorContext, ActorState, Addr, Handler, Message};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

/// Something that the actor does later.
type Call<A> = Box<dyn FnOnce(&mut A, &mut MovingContext<A>) + Send>;

/// Names a timer, so that it can be cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timer(u64);

/// What an actor has put off.
pub struct MovingContext<A: Actor> {
    address: Addr<A>,
    /// An actor has only a few.
    timers: Vec<(Instant, Timer, Call<A>)>,
    last_timer: Timer,
    futures: Vec<BoxFuture<'static, Call<A>>>,
    notices: VecDeque<Call<A>>,
    /// The actor does nothing until this is over.
    #[cfg(test)]
    hang: Option<BoxFuture<'static, ()>>,
    is_stopped: bool,
}

impl<A: Actor<Context = Self>> MovingContext<A> {
    /// The address of the actor.
    pub fn address(&self) -> Addr<A> {
        self.address.clone()
    }

    /// Hands the actor this message at the end of the turn, when its mailbox is empty.
    pub fn notify<M>(&mut self, message: M)
    where
        A: Handler<M, Result = ()>,
        M: Message + Send + 'static,
    {
        self.notices.push_back(Box::new(|actor, ctx| actor.handle(message, ctx)));
    }

    /// Calls `call` after this time.
    pub fn run_later(
        &mut self,
        after: Duration,
        call: impl FnOnce(&mut A, &mut Self) + Send + 'static,
    ) -> Timer {
        self.run_at(later(Instant::now(), after), Box::new(call))
    }

    /// Calls `call` after each `interval`. Calls that were missed follow each other at once.
    pub fn run_interval(&mut self, interval: Duration, call: fn(&mut A, &mut Self)) {
        self.repeat(Instant::now(), interval, call);
    }

    fn repeat(&mut self, last: Instant, interval: Duration, call: fn(&mut A, &mut Self)) {
        let next = later(last, interval);
        let again = move |actor: &mut A, ctx: &mut Self| {
            ctx.repeat(next, interval, call);
            call(actor, ctx);
        };
        self.run_at(next, Box::new(again));
    }

    fn run_at(&mut self, time: Instant, call: Call<A>) -> Timer {
        self.last_timer.0 += 1;
        let behind = self.timers.partition_point(|(other, ..)| *other <= time);
        self.timers.insert(behind, (time, self.last_timer, call));
        self.last_timer
    }

    /// Drops a timer, unless it has run.
    pub fn cancel(&mut self, timer: Timer) {
        self.timers.retain(|(_, other, _)| *other != timer);
    }

    /// Runs `future` between messages, and then `call` with its output.
    pub fn spawn<T: Send + 'static>(
        &mut self,
        future: impl Future<Output = T> + Send + 'static,
        call: impl FnOnce(T, &mut A, &mut Self) + Send + 'static,
    ) {
        let then = |output| -> Call<A> { Box::new(|actor, ctx| call(output, actor, ctx)) };
        self.futures.push(future.map(then).boxed());
    }

    /// Lets the actor do nothing until `until` is over.
    #[cfg(test)]
    pub fn hang(&mut self, until: impl Future<Output = ()> + Send + 'static) {
        self.hang = Some(until.boxed());
    }
}

/// A setting may name a time that no clock reaches.
fn later(time: Instant, by: Duration) -> Instant {
    const YEARS: Duration = Duration::from_secs(30 * 365 * 86_400);
    time + by.min(YEARS)
}

impl<A: Actor> ActorContext for MovingContext<A> {
    /// No later message and no timer reaches the actor.
    fn stop(&mut self) {
        self.is_stopped = true;
    }

    fn terminate(&mut self) {
        self.stop();
    }

    fn state(&self) -> ActorState {
        if self.is_stopped { ActorState::Stopped } else { ActorState::Running }
    }
}

/// A message in the mailbox, and its caller if that waits for the result.
struct Letter<M: Message>(Option<(M, Option<OneshotSender<M::Result>>)>);

impl<A: Handler<M>, M: Message> EnvelopeProxy<A> for Letter<M> {
    fn handle(&mut self, actor: &mut A, ctx: &mut A::Context) {
        let (message, caller) = self.0.take().expect("a message is handled once");
        // As in actix, a message whose caller has given up is left out.
        if caller.as_ref().is_none_or(|caller| !caller.is_closed()) {
            actor.handle(message, ctx).handle(ctx, caller);
        }
    }
}

impl<A, M> ToEnvelope<A, M> for MovingContext<A>
where
    A: Actor<Context = Self> + Handler<M>,
    M: Message<Result: Send> + Send + 'static,
{
    fn pack(message: M, caller: Option<OneshotSender<M::Result>>) -> Envelope<A> {
        Envelope::with_proxy(Box::new(Letter(Some((message, caller)))))
    }
}

/// An actor of any type that takes turns.
pub(super) trait TakesTurns: Send {
    /// Handles the messages, then the timers and futures that are due, then the notices. Answers false if the actor has stopped.
    fn turn(&mut self) -> bool;
}

/// What asks for the next turn of an actor.
pub(super) struct Wakers {
    /// Of the mailbox and of the futures.
    pub(super) message: Waker,
    /// Gets the time of the first timer, for [`keep_time`].
    pub(super) timer: watch::Sender<Option<Instant>>,
}

/// Calls `ring` whenever the time in `first` has come.
pub(super) async fn keep_time(mut first: watch::Receiver<Option<Instant>>, ring: impl Fn()) {
    while first.changed().await.is_ok() {
        let Some(time) = *first.borrow_and_update() else { continue };
        match tokio::time::timeout_at(time, first.changed()).await {
            Ok(Ok(())) => first.mark_changed(),
            Ok(Err(_)) => return,
            Err(_) => ring(),
        }
    }
}

/// An actor with all that moves with it.
pub(super) struct Moving<A: Actor> {
    actor: A,
    ctx: MovingContext<A>,
    mailbox: AddressReceiver<A>,
    wakers: Wakers,
    /// The sleeps of futures belong to the actor's home thread, which outlives the actor.
    home: Handle,
}

impl<A: Actor<Context = MovingContext<A>>> Moving<A> {
    /// Starts `actor`. The calling thread is its home.
    pub(super) fn start(mut actor: A, mailbox: AddressReceiver<A>, wakers: Wakers) -> Self {
        let mut ctx = MovingContext {
            address: Addr::new(mailbox.sender()),
            timers: Vec::new(),
            last_timer: Timer(0),
            futures: Vec::new(),
            notices: VecDeque::new(),
            #[cfg(test)]
            hang: None,
            is_stopped: false,
        };
        actor.started(&mut ctx);
        Moving { actor, ctx, mailbox, wakers, home: Handle::current() }
    }

    /// Whether the actor may do the next thing.
    fn goes_on(&mut self) -> bool {
        #[cfg(test)]
        if let Some(hang) = &mut self.ctx.hang {
            if hang.poll_unpin(&mut task::Context::from_waker(&self.wakers.message)).is_pending() {
                return false;
            }
            self.ctx.hang = None;
        }
        !self.ctx.is_stopped
    }

    fn next_message(&mut self) -> Option<Envelope<A>> {
        match self.mailbox.poll_next_unpin(&mut task::Context::from_waker(&self.wakers.message)) {
            Poll::Ready(message) => message,
            Poll::Pending => None,
        }
    }

    /// Takes the first timer that is due, or a future that is over, or a notice. `now` is read once in a turn, so that an
    /// interval cannot keep the turn from ending.
    fn next_call(&mut self, now: &mut Option<Instant>) -> Option<Call<A>> {
        let MovingContext { timers, futures, notices, .. } = &mut self.ctx;
        if timers.first().is_some_and(|(time, ..)| time <= now.get_or_insert_with(Instant::now)) {
            return Some(timers.remove(0).2);
        }
        for at in 0..futures.len() {
            let _home = self.home.enter();
            let mut cx = task::Context::from_waker(&self.wakers.message);
            if let Poll::Ready(call) = futures[at].poll_unpin(&mut cx) {
                drop(futures.remove(at));
                return Some(call);
            }
        }
        notices.pop_front()
    }

    /// Asks for a turn at the time of the first timer.
    fn wind_up(&self) {
        let first = self.ctx.timers.first().map(|(time, ..)| *time);
        if first != *self.wakers.timer.borrow() {
            self.wakers.timer.send_replace(first);
        }
    }
}

impl<A: Actor<Context = MovingContext<A>> + Send> TakesTurns for Moving<A> {
    fn turn(&mut self) -> bool {
        let mut now = None;
        loop {
            if !self.goes_on() {
                return !self.ctx.is_stopped;
            }
            let Some(mut message) = self.next_message() else { break };
            message.handle(&mut self.actor, &mut self.ctx);
        }
        while !self.ctx.is_stopped
            && let Some(call) = self.next_call(&mut now)
        {
            call(&mut self.actor, &mut self.ctx);
        }
        self.wind_up();
        !self.ctx.is_stopped
    }
}
