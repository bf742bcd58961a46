//! A connection at the desk: its socket, the bytes that wait in each direction, and its open call.
//!
//! **Invariant**: after [`Seat::settle`], something will wake the seat: its open call, its socket, or the seat itself.

use std::io;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::LocalBoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use super::crowd::Tally;
use super::guest::Guest;
use super::rest::Rest;
use crate::transport::budget::{self, Account, Charge};
use crate::transport::http::v2::reply::Answer;
use crate::transport::http::v2::write::{Write, Written};
use crate::transport::socket::Stream;

/// Where a connection goes back to its task, or why it has ended.
pub type Back = oneshot::Sender<io::Result<Rest<Stream>>>;

/// A connection on its way to the desk.
pub struct Arrival {
    pub stream: Stream,
    pub account: Arc<Account>,
    pub guest: Arc<Guest>,
    pub back: Back,
}

/// An open call.
pub enum Work<'m> {
    Write(Write<'m>),
    Read(LocalBoxFuture<'m, Answer>),
}

/// What a call has come to.
pub enum Done {
    Written(Written),
    Answered(Answer),
}

/// A connection.
pub struct Seat<'m> {
    stream: Stream,
    guest: Arc<Guest>,
    waker: Waker,
    pub account: Arc<Account>,
    pub tally: Tally,
    /// The bytes that were read and are not answered yet, between two turns.
    unread: Vec<u8>,
    for_unread: Charge,
    /// Whether the unread bytes are less than a request.
    pub lacks_bytes: bool,
    /// Replies that the socket has not taken whole, with the number of bytes that it has taken.
    unsent: Option<(Vec<u8>, usize)>,
    /// It ends whenever replies have left whole: this is how the budget learns that the client reads.
    for_replies: Charge,
    call: Option<(Work<'m>, budget::Call)>,
    /// Whether a reply has told the client that the connection ends. No request behind it is done.
    is_closing: bool,
    back: Back,
}

/// Why a seat has nothing more to do at the desk.
pub enum Leaves {
    /// The HTTP library goes on with the connection.
    ToLibrary,
    Failed(io::Error),
}

/// What a seat brings to a turn.
pub enum Brought {
    Nothing,
    Requests,
    Done(Done),
}

impl<'m> Seat<'m> {
    /// The seat with this number.
    pub fn new(Arrival { stream, account, guest, back }: Arrival, number: usize) -> Self {
        guest.sit(number);
        Seat {
            stream,
            waker: guest.clone().into(),
            guest,
            for_unread: account.hold(0),
            for_replies: account.hold(0),
            account,
            tally: Tally::default(),
            unread: Vec::new(),
            lacks_bytes: true,
            unsent: None,
            call: None,
            is_closing: false,
            back,
        }
    }

    /// Goes on with what the seat has waited for. Requests are moved into `requests`, which is empty. `scratch` is room for
    /// a read.
    ///
    /// # Errors
    /// If the seat is to leave.
    pub fn bring(&mut self, requests: &mut Vec<u8>, scratch: &mut [u8]) -> Result<Brought, Leaves> {
        if self.guest.is_gone() {
            return Err(Leaves::Failed(io::ErrorKind::ConnectionAborted.into()));
        }
        if let Some((replies, sent)) = self.unsent.take() {
            self.send(&mut { replies }, sent)?;
        }
        if self.call.is_some() {
            return Ok(self.poll_call().map_or(Brought::Nothing, Brought::Done));
        }
        if self.unsent.is_some() {
            return Ok(Brought::Nothing);
        }
        let arrived = if self.lacks_bytes { self.read(scratch)? } else { &[] };
        if self.lacks_bytes {
            return Ok(Brought::Nothing);
        }
        if !self.unread.is_empty() {
            *requests = take(&mut self.unread);
        }
        requests.extend_from_slice(arrived);
        Ok(Brought::Requests)
    }

    /// Opens a call. The answer is there if the call has ended at once.
    pub fn begin(&mut self, work: Work<'m>, call: budget::Call) -> Option<Done> {
        self.guest.note_use(false);
        self.call = Some((work, call));
        self.poll_call()
    }

    fn poll_call(&mut self) -> Option<Done> {
        let cx = &mut Context::from_waker(&self.waker);
        let done = match &mut self.call.as_mut()?.0 {
            Work::Write(write) => Pin::new(write).poll(cx).map(Done::Written),
            Work::Read(read) => read.as_mut().poll(cx).map(Done::Answered),
        };
        let Poll::Ready(done) = done else { return None };
        self.call = None;
        Some(done)
    }

    /// Notes a reply. Answers whether it is the last, because the connection is to end.
    pub fn note_reply(&mut self) -> bool {
        self.is_closing = self.guest.leaves();
        self.is_closing
    }

    /// Whether the last reply was made.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Whether the connections of the port hold too much.
    pub fn is_crowded(&self) -> bool {
        self.account.budget().is_crowded()
    }

    /// Charges so many bytes of replies until they have left.
    pub fn charge_replies(&mut self, bytes: usize) {
        self.for_replies.set(bytes);
    }

    /// Takes back the requests that it has brought, of which so many bytes are answered. `requests` is empty afterwards.
    pub fn keep(&mut self, requests: &mut Vec<u8>, answered: usize) {
        if answered == requests.len() {
            self.lacks_bytes = true;
        } else if answered == 0 && requests.capacity() <= 2 * requests.len() {
            // A long request that comes in parts is not copied for each.
            self.unread = take(requests);
        } else {
            self.unread = requests[answered..].to_vec();
        }
        requests.clear();
    }

    /// Ends the seat's turn: sends `replies`, which is empty afterwards, and prepares the next turn.
    ///
    /// # Errors
    /// If the seat is to leave.
    pub fn settle(&mut self, replies: &mut Vec<u8>, scratch: &mut [u8]) -> Result<(), Leaves> {
        if self.is_closing {
            (self.unread, self.lacks_bytes) = (Vec::new(), true);
        }
        if !replies.is_empty() {
            self.send(replies, 0)?;
        }
        if self.call.is_none() && self.unsent.is_none() {
            // As a rule this finds nothing and makes no system call. It lets the socket wake the seat.
            if self.lacks_bytes {
                let arrived = self.read(scratch)?;
                self.unread.extend_from_slice(arrived);
            }
            if !self.lacks_bytes {
                self.waker.wake_by_ref();
            }
        }
        self.for_unread.set(self.unread.len());
        Ok(())
    }

    /// The bytes that have arrived, if any.
    fn read<'s>(&mut self, scratch: &'s mut [u8]) -> Result<&'s [u8], Leaves> {
        if self.guest.leaves() {
            return Err(Leaves::ToLibrary);
        }
        let (mut arrived, cx) = (ReadBuf::new(scratch), &mut Context::from_waker(&self.waker));
        match Pin::new(&mut self.stream).poll_read(cx, &mut arrived) {
            Poll::Pending => Ok(&[]),
            Poll::Ready(Err(error)) => Err(Leaves::Failed(error)),
            Poll::Ready(Ok(())) if arrived.filled().is_empty() => Err(Leaves::ToLibrary),
            Poll::Ready(Ok(())) => {
                self.lacks_bytes = false;
                let length = arrived.filled().len();
                Ok(&scratch[..length])
            }
        }
    }

    /// Sends replies from the byte `sent` on. If the socket does not take all, the seat keeps them. `replies` is empty
    /// afterwards.
    fn send(&mut self, replies: &mut Vec<u8>, mut sent: usize) -> Result<(), Leaves> {
        let cx = &mut Context::from_waker(&self.waker);
        match poll_send(Pin::new(&mut self.stream), cx, replies, &mut sent) {
            Poll::Ready(done) => {
                replies.clear();
                self.for_replies.set(0);
                done.map_err(Leaves::Failed)?;
            }
            Poll::Pending => {
                self.for_replies.set(replies.len());
                self.unsent = Some((take(replies), sent));
            }
        }
        self.guest.note_use(self.unsent.is_some());
        Ok(())
    }

    /// Gives the connection back to its task, or closes it.
    pub fn leave(self, why: Leaves) {
        let back = match why {
            Leaves::ToLibrary if self.is_closing => Ok(Rest::new(self.unread, self.stream).ended()),
            Leaves::ToLibrary => Ok(Rest::new(self.unread, self.stream)),
            Leaves::Failed(error) => Err(error),
        };
        // The task may have ended.
        self.back.send(back).ok();
    }
}

fn poll_send(
    mut stream: Pin<&mut Stream>,
    cx: &mut Context<'_>,
    bytes: &[u8],
    sent: &mut usize,
) -> Poll<io::Result<()>> {
    while *sent < bytes.len() {
        match ready!(stream.as_mut().poll_write(cx, &bytes[*sent..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            taken => *sent += taken,
        }
    }
    stream.poll_flush(cx)
}
