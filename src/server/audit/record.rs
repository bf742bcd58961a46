//! Collects the facts about a request while it runs, and then writes them as an audit line.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::line::Line;
use super::queue::STRICT_WRITE_MAX;
use super::{AuditLog, Subject};

/// Determines whether a request is logged. A denied request is always logged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// Writes, logins and administrative calls, which are always logged.
    Always,
    /// Reads, which are logged with `--audit-log-reads`.
    Read,
    /// Keep-alives and health checks, which are not logged.
    Routine,
}

/// The result of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Ok,
    /// A stream has begun. A second line follows at its end.
    Started,
    /// Refused for its credentials or permissions.
    Denied,
    /// Any other error after which nothing was changed.
    Failed,
    /// The caller disconnected, or the request timed out. A write may still be applied.
    Unknown,
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Started => "started",
            Outcome::Denied => "denied",
            Outcome::Failed => "failed",
            Outcome::Unknown => "unknown",
        }
    }
}

/// The other end of a connection.
#[derive(Clone, Default, Debug)]
pub struct Client {
    /// The Common Name of its verified certificate.
    pub certificate: Option<Arc<str>>,
    /// `None` for a unix socket.
    pub address: Option<SocketAddr>,
}

/// The lines that have to be on disk before a request is acknowledged.
#[derive(Default)]
pub struct Unsynced(Vec<oneshot::Receiver<()>>);

impl Unsynced {
    /// Waits for the lines. Returns false if the disk has failed, or takes too long.
    pub async fn wait(self) -> bool {
        let all = futures_util::future::try_join_all(self.0);
        matches!(tokio::time::timeout(STRICT_WRITE_MAX, all).await, Ok(Ok(_)))
    }
}

/// The record of a request in flight. If it is dropped before [`Record::finish`], the line reports
/// that the caller has left.
pub struct Record {
    log: Arc<AuditLog>,
    service: &'static str,
    method: &'static str,
    class: Class,
    client: Client,
    /// The authenticated user.
    pub user: Option<String>,
    /// Whether the request is a step of another request, such as the transaction of a lock.
    pub is_internal: bool,
    pub subject: Subject,
    /// Whether the request may have had an effect.
    pub has_begun: bool,
    /// The store's revision before the request could take effect.
    pub revision_before: Option<i64>,
    is_finished: bool,
    /// A strict log has admitted the request, and so must not drop its lines.
    is_promised: bool,
    unsynced: Unsynced,
}

impl Record {
    pub fn new(
        log: &Arc<AuditLog>,
        (service, method): (&'static str, &'static str),
        class: Class,
        client: Client,
        subject: Subject,
    ) -> Self {
        Record {
            log: log.clone(),
            service,
            method,
            class,
            client,
            user: None,
            is_internal: false,
            subject,
            has_begun: false,
            revision_before: None,
            is_finished: false,
            is_promised: false,
            unsynced: Unsynced::default(),
        }
    }

    /// Whether the request is logged regardless of its result.
    pub fn is_logged(&self) -> bool {
        self.class == Class::Always || (self.class == Class::Read && self.log.has_reads)
    }

    /// Returns whether the request may run. While a strict log cannot write lines, it refuses
    /// requests and only counts them. Internal steps of an admitted request are never refused,
    /// because they include its cleanup.
    #[must_use]
    pub fn admit(&mut self) -> bool {
        self.is_promised = self.log.is_strict && self.is_logged();
        let is_checked = self.is_promised && !self.is_internal;
        self.is_finished = is_checked && !self.log.queue.admit();
        !self.is_finished
    }

    /// Writes the first line of a stream.
    pub fn start_stream(&mut self) {
        self.has_begun = true;
        self.write(Outcome::Started);
    }

    /// Writes the request's final line, unless the record is already finished.
    pub fn finish(&mut self, outcome: Outcome) {
        if !std::mem::replace(&mut self.is_finished, true) {
            if outcome == Outcome::Unknown {
                self.subject.lease_may_have_ended();
            }
            self.write(outcome);
        }
    }

    /// What a strict log has yet to sync of a change that has succeeded.
    pub fn unsynced(&mut self) -> Option<Unsynced> {
        (!self.unsynced.0.is_empty()).then(|| std::mem::take(&mut self.unsynced))
    }

    /// Ends the record without a line.
    pub fn discard(&mut self) {
        self.is_finished = true;
    }

    fn write(&mut self, outcome: Outcome) {
        if !self.is_logged() && outcome != Outcome::Denied {
            return;
        }
        let mut line = Line::new(&self.log.member, self.service, self.method);
        line.field("result", outcome.name());
        if let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) {
            line.text("user", user);
        }
        if let Some(name) = &self.client.certificate {
            line.text("certificate", name);
        }
        if let Some(address) = self.client.address {
            line.field("address", &SocketAddr::new(address.ip().to_canonical(), address.port()));
        }
        if self.is_internal {
            line.field("internal", &true);
        }
        if let Some(revision) = self.revision_before.filter(|_| outcome == Outcome::Unknown) {
            line.field("revision_before", &revision);
        }
        let with_compares = self.log.has_reads || outcome == Outcome::Denied;
        // A refused request has changed nothing, and must not be able to flood the log.
        let may_continue = matches!(outcome, Outcome::Ok | Outcome::Unknown);
        // The lines of inner steps precede that of their request.
        let is_awaited = self.is_promised
            && (self.class, outcome, self.is_internal) == (Class::Always, Outcome::Ok, false);
        self.subject.write(line, with_compares, may_continue, |line| match is_awaited {
            true => self.unsynced.0.push(self.log.queue.push_awaited(&line.end())),
            false => self.log.queue.push(&line.end(), self.is_promised),
        });
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if !self.is_finished {
            self.subject.text("error", "the caller has left, or the member stops");
            self.finish(if self.has_begun { Outcome::Unknown } else { Outcome::Failed });
        }
    }
}
