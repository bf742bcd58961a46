//! A step of a differential test: an action to run on both members, represented as data.

use quorate_proto::etcdserverpb as pb;

use crate::compatibility::differential::call::Call;

/// The caller, while authentication is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Who {
    /// A caller without a token.
    Nobody,
    /// A user with the token of its last login.
    User(&'static str),
    /// A caller with a token that no member has issued.
    Forger,
}

pub const ROOT: Who = Who::User("root");

#[derive(Clone, PartialEq, Debug)]
pub struct Step {
    pub who: Who,
    pub act: Act,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Act {
    Call(Call),
    /// Creates a watcher on a stream.
    Watch(usize, pb::WatchCreateRequest),
    /// Ends a watcher of a stream.
    Cancel(usize, i64),
    /// Asks a stream how far it is.
    Progress(usize),
    /// Ends a stream and opens another, as this caller.
    Reopen(usize),
    /// Kills the program under test and starts it again.
    Crash,
}

impl Step {
    pub fn reads(&self) -> bool {
        matches!(&self.act, Act::Call(call) if call.reads())
    }

    /// Shows `change` each revision that the step names.
    pub fn revisions(&mut self, change: &mut impl FnMut(&mut i64)) {
        match &mut self.act {
            Act::Call(call) => call.revisions(change),
            Act::Watch(_, request) => change(&mut request.start_revision),
            Act::Cancel(..) | Act::Progress(_) | Act::Reopen(_) | Act::Crash => {}
        }
    }

    /// Simpler steps that could take the place of this step.
    pub fn simpler(&self) -> Vec<Step> {
        let acts = match &self.act {
            Act::Call(call) => {
                let calls = call.simpler().into_iter();
                // A lease that ends by itself would make the rest a matter of time.
                let lasting = |call: &Call| !matches!(call, Call::Grant(grant) if grant.ttl == 0);
                calls.filter(lasting).map(Act::Call).collect()
            }
            Act::Watch(stream, request) => {
                let bare = pb::WatchCreateRequest::default();
                let variants = [
                    pb::WatchCreateRequest { start_revision: 0, ..request.clone() },
                    pb::WatchCreateRequest { progress_notify: false, ..request.clone() },
                    pb::WatchCreateRequest { filters: bare.filters, ..request.clone() },
                    pb::WatchCreateRequest { prev_kv: false, ..request.clone() },
                    pb::WatchCreateRequest { fragment: false, ..request.clone() },
                ];
                let less = variants.into_iter().filter(|variant| variant != request);
                less.map(|variant| Act::Watch(*stream, variant)).collect()
            }
            _ => Vec::new(),
        };
        let acts = acts.into_iter().map(|act| Step { who: self.who, act });
        acts.chain((self.who != ROOT).then(|| Step { who: ROOT, act: self.act.clone() })).collect()
    }
}
