//! `quoratepb.Inspect`: lists and searches keys, and reports their sizes and past versions.
//!
//! Each call returns one page, which it reads in slices (bounded units of work) on the bulk lane.
//! Each slice checks the permission again. The server keeps no state between calls, so a client
//! that stops paging costs nothing. A cancelled call stops after its current slice.

mod scan;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::admission::top::Usage;
use quorate_core::admission::{Cost, Lane};
use quorate_core::auth::access::{AccessRequest, Operation};
use quorate_core::mvcc::ReadMode;
use quorate_inspect::page::{self, ListPage, SizesPage};
use quorate_inspect::span::Span;
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use self::scan::{KeyScan, Scan, VersionScan};
use super::call::{RequestContext, unary};
use crate::access::Access;
use crate::admission::memory_budget::Account;
use crate::admission::{flow_of, labels_of};
use crate::auth::identity::{Credentials, Principal};
use crate::status;

/// After this time a call returns what it has read so far, to stay well within client timeouts.
const CALL_TIME: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct Inspect(pub Arc<Access>);

/// An owned copy of a call's context, which can move to a reader thread.
struct Caller {
    access: Arc<Access>,
    credentials: Credentials<String>,
    account: Option<Arc<Account>>,
}

fn span_of(span: Option<&pb::Span>) -> Result<Span, Status> {
    let span = span.filter(|span| !span.key.is_empty());
    span.map(Span::from).ok_or_else(|| Status::invalid_argument("etcdserver: key is not provided"))
}

impl Caller {
    fn of<Q>(access: &Arc<Access>, request: &Request<Q>) -> Arc<Self> {
        let origin = RequestContext::of(request);
        let (credentials, account) = (origin.credentials().to_owned(), origin.account().cloned());
        Arc::new(Caller { access: access.clone(), credentials, account })
    }

    /// Runs `scan` over `span` until its page is complete or [`CALL_TIME`] has passed.
    async fn run<S: Scan>(
        self: Arc<Self>,
        principal: Principal,
        span: &Span,
        mut revision: i64,
        mut scan: S,
    ) -> Result<(S, Option<ResponseHeader>), Status> {
        let (member, account) = (&self.access.member, self.account.as_ref());
        let flow = flow_of(&principal, account.map(Arc::as_ref));
        let labels = labels_of(account, &span.from).with_user(principal.user());
        member.read_index().await?;
        if let Some(account) = account {
            account.wait_for_capacity().await;
        }
        let _memory = member.scheduler().replies.reserve(flow, page::BYTES_MAX).await;
        let (started, mut header) = (Instant::now(), None);
        loop {
            let (caller, principal, range) = (self.clone(), principal.clone(), span.range(0));
            let slice = move || {
                let Caller { access, credentials, .. } = &*caller;
                let (asked, mut cost) = (AccessRequest::Range(&range), Cost::default());
                let read = access.read(
                    &principal,
                    || credentials.borrowed(),
                    asked,
                    |now, values| {
                        let at = if revision <= 0 { now.store.revision() } else { revision };
                        now.store.check_readable(at)?;
                        let values = values.in_mode(ReadMode::KeepCache);
                        scan.step(&now.store, &values, at, &mut cost)?;
                        Ok((at, access.member.header_of(now)))
                    },
                );
                access.member.record_usage(&labels, Usage::more(cost));
                read.map(|read| (scan, read))
            };
            let read;
            (scan, read) = member.scheduler().read(Lane::Bulk, flow, slice).await?;
            (revision, header) = (read.0, header.or(read.1));
            if scan.is_complete() || started.elapsed() >= CALL_TIME {
                return Ok((scan, header));
            }
        }
    }

    async fn scope(&self, span: &Span) -> Result<pb::ScopeResponse, Status> {
        let Caller { access, credentials, .. } = self;
        access.member.read_index().await?;
        // Authenticate again, because users may have changed during the wait.
        let principal = access.principal(credentials.borrowed()).await?;
        let now = access.member.published();
        let caller = principal.at(&now.auth);
        let permitted = |operation| -> Result<Vec<pb::Span>, Status> {
            let spans = now.auth.permitted_spans(&caller, operation);
            let Some(spans) = spans.map_err(status::of)? else { return Ok(vec![span.into()]) };
            let spans = spans.filter_map(|(from, to)| {
                let to = Some(to.clone()).filter(|to| !to.is_empty());
                span.intersect(&Span { from: from.clone(), to })
            });
            Ok(spans.map(|span| (&span).into()).collect())
        };
        let readable = permitted(Operation::Read)?;
        // Fail instead of returning an empty list. Otherwise the client would make no further call,
        // and the audit log would show no denial.
        if readable.is_empty() {
            return Err(status::permission_denied());
        }
        Ok(pb::ScopeResponse {
            header: access.member.header_of(&now),
            oldest_revision: now.store.compact_revision().max(1),
            readable,
            writable: permitted(Operation::Write)?,
        })
    }
}

#[async_trait::async_trait]
impl pb::inspect_server::Inspect for Inspect {
    async fn scope(
        &self,
        request: Request<pb::ScopeRequest>,
    ) -> Result<Response<pb::ScopeResponse>, Status> {
        let caller = Caller::of(&self.0, &request);
        let run = move |request: pb::ScopeRequest, _| async move {
            caller.scope(&span_of(request.span.as_ref())?).await
        };
        unary(&self.0, Method::Scope, |_| false, request, run).await
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        let caller = Caller::of(&self.0, &request);
        let run = move |request: pb::ListRequest, principal| async move {
            let span = span_of(request.span.as_ref())?;
            let page = ListPage::new(&request).map_err(Status::invalid_argument)?;
            let scan = KeyScan::new(page, &span);
            let (scan, header) = caller.run(principal, &span, request.revision, scan).await?;
            Ok(pb::ListResponse { header, ..scan.page.finish(scan.rest.map(|rest| rest.from)) })
        };
        unary(&self.0, Method::List, |_| false, request, run).await
    }

    async fn sizes(
        &self,
        request: Request<pb::SizesRequest>,
    ) -> Result<Response<pb::SizesResponse>, Status> {
        let caller = Caller::of(&self.0, &request);
        let run = move |request: pb::SizesRequest, principal| async move {
            let span = span_of(request.span.as_ref())?;
            let page = SizesPage::new(&request).map_err(Status::invalid_argument)?;
            let scan = KeyScan::new(page, &span);
            let (scan, header) = caller.run(principal, &span, request.revision, scan).await?;
            Ok(pb::SizesResponse { header, ..scan.page.finish(scan.rest.map(|rest| rest.from)) })
        };
        unary(&self.0, Method::Sizes, |_| false, request, run).await
    }

    async fn versions(
        &self,
        request: Request<pb::VersionsRequest>,
    ) -> Result<Response<pb::VersionsResponse>, Status> {
        let caller = Caller::of(&self.0, &request);
        let run = move |request: pb::VersionsRequest, principal| async move {
            let span =
                span_of(Some(&pb::Span { key: request.key.clone(), range_end: Bytes::new() }))?;
            let scan = VersionScan::new(request.key, page::rows(request.limit));
            let (scan, header) = caller.run(principal, &span, request.revision, scan).await?;
            Ok(pb::VersionsResponse { header, ..scan.reply })
        };
        unary(&self.0, Method::Versions, |_| false, request, run).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use quorate_core::mvcc::{ReadError, Snapshot, ValueReader};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::access::tests::test_access;
    use crate::member::tests::silent;

    /// A scan that never completes. It reports the start of each slice, then blocks until `release`
    /// is closed.
    struct Endless {
        begun: UnboundedSender<()>,
        release: mpsc::Receiver<()>,
    }

    impl Scan for Endless {
        fn step(
            &mut self,
            _: &Snapshot,
            _: &ValueReader<'_>,
            _: i64,
            _: &mut Cost,
        ) -> Result<(), ReadError> {
            self.begun.send(()).unwrap();
            self.release.recv().unwrap_err();
            Ok(())
        }

        fn is_complete(&self) -> bool {
            false
        }
    }

    #[test]
    fn a_cancelled_scan_ends_with_its_slice() {
        actix::System::new().block_on(async {
            let silent = silent(launcher::TIMEOUT);
            let caller = Caller::of(&test_access(silent.member.clone()), &Request::new(()));
            let (begun, mut slices) = unbounded_channel();
            let (hold, release) = mpsc::channel();
            let call = actix::spawn(async move {
                let scan = Endless { begun, release };
                caller.run(Principal::NOBODY, &Span::prefix(b""), 0, scan).await.is_ok()
            });
            let read_index = loop {
                tokio::task::yield_now().await;
                if let Some(reply) = silent.requests.take_read().await {
                    break reply;
                }
            };
            read_index.send(()).unwrap();
            assert_eq!(slices.recv().await, Some(()));

            // The transport drops the call when its client resets the stream.
            call.abort();
            assert!(call.await.unwrap_err().is_cancelled());
            drop(hold);
            assert_eq!(slices.recv().await, None, "the scan is freed without another slice");
        });
    }
}
