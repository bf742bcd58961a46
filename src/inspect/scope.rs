//! Determines which keys and revisions the caller can read. This is the first step of every
//! request.

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb::{AuthRoleGetRequest, AuthUserGetRequest, RangeRequest};
use quorate_proto::quoratepb as pb;

use crate::error::{OUT_OF_RANGE, PERMISSION_DENIED, UNIMPLEMENTED};
use crate::span::{Span, Spans};
use crate::{Error, Inspector, Keys, Revisions};

pub(crate) struct Scope {
    /// The requested keys.
    pub keys: Keys,
    /// Never empty.
    pub readable: Spans,
    pub writable: Spans,
    pub restricted: bool,
    pub cluster: u64,
    pub newest: i64,
    /// The oldest readable revision. Only Quorate reports it.
    oldest: Option<i64>,
}

impl Scope {
    /// Whether the server has `quoratepb.Inspect`, and admission control.
    pub fn is_quorate(&self) -> bool {
        self.oldest.is_some()
    }
}

impl Keys {
    /// Returns the range that covers these keys.
    ///
    /// # Errors
    /// If the key is empty, which is never valid.
    pub fn span(&self) -> Result<Span, Error> {
        match self {
            Keys::Key(key) if key.is_empty() => Err(Error::Invalid("the key is empty".into())),
            Keys::Key(key) => Ok(Span::new(key, &Bytes::new())),
            Keys::Prefix(prefix) => Ok(Span::prefix(prefix)),
        }
    }
}

/// Builds the cheapest possible read, a count of a single key.
pub(crate) fn probe(key: &Bytes, revision: i64) -> RangeRequest {
    RangeRequest { key: key.clone(), revision, count_only: true, ..Default::default() }
}

impl Inspector {
    /// Returns the range of revisions that can be read.
    ///
    /// # Errors
    /// If a call fails, or the caller may read no key.
    pub async fn revisions(&self) -> Result<Revisions, Error> {
        let scope = self.scope(&Keys::default()).await?;
        let oldest = self.oldest(&scope).await?;
        Ok(Revisions { oldest, newest: scope.newest, server_side: scope.is_quorate() })
    }

    pub(crate) async fn scope(&self, keys: &Keys) -> Result<Scope, Error> {
        let span = keys.span()?;
        let request = pb::ScopeRequest { span: Some((&span).into()) };
        let response = match self.call_extension(methods::SCOPE, &request).await {
            Err(error) if error.code() == PERMISSION_DENIED => return Err(Error::Denied),
            response => response?,
        };
        let [readable, writable] = match &response {
            Some(response) => [&response.readable, &response.writable]
                .map(|spans| Spans::union(spans.iter().map(Span::from), &span)),
            None => self.permitted(&span).await?,
        };
        let first = readable.0.first().ok_or(Error::Denied)?;
        let header = match &response {
            Some(response) => response.header,
            None => self.range(&probe(&first.from, 0)).await?.header,
        };
        let header = header.ok_or_else(|| Error::Malformed("no header".into()))?;
        Ok(Scope {
            keys: keys.clone(),
            restricted: *first != span,
            readable,
            writable,
            cluster: header.cluster_id,
            newest: header.revision,
            oldest: response.map(|response| response.oldest_revision),
        })
    }

    /// Returns the readable and the writable parts of `span` on an etcd server.
    async fn permitted(&self, span: &Span) -> Result<[Spans; 2], Error> {
        // etcd checks permissions before the revision, so a request for a future revision tests
        // access without reading anything.
        let never = RangeRequest { count_only: true, ..span.range(i64::MAX) };
        let name = match (self.range(&never).await, &self.user) {
            (Err(error), Some(name)) if error.code() == PERMISSION_DENIED => name.clone(),
            (Err(error), _) if error.code() != OUT_OF_RANGE => return Err(error),
            // Assume that the span is writable too. If it is not, the first write fails.
            _ => return Ok([(); 2].map(|()| Spans(vec![span.clone()]))),
        };
        let user = match self.call(methods::USER_GET, &AuthUserGetRequest { name }).await {
            Err(error) if error.code() == UNIMPLEMENTED => {
                return Err(Error::Invalid(
                    "your roles do not allow all of these keys, and a proxy with a namespace does not \
                     show which: name a prefix that you may read in full"
                        .into(),
                ));
            }
            user => user?,
        };
        let mut granted = Vec::new();
        for role in user.roles {
            granted.extend(self.call(methods::ROLE_GET, &AuthRoleGetRequest { role }).await?.perm);
        }
        Ok([Type::Read, Type::Write].map(|wanted| {
            let allows = |kind| kind == wanted as i32 || kind == Type::Readwrite as i32;
            let granted = granted.iter().filter(|it| allows(it.perm_type));
            Spans::union(granted.map(|it| Span::new(&it.key, &it.range_end)), span)
        }))
    }

    async fn is_compacted(&self, scope: &Scope, revision: i64) -> Result<bool, Error> {
        if let Some(oldest) = scope.oldest {
            return Ok(revision < oldest);
        }
        match self.range(&probe(&scope.readable.0[0].from, revision)).await {
            Err(error) if error.code() == OUT_OF_RANGE => Ok(true),
            done => done.map(|_| false),
        }
    }

    /// Returns the oldest readable revision. Uses a binary search, because etcd has no cheap call
    /// that reports this revision.
    pub(crate) async fn oldest(&self, scope: &Scope) -> Result<i64, Error> {
        if !self.is_compacted(scope, 1).await? {
            return Ok(1);
        }
        let (mut compacted, mut readable) = (1, scope.newest);
        while compacted + 1 < readable {
            let middle = compacted.midpoint(readable);
            match self.is_compacted(scope, middle).await? {
                true => compacted = middle,
                false => readable = middle,
            }
        }
        Ok(readable)
    }

    /// Validates a request's `revision`, and resolves 0 to the newest revision.
    pub(crate) async fn resolve(&self, scope: &Scope, revision: i64) -> Result<i64, Error> {
        match revision {
            0 => Ok(scope.newest),
            ..0 => Err(Error::Invalid(format!("revision {revision} is negative"))),
            _ if revision > scope.newest => Err(Error::Future { revision, newest: scope.newest }),
            _ if self.is_compacted(scope, revision).await? => {
                Err(Error::Compacted { revision, oldest: self.oldest(scope).await? })
            }
            _ => Ok(revision),
        }
    }
}
