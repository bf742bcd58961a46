//! Serves clients whose server name (SNI) is no host name, such as `localhost:2379`.
//!
//! Go accepts any name. rustls refuses such a ClientHello, and has no setting for that. A member
//! has one certificate and needs no name, so [`HelloFilter`] gives the extension a type that rustls
//! ignores. Both ends authenticate the bytes that the client has sent. So this connection gets a
//! [`provider`] whose transcript hashes change the type back, and no check is left out.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use rustls::crypto::{CipherSuiteCommon, CryptoProvider, aws_lc_rs, hash};
use rustls::pki_types::ServerName;
use rustls::{SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::open_connections::OpenConnection;

/// The length of a record's header.
const HEADER: usize = 5;
/// The maximum length of an unencrypted record's content.
const CONTENT_MAX: usize = 1 << 14;
const CHANGE_CIPHER_SPEC: u8 = 20;
const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: [u8; 2] = [0, 0];
/// An extension type from the range for private use.
const HIDDEN: [u8; 2] = [0xff, 0x51];

/// Consumes a field that begins with its length in `width` bytes, and returns its content.
fn field<'a>(rest: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = rest.split_off(..width)?.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
    rest.split_off(..length)
}

/// Returns the offset and the content of an extension, if `messages` begin with a whole ClientHello
/// that has it.
fn extension(mut messages: &[u8], wanted: [u8; 2]) -> Option<(usize, &[u8])> {
    messages = messages.strip_prefix(&[CLIENT_HELLO])?;
    let mut rest = field(&mut messages, 3)?;
    let end = 4 + rest.len();
    // These are the version, the random bytes, the session, the suites and the compressions.
    rest.split_off(..34)?;
    [1, 2, 1].into_iter().try_for_each(|width| field(&mut rest, width).map(drop))?;
    let mut list = field(&mut rest, 2).filter(|_| rest.is_empty())?;
    loop {
        let at = end - list.len();
        let (kind, content) = (list.split_off(..2)?, field(&mut list, 2)?);
        if kind == wanted {
            return Some((at, content));
        }
    }
}

/// Hides the server name of a ClientHello if rustls would refuse it, and returns whether it has.
pub fn hide(messages: &mut [u8]) -> bool {
    let odd = || {
        let (at, mut content) = extension(messages, SERVER_NAME)?;
        let name = field(&mut field(&mut content, 2)?.strip_prefix(&[0])?, 2)?;
        (ServerName::try_from(name).is_err() && extension(messages, HIDDEN).is_none()).then_some(at)
    };
    odd().map(|at| messages[at..at + 2].copy_from_slice(&HIDDEN)).is_some()
}

/// Undoes [`hide`].
pub fn as_sent(messages: &[u8]) -> Cow<'_, [u8]> {
    let mut sent = Cow::Borrowed(messages);
    if let Some((at, _)) = extension(messages, HIDDEN) {
        sent.to_mut()[at..at + 2].copy_from_slice(&SERVER_NAME);
    }
    sent
}

/// A hash function or a running hash that takes a ClientHello as it was sent. rustls passes each
/// ClientHello at the start of one call.
struct AsSent<T>(T);

impl hash::Hash for AsSent<&'static dyn hash::Hash> {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(AsSent(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> hash::Output {
        self.0.hash(&as_sent(data))
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> hash::HashAlgorithm {
        self.0.algorithm()
    }
}

impl hash::Context for AsSent<Box<dyn hash::Context>> {
    fn fork_finish(&self) -> hash::Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(AsSent(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> hash::Output {
        self.0.finish()
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(&as_sent(data));
    }
}

/// Returns `usual` with hashes for a connection whose server name is hidden.
pub(super) fn provider(usual: &CryptoProvider) -> CryptoProvider {
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
        let common = |usual: &CipherSuiteCommon| CipherSuiteCommon {
            hash_provider: Box::leak(Box::new(AsSent(usual.hash_provider))),
            ..*usual
        };
        Vec::from_iter(aws_lc_rs::ALL_CIPHER_SUITES.iter().map(|suite| match *suite {
            SupportedCipherSuite::Tls12(usual) => {
                let suite = Tls12CipherSuite { common: common(&usual.common), ..*usual };
                SupportedCipherSuite::Tls12(Box::leak(Box::new(suite)))
            }
            SupportedCipherSuite::Tls13(usual) => {
                let suite = Tls13CipherSuite { common: common(&usual.common), ..*usual };
                SupportedCipherSuite::Tls13(Box::leak(Box::new(suite)))
            }
        }))
    });
    let like = |usual: &SupportedCipherSuite| SUITES.iter().find(|it| it.suite() == usual.suite());
    let cipher_suites = usual.cipher_suites.iter().filter_map(like).copied().collect();
    CryptoProvider { cipher_suites, ..usual.clone() }
}

/// A client's connection, in whose ClientHellos an odd server name is hidden. A ClientHello that
/// spans several records passes unchanged.
pub struct HelloFilter<IO> {
    pub io: IO,
    /// The start of the record that is being received.
    partial: Vec<u8>,
    /// What rustls reads next.
    ready: Bytes,
    /// Whether another ClientHello that needs a change may follow.
    is_looking: bool,
    has_hidden: bool,
    /// Set after the handshake, if the client's certificate can be revoked.
    pub(super) open: Option<Arc<OpenConnection>>,
}

impl<IO> HelloFilter<IO> {
    pub(super) fn new(io: IO) -> Self {
        let (partial, ready) = Default::default();
        HelloFilter { io, partial, ready, is_looking: true, has_hidden: false, open: None }
    }

    pub(super) fn has_hidden(&self) -> bool {
        self.has_hidden
    }

    /// Returns the number of bytes that `partial` lacks. Whatever is no record of a handshake lacks
    /// none, so that rustls gets it at once.
    fn missing(&self) -> usize {
        let wanted = match self.partial[..] {
            [HANDSHAKE | CHANGE_CIPHER_SPEC, _, _, high, low, ..] => {
                let length = usize::from(u16::from_be_bytes([high, low]));
                HEADER + if length <= CONTENT_MAX { length } else { 0 }
            }
            _ => HEADER,
        };
        wanted - self.partial.len()
    }

    fn release(&mut self) {
        let mut record = std::mem::take(&mut self.partial);
        self.is_looking = match &mut record[..] {
            [HANDSHAKE, _, _, _, _, messages @ ..] => hide(messages),
            // It may precede the second ClientHello, which a server can ask for.
            [CHANGE_CIPHER_SPEC, ..] => self.has_hidden,
            _ => false,
        };
        self.has_hidden |= self.is_looking;
        self.ready = record.into();
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for HelloFilter<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.open.as_ref().map_or(Ok(()), |open| open.check_read(cx))?;
        while this.is_looking && this.ready.is_empty() {
            let mut space = [0; 2048];
            let missing = this.missing().min(space.len());
            let mut space = ReadBuf::new(&mut space[..missing]);
            ready!(Pin::new(&mut this.io).poll_read(cx, &mut space))?;
            this.partial.extend_from_slice(space.filled());
            if space.filled().is_empty() {
                (this.is_looking, this.ready) = (false, std::mem::take(&mut this.partial).into());
            } else if this.missing() == 0 {
                this.release();
            }
        }
        if this.ready.is_empty() {
            return Pin::new(&mut this.io).poll_read(cx, buf);
        }
        buf.put_slice(&this.ready.split_to(this.ready.len().min(buf.remaining())));
        if this.ready.is_empty() {
            // Frees the buffer, which a long-lived connection would keep.
            this.ready = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for HelloFilter<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.open.as_ref().map_or(Ok(()), |open| open.check_write(cx))?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.open.as_ref().map_or(Ok(()), |open| open.check_write(cx))?;
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
