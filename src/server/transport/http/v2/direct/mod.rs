//! Answers plain requests for keys without the HTTP library, which takes several times as long as the request itself.
//!
//! [`Direct::serve`] reads a connection as long as its requests are plain (`request.rs`). Everything else is left to the
//! library: the first request that is not plain, all that follow on the same connection, and the connection's end. So each
//! rule of the library still holds, and a client sees no difference.

mod request;
mod rest;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use http::{Method, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::sleep;

pub use self::rest::Rest;

use self::request::{Known, Next, Request};
use super::call::{Call, Operation};
use super::form::{Form, unescape};
use super::reply::{Answer, Place};
use super::{Admission, cleaned, keys};
use crate::core::v2::{Code, Error, Guard, Moment};
use crate::transport::access::Access;
use crate::transport::aside::Aside;
use crate::transport::budget::{self, Account};

/// Replies up to this size are not charged to the connection's account: every connection has as much in flight.
const SMALL: usize = 1 << 10;
/// A buffer that has grown beyond this size is not kept for the next request.
const KEPT_MAX: usize = 4 << 10;
/// Bytes that are read at a time.
const READ_MAX: usize = 16 << 10;
/// Replies to requests that came together are sent together, up to so many bytes.
const REPLIES_MAX: usize = 64 << 10;
/// The nanoseconds of a second.
const SECOND: i64 = 1_000_000_000;

thread_local! {
    /// Where the bytes of all sockets arrive, so that a silent connection has no buffer for them.
    static ARRIVALS: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_MAX]);
    /// Where the body of a reply is written before its length is known.
    static BODY: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// The head of the last request.
    static KNOWN: RefCell<Known> = RefCell::default();
    /// The second that the last reply was dated with, and its text.
    static DATE: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
}

/// How long a client may say nothing. It may take up to twice as long until the connection ends.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Before the first request.
    pub first: Duration,
    /// After a request.
    pub next: Duration,
}

/// Answers requests for keys on a port where every host and every origin is allowed.
pub struct Direct {
    access: Arc<Access>,
    admission: Arc<dyn Admission>,
    /// The header fields that all replies have.
    common: String,
}

impl Direct {
    /// The requests for keys that `access` lets in and `admission` allows.
    pub fn new(access: Arc<Access>, admission: Arc<dyn Admission>) -> Self {
        let common = format!(
            "content-type: application/json\r\n\
             x-etcd-cluster-id: {}\r\n\
             access-control-allow-methods: POST, GET, OPTIONS, PUT, DELETE\r\n\
             access-control-allow-origin: *\r\n\
             access-control-allow-headers: accept, content-type, authorization\r\n",
            access.member.cluster_id()
        );
        Direct { access, admission, common }
    }

    /// Answers the plain requests that a connection begins with. Answers the bytes that were read behind them: the HTTP
    /// library has to begin with these.
    ///
    /// When the connection is to end, the caller sets `leaves` and polls this again. Then this ends after the request at
    /// hand, or at once if there is none.
    ///
    /// # Errors
    /// If the connection fails, or the client is silent for longer than `patience`.
    pub async fn serve<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: &mut IO,
        account: &Arc<Account>,
        leaves: &Cell<bool>,
        patience: Patience,
    ) -> io::Result<Vec<u8>> {
        let was_used = Cell::new(false);
        let silence = pin!(async {
            sleep(patience.first).await;
            while was_used.take() {
                sleep(patience.next).await;
            }
        });
        let mut silence = Aside::new(silence);
        let (mut unread, mut replies) = (Vec::new(), Vec::new());
        // How many of the unread bytes are answered, and whether all of that was done in this turn of the thread's loop.
        let (mut answered, mut is_quick) = (0, true);
        loop {
            let next = KNOWN.with_borrow_mut(|known| request::next(&unread[answered..], known));
            match next {
                Next::Request(request)
                    if replies.len() < REPLIES_MAX
                        && self.answer_at_once(&request, account, &mut replies) =>
                {
                    answered += request.length;
                    was_used.set(true);
                    continue;
                }
                // Replies that are ready leave first.
                _ if !replies.is_empty() => {}
                Next::Request(request) => {
                    let Some((call, open)) = self.admit(&request, account) else {
                        return Ok(unread.split_off(answered));
                    };
                    answered += request.length;
                    was_used.set(true);
                    let answer = match call {
                        Ok(call) => keys::answer(&self.access.member, &request.method, call).await,
                        Err(refusal) => Err(refusal),
                    };
                    let answer = answer.unwrap_or_else(Answer::from);
                    self.write(&mut replies, &answer, self.access.member.moment());
                    drop(open);
                    is_quick = false;
                }
                Next::Part => {}
                Next::Other => return Ok(unread.split_off(answered)),
            }
            unread.drain(..std::mem::take(&mut answered));
            if replies.is_empty() {
                // The begin of a request is charged until its end has come.
                let charge = (!unread.is_empty()).then(|| account.hold(unread.len()));
                let read = poll_fn(|cx| poll_more(io, cx, &mut unread, &mut silence, leaves));
                let has_more = read.await?;
                drop(charge);
                if !has_more {
                    return Ok(unread);
                }
                continue;
            }
            if std::mem::replace(&mut is_quick, true) {
                // All connections with requests are read first. So their clients wake up once for all replies.
                let_others_go().await;
            }
            let charge = (replies.len() > SMALL).then(|| account.hold(replies.len()));
            io.write_all(&replies).await?;
            io.flush().await?;
            drop(charge);
            replies.clear();
            for buffer in [&mut unread, &mut replies] {
                if buffer.capacity() > KEPT_MAX {
                    buffer.shrink_to(0);
                }
            }
        }
    }

    /// Whether requests are answered here at the moment. Otherwise more has to be decided than is decided here.
    fn is_open(&self, account: &Account) -> bool {
        self.admission.is_open() && !account.budget().is_crowded()
    }

    /// Answers a get of a file without parameters: clients ask for little else. The answer is `false` for anything else.
    fn answer_at_once(&self, request: &Request<'_>, account: &Account, out: &mut Vec<u8>) -> bool {
        let Request { method, key, query, .. } = request;
        if method != Method::GET || !query.is_empty() || key.contains(&b'%') {
            return false;
        }
        let now = self.access.member.moment();
        if !self.is_open(account) {
            return false;
        }
        let written = BODY.with_borrow_mut(|body| {
            let (index, place) = keys::file(&self.access.member, key, now, body)?;
            let (status, place) = (StatusCode::OK, Some(place));
            let answer = Answer { status, index, place, body: std::mem::take(body) };
            self.write(out, &answer, now);
            *body = answer.body;
            body.clear();
            body.shrink_to(READ_MAX);
            Some(())
        });
        if written.is_some() {
            account.note_call(now.0 / SECOND);
        }
        written.is_some()
    }

    /// The call in a request, or why it is refused. `None` if more has to be decided about it than is decided here.
    fn admit(
        &self,
        request: &Request<'_>,
        account: &Arc<Account>,
    ) -> Option<(Result<Call, Error>, budget::Call)> {
        if !self.is_open(account) {
            return None;
        }
        let mut key = Cow::Borrowed(request.key);
        if key.contains(&b'%') {
            key = unescape(request.key, false).ok()?;
            // The client is sent to the clean path.
            if cleaned(&key).is_some() {
                return None;
            }
        }
        let member = &self.access.member;
        let form = Form::parse(request.form, request.query);
        let call = form.map_err(|cause| Error::of_request(Code::InvalidForm, cause));
        let call = call.and_then(|form| Call::parse(&request.method, &key, &form, member.moment()));
        if matches!(&call, Ok(Call { operation: Operation::Watch { .. }, .. }))
            || call.is_ok() && keys::guard(member) == Guard::On
        {
            return None;
        }
        Some((call, account.call()?))
    }

    /// Writes a reply as the HTTP library does.
    fn write(&self, out: &mut Vec<u8>, answer: &Answer, now: Moment) {
        let Answer { status, index, place, body } = answer;
        let number = |out: &mut Vec<u8>, name: &[u8], value: u64| {
            out.extend_from_slice(name);
            out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
        };
        out.reserve(512 + body.len());
        match *status {
            StatusCode::OK => out.extend_from_slice(b"HTTP/1.1 200 OK"),
            _ => {
                number(out, b"HTTP/1.1 ", status.as_u16().into());
                out.push(b' ');
                out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
            }
        }
        number(out, b"\r\nx-etcd-index: ", *index);
        if let Some(Place { index, term }) = *place {
            number(out, b"\r\nx-raft-index: ", index);
            number(out, b"\r\nx-raft-term: ", term);
        }
        number(out, b"\r\ncontent-length: ", body.len() as u64);
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(self.common.as_bytes());
        write_date(out, now);
        out.extend_from_slice(body);
    }
}

/// Lets all tasks of this thread go first that are ready now.
async fn let_others_go() {
    let mut have_gone = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut have_gone, true) {
            return Poll::Ready(());
        }
        // This puts the task behind the others.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Reads more of a connection. The answer is `false` if nothing more comes, or the connection is to end.
fn poll_more<IO: AsyncRead + Unpin>(
    io: &mut IO,
    cx: &mut Context<'_>,
    unread: &mut Vec<u8>,
    silence: &mut (impl Future<Output = ()> + Unpin),
    leaves: &Cell<bool>,
) -> Poll<io::Result<bool>> {
    if leaves.get() {
        return Poll::Ready(Ok(false));
    }
    ARRIVALS.with_borrow_mut(|arrivals| {
        let mut arrived = ReadBuf::new(arrivals);
        match Pin::new(io).poll_read(cx, &mut arrived) {
            Poll::Ready(read) => {
                read?;
                unread.extend_from_slice(arrived.filled());
                Poll::Ready(Ok(!arrived.filled().is_empty()))
            }
            Poll::Pending => {
                Pin::new(silence).poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
            }
        }
    })
}

/// Writes the header field with the time, and ends the head.
fn write_date(out: &mut Vec<u8>, now: Moment) {
    let second = (now.0 / SECOND).max(0) as u64;
    DATE.with_borrow_mut(|(of, text)| {
        if *of != second || text.is_empty() {
            let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
            (*of, *text) = (second, format!("date: {date}\r\n\r\n"));
        }
        out.extend_from_slice(text.as_bytes());
    });
}

#[cfg(test)]
mod tests;
