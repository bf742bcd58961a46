//! The HTTP/2 limits of members and proxies.
//!
//! h2 ends a connection with `ENHANCE_YOUR_CALM` when one of its counters overflows. Its defaults
//! suit browsers, while a client of etcd may open or cancel thousands of streams at once.
//!
//! | GOAWAY reason | what h2 counts | limit |
//! |---|---|---|
//! | `too_many_data_frames` | DATA frames below 256 bytes, without END_STREAM, that no service has read | at least [`STREAMS_MAX`] |
//! | `too_many_data_frames` | empty DATA frames, except the first empty frame of each stream | 100, fixed |
//! | `too_many_resets` | streams that the client has reset before hyper accepted them | [`STREAMS_MAX`] |
//! | `too_many_internal_resets` | stream errors and refused streams, over the connection's lifetime | [`STREAMS_MAX`] |
//! | `too_many_continuations`, `header_list_way_too_large` | the frames and bytes of a header block | derived from [`HEADER_LIST_MAX`] |
//!
//! hyper does not expose two settings of h2, so they are set through the values that h2 derives
//! them from:
//!
//! - The budget for short DATA frames is half the connection window.
//! - h2 remembers twice as many reset streams as may be open, for 5 s, and ignores frames that
//!   crossed the reset. This needs h2 0.4.21. An ignored short frame stays charged to the budget
//!   until larger frames make up for it.
//!
//! h2 reads everything available on a socket before any service runs. The
//! [`Guard`](crate::connection_guard::Guard) makes h2 yield, so that a burst alone does not hit a
//! limit.

use std::error::Error;
use std::io;
use std::net::SocketAddr;

use hyper_util::server::conn::auto;

/// The limit on open streams per connection when the configuration has etcd's default, which is
/// unlimited. A limit is needed because even an idle stream costs memory.
pub const STREAMS_MAX: u32 = 1 << 14;
/// The maximum size of a request's header list, in bytes. etcd allows 16 MiB per call, of which
/// clients use a small fraction.
pub const HEADER_LIST_MAX: u32 = 512 << 10;
/// The stream window, which bounds the bytes that the client has sent and no service has read.
const STREAM_WINDOW: u32 = 1 << 20;
/// The most that h2 charges for a short DATA frame.
const SHORT_FRAME_COST: u32 = 256;
/// The connection window: 8 MiB, so that every stream may have one short unread message.
const CONNECTION_WINDOW: u32 = 2 * SHORT_FRAME_COST * STREAMS_MAX;
/// Bytes of a response that h2 buffers for a client that does not read.
const SEND_BUFFER: usize = 400 << 10;

/// Sets the HTTP/2 limits of a server. The caller sets the timer and keepalive. A member overrides
/// the windows to suit its admission control.
///
/// `max_concurrent_streams` is the value of the flag, where `u32::MAX` stands for [`STREAMS_MAX`].
pub fn configure<E>(builder: &mut auto::Builder<E>, max_concurrent_streams: u32) {
    let streams = match max_concurrent_streams {
        u32::MAX => STREAMS_MAX,
        set => set,
    };
    builder
        .http2()
        .max_concurrent_streams(streams)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADER_LIST_MAX)
        // A client that gives up resets all its streams.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        // Without a limit, RST_STREAM frames would pile up for a client that does not read.
        .max_local_error_reset_streams(STREAMS_MAX as usize)
        .max_send_buf_size(SEND_BUFFER);
}

/// Logs the error with which hyper ended a connection. The level is warning if h2 closed the
/// connection for an exceeded limit or a protocol error, and debug if the client merely
/// disconnected.
pub fn log_connection_error(remote: Option<SocketAddr>, error: &(dyn Error + 'static)) {
    let remote = remote.map_or_else(String::new, |remote| remote.to_string());
    match std::iter::successors(Some(error), |&error| error.source())
        .find(|&error| is_goaway(error))
    {
        Some(reason) => tracing::warn!(
            "remote-addr" = remote,
            %reason,
            "closed an HTTP/2 connection whose client exceeded a limit or broke the protocol"
        ),
        None => tracing::debug!("remote-addr" = remote, %error, "connection ended"),
    }
}

/// Returns an error for a GOAWAY frame whose debug data names a limit. h2 omits that name from its
/// own error.
pub(crate) fn exceeded_limit(goaway_payload: &[u8]) -> Option<io::Error> {
    let name = goaway_payload.get(8..).filter(|name| !name.is_empty())?;
    Some(io::Error::new(io::ErrorKind::QuotaExceeded, String::from_utf8_lossy(name)))
}

fn is_goaway(error: &(dyn Error + 'static)) -> bool {
    error.downcast_ref::<h2::Error>().is_some_and(|error| error.is_go_away() && error.is_library())
        || error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::QuotaExceeded)
}
