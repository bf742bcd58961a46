//! Maps revisions to times and back, by the clock of the member that responds.

use quorate_client::methods;
pub use quorate_flags::time::{UnixMs, local_seconds as local, parse_past as parse, rfc3339};
use quorate_proto::quoratepb as pb;
use serde::Serialize;

use crate::{Error, Inspector};

/// The maximum number of revisions and times in one request.
pub const QUESTIONS_MAX: usize = 1000;
/// The maximum size of a response's header, and of each of its entries.
const HEADER_BYTES: usize = 48;
const ANSWER_BYTES: usize = 16;

/// Why a time is not known.
#[derive(thiserror::Error, Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Unknown {
    #[error("the server records no times (it is etcd)")]
    Unsupported,
    #[error("this member's record of times begins later")]
    BeforeRecord,
    #[error("this member was down or catching up around then")]
    Missed,
    #[error("this member's clock has been set since then")]
    ClockChanged,
    #[error("for this member, that is in the future")]
    Future,
}

/// The store's revision at some time.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct RevisionAt {
    /// The newest revision that had definitely been applied by that time.
    pub revision: i64,
    /// The revisions after `revision` and up to this one were applied within about a second of that
    /// time.
    pub latest: i64,
}

fn check(status: i32) -> Result<(), Unknown> {
    match pb::TimeStatus::try_from(status) {
        Ok(pb::TimeStatus::Known) => Ok(()),
        Ok(pb::TimeStatus::BeforeRecord) => Err(Unknown::BeforeRecord),
        Ok(pb::TimeStatus::ClockChanged) => Err(Unknown::ClockChanged),
        Ok(pb::TimeStatus::Future) => Err(Unknown::Future),
        Ok(pb::TimeStatus::Missed) | Err(_) => Err(Unknown::Missed),
    }
}

impl Inspector {
    /// Returns for each revision a time shortly before it was applied.
    pub async fn times_of(&self, revisions: &[i64]) -> Result<Vec<Result<UnixMs, Unknown>>, Error> {
        let bytes = self.request_bytes_max.min(self.reply_bytes_max).saturating_sub(HEADER_BYTES);
        let mut times = Vec::with_capacity(revisions.len());
        for page in revisions.chunks((bytes / ANSWER_BYTES).clamp(1, QUESTIONS_MAX)) {
            let Some(reply) = self.ask_times(page, &[]).await? else { break };
            times.extend(reply.times.iter().map(|found| check(found.status).map(|()| found.time)));
        }
        times.resize(revisions.len(), Err(Unknown::Unsupported));
        Ok(times)
    }

    /// Returns the revision at `time`, which may be compacted, or [`Error::Invalid`] with the
    /// reason why it is not known.
    pub async fn revision_at(&self, time: UnixMs) -> Result<RevisionAt, Error> {
        let reply = self.ask_times(&[], &[time]).await?;
        let found = reply.ok_or(Unknown::Unsupported).and_then(|reply| {
            let pb::RevisionAtTime { status, revision, latest } = reply.revisions[0];
            check(status).map(|()| RevisionAt { revision, latest })
        });
        found.map_err(|why| {
            let advice = match why {
                Unknown::Unsupported => "give a revision instead",
                Unknown::Future => "compare the clocks, or give a revision instead",
                _ => "ask another member, or give a revision instead",
            };
            Error::Invalid(format!("no revision is known for {}: {why}; {advice}", local(time)))
        })
    }

    async fn ask_times(
        &self,
        revisions: &[i64],
        times: &[UnixMs],
    ) -> Result<Option<pb::RevisionTimesResponse>, Error> {
        let request = pb::RevisionTimesRequest { revisions: revisions.into(), times: times.into() };
        let reply = self.call_extension(methods::REVISION_TIMES, &request).await?;
        // Revision 0 has to be rejected, because other requests would take it to mean the newest.
        let is_valid = |at: &pb::RevisionAtTime| at.revision > 0 || check(at.status).is_err();
        if let Some(reply) = &reply
            && ((reply.times.len(), reply.revisions.len()) != (revisions.len(), times.len())
                || !reply.revisions.iter().all(is_valid))
        {
            return Err(Error::Malformed("the times of revisions do not match the request".into()));
        }
        Ok(reply)
    }
}
