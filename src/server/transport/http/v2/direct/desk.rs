//! The task that serves the plain requests of all connections of a thread.
//!
//! It takes up to [`GROUP`] connections at a time: it reads all of them, answers all, and writes to all. A system call
//! pushes code and data out of the processor's caches, so a request between two such calls takes several times as long as
//! in a row with others. The requests of a group also share a look at the clock and at the published state, and wait for
//! memory together.
//!
//! The requests of a connection are done in order. Each request but a get of a file is a *call*. A call begins when all
//! earlier replies have left, and the requests behind it wait for a later turn. So they see a state that was loaded after
//! its end.

use std::borrow::Cow;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use http::{Method, StatusCode};
use slab::Slab;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::Direct;
use super::crowd::Crowd;
use super::guest::{Visit, Woken};
use super::head::Heads;
use super::request::{self, Known, Next, Request};
use super::rest::Rest;
use super::seat::{Arrival, Brought, Done, Leaves, Seat, Work};
use crate::actors::spawn::{nap_when_idle, task};
use crate::core::v2::{Code, Error, Event, Guard, Moment, Path};
use crate::transport::budget::Account;
use crate::transport::http::v2::call::{Call, Operation};
use crate::transport::http::v2::cleaned;
use crate::transport::http::v2::form::{Form, unescape};
use crate::transport::http::v2::keys;
use crate::transport::http::v2::reply::{Answer, Place};
use crate::transport::http::v2::write::{Write, Written};
use crate::transport::socket::Stream;

/// The connections that are served together. The first waits for the reads of all, and their bytes should stay in the cache.
const GROUP: usize = 32;
/// Bytes that are read at a time.
const READ_MAX: usize = 16 << 10;
/// Replies to requests that came together are sent together, up to so many bytes.
const REPLIES_MAX: usize = 64 << 10;
/// A buffer that has grown beyond this size is not kept for the next group.
const KEPT_MAX: usize = 16 << 10;
/// After so much work, the thread looks at its other sockets and at its timers. A turn of a seat counts 1, and so does
/// each KiB of replies.
const WORK_MAX: usize = 256;
/// The nanoseconds of a second.
const SECOND: i64 = 1_000_000_000;

/// The way to a desk. The desk ends when it has no connections, and closes the channel.
struct Door {
    /// Only compared. The desk keeps the `Direct` alive, so no other has its address.
    of: *const Direct,
    arrivals: mpsc::UnboundedSender<Arrival>,
    woken: Arc<Woken>,
}

thread_local! {
    static DOORS: RefCell<Vec<Door>> = const { RefCell::new(Vec::new()) };
}

/// Brings a connection to this thread's desk of `direct`. The connection comes back through the channel.
pub fn bring(
    direct: &Arc<Direct>,
    stream: Stream,
    account: Arc<Account>,
) -> (Visit, oneshot::Receiver<io::Result<Rest<Stream>>>) {
    DOORS.with_borrow_mut(|doors| {
        doors.retain(|door| !door.arrivals.is_closed());
        let at = doors.iter().position(|door| door.of == Arc::as_ptr(direct));
        let at = at.unwrap_or_else(|| {
            doors.push(open(direct.clone()));
            doors.len() - 1
        });
        let (visit, (back, comes)) = (Visit::new(doors[at].woken.clone()), oneshot::channel());
        // This fails only at the thread's end.
        doors[at].arrivals.send(Arrival { stream, account, guest: Arc::clone(&visit), back }).ok();
        (visit, comes)
    })
}

fn open(direct: Arc<Direct>) -> Door {
    // Unbounded as a type: the port limits its connections.
    let (sender, arrivals) = mpsc::unbounded_channel();
    let woken = Arc::new(Woken::default());
    let door = Door { of: Arc::as_ptr(&direct), arrivals: sender, woken: woken.clone() };
    // The runtime's budget for a task would end among the connections of a group. The desk has its own.
    task(unconstrained(async move { Desk::new(&direct).run(arrivals, &woken).await }));
    door
}

/// What a seat has in a group. The buffers stay for the next group, so that an idle connection needs none.
#[derive(Default)]
struct Tray {
    seat: usize,
    /// `None` if the seat has brought no requests. Otherwise the bytes of them that are answered.
    answered: Option<usize>,
    requests: Vec<u8>,
    replies: Vec<u8>,
    step: Step,
}

impl Tray {
    /// Adds a reply.
    fn add(&mut self, answer: &Answer, heads: &Heads, seats: &mut Slab<Seat<'_>>) {
        let seat = &mut seats[self.seat];
        heads.write(&mut self.replies, answer, seat.note_reply());
        // At once, so that the other requests of the group find less room.
        if self.replies.len() > KEPT_MAX {
            seat.charge_replies(self.replies.len());
        }
    }
}

/// What comes next for a tray in this turn.
#[derive(Default)]
enum Step {
    #[default]
    Nothing,
    /// The next request, which may be a get of a file.
    Request,
    /// The next request, which is no such get.
    Call,
    Leaves(Leaves),
}

/// A request that the desk can do.
enum Asked {
    /// A get that is answered at once if the path is a file.
    Get(Path),
    Call(Result<Call, Error>),
}

struct Desk<'d> {
    direct: &'d Direct,
    seats: Slab<Seat<'d>>,
    crowd: Crowd,
    trays: Vec<Tray>,
    known: Known,
    heads: Heads,
    /// Where the bytes of all sockets arrive.
    scratch: Vec<u8>,
    /// Where the body of a reply is written before its length is known.
    body: Vec<u8>,
    /// Where the path and the value of a write are until it is proposed.
    room: BytesMut,
    /// The writes that have ended, each with its tray.
    written: Vec<(usize, Written)>,
    /// The gets of a round, and for each its tray and the length of its request.
    paths: Vec<Path>,
    gets: Vec<(usize, usize)>,
}

impl<'d> Desk<'d> {
    fn new(direct: &'d Direct) -> Self {
        Desk {
            direct,
            seats: Slab::new(),
            crowd: Crowd::new(Instant::now()),
            trays: Vec::new(),
            known: Known::default(),
            heads: Heads::new(direct.access.member.cluster_id()),
            scratch: vec![0; READ_MAX],
            body: Vec::new(),
            room: BytesMut::new(),
            written: Vec::new(),
            paths: Vec::new(),
            gets: Vec::new(),
        }
    }

    /// Serves the connections that arrive, until none is left.
    async fn run(&mut self, mut arrivals: mpsc::UnboundedReceiver<Arrival>, woken: &Woken) {
        let (mut seats, mut work) = (Vec::new(), 0);
        loop {
            let has_seats = poll_fn(|cx| {
                while let Poll::Ready(Some(arrival)) = arrivals.poll_recv(cx) {
                    let place = self.seats.vacant_entry();
                    let number = place.key();
                    place.insert(Seat::new(arrival, number));
                }
                if self.seats.is_empty() {
                    return Poll::Ready(false);
                }
                woken.poll_take(cx, &mut seats).map(|()| true)
            });
            if !has_seats.await {
                return;
            }
            let mut took = Duration::ZERO;
            for group in seats.chunks(GROUP) {
                let began = Instant::now();
                work += self.serve(group);
                took += began.elapsed();
                if work >= WORK_MAX {
                    work = 0;
                    tokio::task::yield_now().await;
                }
            }
            nap_when_idle(self.crowd.turn(seats.len(), took, Instant::now()));
        }
    }

    /// Gives these seats a turn. Answers the work, see [`WORK_MAX`].
    fn serve(&mut self, seats: &[usize]) -> usize {
        self.heads.date(self.direct.access.member.moment().0 / SECOND);
        let mut trays = std::mem::take(&mut self.trays);
        let mut used = 0;
        for &seat in seats {
            if trays.len() == used {
                trays.push(Tray::default());
            }
            used += usize::from(self.fill(&mut trays[used], used, seat));
        }
        let group = &mut trays[..used];
        self.answer_writes(group);
        self.answer_requests(group);
        self.body.shrink_to(KEPT_MAX);
        let bytes = group.iter().map(|tray| tray.replies.len()).sum::<usize>();
        for tray in group {
            self.settle(tray);
        }
        self.trays = trays;
        seats.len() + (bytes >> 10)
    }

    /// Puts what a seat brings on the tray with this number. The answer is `false` if the seat is empty.
    fn fill(&mut self, tray: &mut Tray, number: usize, seat: usize) -> bool {
        let Some(found) = self.seats.get_mut(seat) else { return false };
        tray.seat = seat;
        match found.bring(&mut tray.requests, &mut self.scratch) {
            Ok(Brought::Nothing) => {}
            Ok(Brought::Requests) => {
                self.crowd.count(&mut found.tally);
                (tray.answered, tray.step) = (Some(0), Step::Request);
            }
            Ok(Brought::Done(done)) => self.take(tray, number, done),
            Err(why) => tray.step = Step::Leaves(why),
        }
        true
    }

    /// Takes the end of a call.
    fn take(&mut self, tray: &mut Tray, number: usize, done: Done) {
        match done {
            Done::Written(written) => self.written.push((number, written)),
            Done::Answered(answer) => tray.add(&answer, &self.heads, &mut self.seats),
        }
    }

    fn answer_writes(&mut self, trays: &mut [Tray]) {
        if self.written.is_empty() {
            return;
        }
        Event::fetch(self.written.iter().filter_map(|(_, written)| written.event()));
        let (place, now) = (Place::now(&self.direct.access.member), Instant::now());
        for (tray, written) in self.written.drain(..) {
            let answer = written.answer(place, now, std::mem::take(&mut self.body));
            trays[tray].add(&answer, &self.heads, &mut self.seats);
            self.body = emptied(answer.body);
        }
    }

    /// Answers requests in rounds. A round has the next request of each tray.
    fn answer_requests(&mut self, trays: &mut [Tray]) {
        let has_more = |tray: &Tray| matches!(tray.step, Step::Request | Step::Call);
        if !trays.iter().any(has_more) {
            return;
        }
        let member = &self.direct.access.member;
        let (published, now) = (member.published(), member.moment());
        let (guard, tree) = (published.v2.guard(), published.v2.tree());
        // Otherwise more has to be decided than is decided here.
        let is_open = guard != Guard::On && self.direct.admission.is_open();
        let place = Some(Place { index: member.committed().0, term: published.term.0 });
        let (mut files, begun) = (0, Instant::now());
        while trays.iter().any(has_more) {
            for (number, tray) in trays.iter_mut().enumerate().filter(|(_, tray)| has_more(tray)) {
                self.next_request(tray, number, is_open.then_some(guard), (now, begun));
            }
            for ((tray, length), file) in self.gets.drain(..).zip(tree.files(&self.paths)) {
                let tray = &mut trays[tray];
                // Earlier replies of this round may have taken the room.
                let Some(file) = file.filter(|_| !self.seats[tray.seat].is_crowded()) else {
                    tray.step = Step::Call;
                    continue;
                };
                file.write_json(now, &mut self.body);
                let body = std::mem::take(&mut self.body);
                let answer = Answer { status: StatusCode::OK, index: tree.index(), place, body };
                tray.add(&answer, &self.heads, &mut self.seats);
                self.body = emptied(answer.body);
                let seat = &self.seats[tray.seat];
                seat.account.note_call(now.0 / SECOND);
                files += 1;
                let answered = tray.answered.get_or_insert(0);
                *answered += length;
                let has_room = tray.replies.len() < REPLIES_MAX && !seat.is_closing();
                if *answered < tray.requests.len() && has_room {
                    tray.step = Step::Request;
                }
            }
            self.paths.clear();
        }
        keys::count_files(member, guard, files);
        // Those that were refused, or done by another thread meanwhile.
        self.answer_writes(trays);
    }

    /// Adds the next request of a tray to the gets of the round, or begins its call. `guard` is `None` if no request may be
    /// answered here.
    fn next_request(
        &mut self,
        tray: &mut Tray,
        number: usize,
        guard: Option<Guard>,
        (now, begun): (Moment, Instant),
    ) {
        let may_be_file = matches!(std::mem::take(&mut tray.step), Step::Request);
        let (seat, answered) = (&mut self.seats[tray.seat], tray.answered.get_or_insert(0));
        let guard = guard.filter(|_| !seat.is_crowded());
        let asked = match request::next(&tray.requests[*answered..], &mut self.known) {
            Next::Part => return seat.lacks_bytes = true,
            Next::Request(request) => guard.and_then(|guard| {
                Some((asked(&request, may_be_file, now, &mut self.room)?, request, guard))
            }),
            Next::Other => None,
        };
        let (call, Request { method, length, .. }, guard) = match asked {
            Some((Asked::Get(path), request, _)) => {
                self.paths.push(path);
                return self.gets.push((number, request.length));
            }
            // Replies that are ready leave first.
            _ if !tray.replies.is_empty() => return,
            Some((Asked::Call(call), request, guard)) => (call, request, guard),
            None => return tray.step = Step::Leaves(Leaves::ToLibrary),
        };
        let Some(open) = seat.account.call() else {
            return tray.step = Step::Leaves(Leaves::ToLibrary);
        };
        *answered += length;
        let member = &self.direct.access.member;
        let work = match call {
            Ok(Call { operation: Operation::Write(request), is_short, .. }) => {
                Work::Write(Write::begin(member, &method, request, is_short, begun))
            }
            Ok(call) => {
                Work::Read(Box::pin(async move { keys::answer(member, &method, call).await }))
            }
            Err(refusal) => return tray.add(&refusal.into(), &self.heads, &mut self.seats),
        };
        keys::count_guard(member, guard, 1);
        if let Some(done) = seat.begin(work, open) {
            self.take(tray, number, done);
        }
    }

    /// Ends the turn of a tray's seat, and empties the tray.
    fn settle(&mut self, tray: &mut Tray) {
        let seat = &mut self.seats[tray.seat];
        if let Some(answered) = tray.answered.take() {
            seat.keep(&mut tray.requests, answered);
        }
        let settled = match std::mem::take(&mut tray.step) {
            Step::Leaves(why) => Err(why),
            _ => seat.settle(&mut tray.replies, &mut self.scratch),
        };
        if let Err(why) = settled {
            self.seats.remove(tray.seat).leave(why);
        }
        assert!(tray.replies.is_empty(), "a seat leaves only without replies");
        tray.requests.shrink_to(KEPT_MAX);
        tray.replies.shrink_to(KEPT_MAX);
    }
}

fn emptied(mut buffer: Vec<u8>) -> Vec<u8> {
    buffer.clear();
    buffer
}

/// What a request asks for. `None` if more has to be decided about it than is decided here.
fn asked(
    request: &Request<'_>,
    may_be_file: bool,
    now: Moment,
    room: &mut BytesMut,
) -> Option<Asked> {
    let mut key = Cow::Borrowed(request.key);
    if key.contains(&b'%') {
        key = unescape(request.key, false).ok()?;
        // The client is sent to the clean path.
        if cleaned(&key).is_some() {
            return None;
        }
    }
    if may_be_file && request.method == Method::GET && request.query.is_empty() {
        return Some(Asked::Get(Path::of_client(&key)));
    }
    // No earlier write still has a part of the room. So when it is used up, it begins again in the same memory.
    room.reserve(request.length);
    let form = Form::parse(request.form, request.query);
    let call = form.map_err(|cause| Error::of_request(Code::InvalidForm, cause));
    match call.and_then(|form| Call::parse(&request.method, &key, &form, now, room)) {
        Ok(Call { operation: Operation::Watch { .. }, .. }) => None,
        Ok(Call { operation: Operation::Get { with_quorum: false }, path, .. }) if may_be_file => {
            Some(Asked::Get(path))
        }
        call => Some(Asked::Call(call)),
    }
}
