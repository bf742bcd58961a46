//! Fuzzes a client's HTTP/2 connection through the guard, the `:authority` rewriter and the receive
//! window.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_net::connection_guard::{Guard, PING_INTERVAL_DEFAULT, Rules};
use quorate_net::receive_window::{Memory, ReceiveWindow};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

use super::heap::bounded;
use super::input::Input;
use super::scratch::block_on;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const RULES: Rules = Rules {
    handshake: Duration::from_secs(60),
    headers: Duration::from_secs(60),
    ping_interval: Some(PING_INTERVAL_DEFAULT),
};

/// Gives its bytes `step` at a time, then ends.
struct Parts<'a> {
    bytes: &'a [u8],
    step: usize,
}

impl AsyncRead for Parts<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (part, rest) =
            self.bytes.split_at(self.step.min(buf.remaining()).min(self.bytes.len()));
        buf.put_slice(part);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

/// The bytes of a client after the preface. The first byte says how they are cut. hyper must get
/// all of them, in whichever pieces they come. Only clients that break the rules for pings or
/// SETTINGS are cut off.
pub fn http2(data: &[u8]) {
    let mut input = Input(data);
    let step = usize::from(input.byte()) + 1;
    let bytes = [PREFACE, input.0].concat();
    assert!(
        block_on(through_wide_window(input.0, usize::MAX))
            == block_on(through_wide_window(input.0, step)),
        "it depends on the cuts"
    );
    let whole = bounded(data, 64, || block_on(through(&bytes, usize::MAX)));
    match (whole, block_on(through(&bytes, step))) {
        (Ok(whole), Ok(parts)) => {
            assert!(whole == parts, "it depends on the cuts");
            assert_eq!(whole.len(), bytes.len());
        }
        (Err(_), Err(_)) => {}
        (whole, parts) => panic!("whole: {whole:?}, in parts of {step}: {parts:?}"),
    }
}

async fn through(bytes: &[u8], step: usize) -> io::Result<Vec<u8>> {
    let mut guard = Guard::new(tokio::io::join(Parts { bytes, step }, tokio::io::sink()), &RULES);
    let mut all = Vec::new();
    guard.read_to_end(&mut all).await.map(|_| all)
}

struct Plenty;

impl Memory for Plenty {
    type Permit = ();

    fn take_long_request(&self) -> bool {
        true
    }

    fn is_free(&self) -> bool {
        true
    }

    fn try_permit(&self) -> Option<()> {
        Some(())
    }

    fn charge(&mut self, _: usize) {}
}

/// What h2 gets of `bytes` after stream 1 has used up its narrow window.
async fn through_wide_window(bytes: &[u8], step: usize) -> Vec<u8> {
    let (ack, headers) = (b"\0\0\0\x04\x01\0\0\0\0", b"\0\0\0\x01\x04\0\0\0\x01");
    let start = [PREFACE, ack, headers, b"\0\x04\0\0\0\0\0\0\x01", &[0; 1024]].concat();
    let client = tokio::io::join((&start[..]).chain(Parts { bytes, step }), tokio::io::sink());
    let (mut layer, mut all) = (ReceiveWindow::new(client, 1024, Plenty), Vec::new());
    {
        // Trailers behind deferred data wait without end here. Any other poll takes a byte at
        // least.
        let mut reading = std::pin::pin!(layer.read_to_end(&mut all));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        for _ in 0..=bytes.len() {
            if reading.as_mut().poll(&mut cx).is_ready() {
                break;
            }
        }
    }
    all
}
