//! Ends the open connections of certificates that a new revocation list names.
//!
//! The mark is checked below TLS, at each read and write. So it covers every protocol on the
//! connection, also after an upgrade to a WebSocket.
//!
//! Only a revocation ends a connection. An expiry, a replaced CA and a list that cannot be read do
//! not, because they would drop all clients at once.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Context;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::crl::RevocationLists;
use super::verify::{ClientVerifier, common_name};

/// A connection whose client has shown a certificate.
pub(super) struct OpenConnection {
    chain: Vec<CertificateDer<'static>>,
    verifier: Arc<ClientVerifier>,
    verified_at: UnixTime,
    is_revoked: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl OpenConnection {
    pub(super) fn check_read(&self, cx: &Context<'_>) -> io::Result<()> {
        self.check(&self.reader, cx)
    }

    pub(super) fn check_write(&self, cx: &Context<'_>) -> io::Result<()> {
        self.check(&self.writer, cx)
    }

    fn check(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        match self.is_revoked.load(Ordering::Acquire) {
            true => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "certificate revoked")),
            false => Ok(()),
        }
    }

    fn end_if_in(&self, list: &RevocationLists) {
        if self.verifier.is_revoked_by(list, &self.chain, self.verified_at)
            && !self.is_revoked.swap(true, Ordering::AcqRel)
        {
            let name = self.chain.first().and_then(common_name);
            tracing::warn!("common-name" = name, "closed the connection of a revoked certificate");
            self.reader.wake();
            self.writer.wake();
        }
    }
}

/// The connections of a server that has a revocation list.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    list: Arc<RevocationLists>,
    all: Vec<Weak<OpenConnection>>,
}

impl OpenConnections {
    /// Adds a connection that `verifier` has accepted. It counts until the result is dropped.
    pub(super) fn add(
        &self,
        chain: Vec<CertificateDer<'static>>,
        verifier: Arc<ClientVerifier>,
    ) -> Arc<OpenConnection> {
        let (is_revoked, reader, writer) = Default::default();
        let verified_at = UnixTime::now();
        let open =
            Arc::new(OpenConnection { chain, verifier, verified_at, is_revoked, reader, writer });
        let list = {
            let mut registry = self.0.lock();
            registry.all.push(Arc::downgrade(&open));
            registry.list.clone()
        };
        // The list may have changed during the handshake.
        if !open.verifier.has_list(&list) {
            open.end_if_in(&list);
        }
        open
    }

    /// Forgets the closed connections, and returns whether any is left.
    pub(super) fn prune(&self) -> bool {
        let all = &mut self.0.lock().all;
        all.retain(|open| open.strong_count() > 0);
        !all.is_empty()
    }

    /// Ends the connections that `list` revokes, now and when they are added.
    pub(super) fn enforce(&self, list: &Arc<RevocationLists>) {
        let all = {
            let mut registry = self.0.lock();
            if Arc::ptr_eq(&registry.list, list) {
                return;
            }
            registry.list = list.clone();
            registry.all.clone()
        };
        all.iter().filter_map(Weak::upgrade).for_each(|open| open.end_if_in(list));
    }
}
