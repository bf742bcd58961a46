//! Decides whether an audit line matches the search flags.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use jiff::Timestamp;
use quorate_inspect::span::Span;

use super::AuditArgs;
use super::entry::{Entry, KeyOp};
use crate::error::UtlError;

pub struct Filter<'a> {
    args: &'a AuditArgs,
    keys: Option<Span>,
}

pub enum Match<'e> {
    No,
    /// The request changed nothing, so it matches only with `--all`.
    WithoutEffect,
    /// No listed key matches, but the line does not list all of its keys.
    Unlisted,
    /// The line matches. `keys` are the matching operations, and `doubt` is the reason if the match
    /// is uncertain.
    Yes {
        keys: Vec<&'e KeyOp>,
        doubt: Option<&'static str>,
    },
}

impl<'a> Filter<'a> {
    pub fn new(args: &'a AuditArgs) -> Result<Self, UtlError> {
        let refused = |why: &str| UtlError::Refused(why.to_owned());
        let bytes = |text: &OsString| {
            if !args.escaped {
                return Ok(Bytes::copy_from_slice(text.as_bytes()));
            }
            quorate_flags::value::unescaped(text.as_bytes()).map(Bytes::from).map_err(refused)
        };
        if args.since.zip(args.until).is_some_and(|(since, until)| since > until) {
            return Err(refused("--since is later than --until: swap them"));
        }
        if args.to_rev.is_some() && args.rev > args.to_rev {
            return Err(refused("--rev is above --to-rev: swap them"));
        }
        let keys = match (&args.key, &args.prefix) {
            (Some(key), _) if key.is_empty() => return Err(refused("--key is empty: name a key")),
            (Some(key), _) => Some(Span::new(&bytes(key)?, &Bytes::new())),
            (None, Some(prefix)) => Some(Span::prefix(&bytes(prefix)?)),
            (None, None) => None,
        };
        Ok(Filter { args, keys })
    }

    pub fn overlaps_times(&self, from: Timestamp, to: Timestamp) -> bool {
        self.args.since.is_none_or(|since| since <= to.as_millisecond())
            && self.args.until.is_none_or(|until| from.as_millisecond() <= until)
    }

    pub fn overlaps_revisions(&self, range: RangeInclusive<i64>) -> bool {
        let AuditArgs { rev, to_rev, .. } = *self.args;
        rev.is_none_or(|rev| rev <= *range.end() && *range.start() <= to_rev.unwrap_or(rev))
    }

    pub fn check<'e>(&self, entry: &'e Entry) -> Match<'e> {
        let AuditArgs { op, rev, all, .. } = self.args;
        if !self.has_request(entry) {
            return Match::No;
        }
        let mut keys: Vec<_> = entry.keys.iter().filter(|key| self.has_key(entry, key)).collect();
        let is_about_keys = self.keys.is_some() || op.is_some();
        let may_be_omitted =
            entry.may_have_written() && entry.omits_changes(op.as_deref(), self.keys.as_ref());
        if is_about_keys && keys.is_empty() && !may_be_omitted {
            return Match::No;
        }
        // A request that changed nothing is logged with the revision of the last write, so it could
        // match by mistake.
        if !all && (is_about_keys || rev.is_some()) {
            keys.retain(|key| entry.may_have_written() && key.is_write() && key.deleted != Some(0));
            if keys.is_empty() && !may_be_omitted {
                return Match::WithoutEffect;
            }
        }
        if !all && self.keys.is_some() && rev.is_none() && keys.is_empty() {
            return Match::Unlisted;
        }
        let doubt = if keys.is_empty() && may_be_omitted {
            Some("the line does not list all keys")
        } else if entry.is_in_doubt() {
            Some("the member did not learn the result")
        } else if self.keys.is_some() && keys.iter().all(|key| key.is_cut()) {
            Some("the line has only the start of the key")
        } else {
            None
        };
        Match::Yes { keys, doubt }
    }

    fn has_request(&self, entry: &Entry) -> bool {
        let user = &self.args.user;
        let has_revision = match (entry.revision, entry.revision_before) {
            (Some(revision), _) => self.overlaps_revisions(revision..=revision),
            (None, Some(before)) => self.overlaps_revisions(before.saturating_add(1)..=i64::MAX),
            (None, None) => self.args.rev.is_none(),
        };
        has_revision
            && self.overlaps_times(entry.time, entry.time)
            && (user.is_none() || *user == entry.user || *user == entry.certificate)
    }

    fn has_key(&self, entry: &Entry, key: &KeyOp) -> bool {
        let overlaps = |wanted: &Span| {
            wanted.intersect(&key.span()).is_some()
                || (entry.recursive
                    && key.op != "put"
                    && wanted.intersect(&key.children()).is_some())
        };
        self.args.op.as_ref().is_none_or(|op| *op == key.op)
            && self.keys.as_ref().is_none_or(overlaps)
    }
}
