//! Chooses the HTTP status with which Patroni is told that its token renews no lease any more.
//!
//! Older releases of etcd renew a lease with any token. So Patroni up to 4.1.0 does not log in
//! again when a keep-alive fails, and demotes its primary instead. If the same error comes with the
//! status 200, it finds no TTL in the answer. It then logs in, and moves its keys to a new lease
//! before the old one expires. Other clients may take that status for a renewal, and do not get it.

use axum::extract::Request;
use http::StatusCode;
use http::header::USER_AGENT;
use quorate_proto::methods::Method;

/// From this release on, Patroni logs in again after `revision of auth store is old`. An earlier
/// one would fail to move its keys, and stay the primary until its lock has expired.
const KNOWS_OLD_REVISION: (u32, u32) = (3, 2);

/// A keep-alive of Patroni.
pub struct Renewal {
    /// The major and the minor version.
    release: (u32, u32),
}

impl Renewal {
    pub fn of(request: &Request) -> Option<Renewal> {
        let agent = request.headers().get(USER_AGENT)?.to_str().ok()?;
        let mut numbers = agent.strip_prefix("Patroni/")?.split('.').map(|it| it.parse().ok());
        let release = (numbers.next()??, numbers.next()??);
        let method = Method::from_json_path(request.uri().path().strip_prefix("/v3/")?)?;
        (method == Method::LeaseKeepAlive).then_some(Renewal { release })
    }

    /// The status to send in place of `usual`.
    pub fn status(&self, usual: StatusCode) -> StatusCode {
        match usual {
            // The token is not valid.
            StatusCode::UNAUTHORIZED => StatusCode::OK,
            // The token is missing, or older than the last change of a user or a role.
            StatusCode::BAD_REQUEST if self.release >= KNOWS_OLD_REVISION => StatusCode::OK,
            _ => usual,
        }
    }
}
