//! The request headers that identify a client to a member.

use http::{HeaderMap, HeaderName, HeaderValue, header};

const TOKEN: HeaderName = HeaderName::from_static("token");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The client headers that affect a response: its credentials and `hasleader`. Clients with equal
/// headers can share responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Caller([Option<HeaderValue>; 3]);

impl Caller {
    const NAMES: [HeaderName; 3] = [TOKEN, header::AUTHORIZATION, HAS_LEADER];

    pub(crate) fn of(headers: &HeaderMap) -> Self {
        Caller(Self::NAMES.map(|name| headers.get(name).cloned()))
    }

    pub(crate) fn headers(&self) -> HeaderMap {
        let Caller(values) = self;
        let given = Self::NAMES.into_iter().zip(values);
        given.filter_map(|(name, value)| Some((name, value.clone()?))).collect()
    }

    /// Returns an anonymous caller that requires its member to have a leader.
    pub(crate) fn who_needs_leader() -> Self {
        Caller([None, None, Some(HeaderValue::from_static("true"))])
    }

    /// Returns whether the client sent credentials.
    pub(crate) fn has_login(&self) -> bool {
        let Caller([token, authorization, _]) = self;
        token.is_some() || authorization.is_some()
    }

    /// Returns whether the client requires its member to have a leader.
    pub(crate) fn needs_leader(&self) -> bool {
        let Caller([_, _, has_leader]) = self;
        has_leader.as_ref().is_some_and(|value| value.as_bytes() == b"true")
    }
}
