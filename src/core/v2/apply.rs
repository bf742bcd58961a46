//! Applies a log entry of the v2 API to the store.

use std::sync::Arc;

use super::error::{Code, Error};
use super::event::Event;
use super::listing::Listing;
use super::path::Path;
use super::store::{Compare, Expiry, Store};
use super::time::{Deadline, Timestamp};
use super::value::Value;
use crate::command::V2Request;

/// The reply that the proposing member gives to a request's caller.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// The result of a write.
    Event(Arc<Event>),
    /// The result of a read.
    Listing(Listing),
    /// The request has no caller: the leader proposed it, or a member is publishing its own
    /// attributes.
    Nothing,
}

impl Store {
    /// Applies a request of the raft log. All members must apply the same requests in the same
    /// order; `now` is this member's own time.
    ///
    /// # Errors
    /// Fails if the request is refused. A refused request still counts as applied, and has changed
    /// nothing in the tree.
    pub fn apply(&mut self, request: &V2Request, now: Timestamp) -> Result<Reply, Error> {
        let path = Path::new(&request.path);
        if matches!(&*request.method, "PUT" | "POST" | "DELETE") && !path.is_of_members() {
            self.numbering.has_begun = true;
        }
        let deadline = Deadline::new(request.expiration);
        let compare = Compare { value: &request.prev_value, index: request.prev_index };
        let node = || if request.dir { None } else { Some(Value::from(&request.value[..])) };
        let event = match &*request.method {
            "PUT" => return self.put(request, &path, compare, node(), now),
            "POST" => self.create_in_order(&path, node(), deadline, now)?,
            "DELETE" if !compare.is_empty() => self.compare_and_delete(&path, compare, now)?,
            "DELETE" => self.delete(&path, request.dir, request.recursive, now)?,
            "QGET" => return self.get(&path, request.recursive, now).map(Reply::Listing),
            "SYNC" if request.prev_index > 0 => {
                self.renumber(request.prev_index);
                return Ok(Reply::Nothing);
            }
            "SYNC" => {
                self.expire(Timestamp(request.time), now);
                return Ok(Reply::Nothing);
            }
            _ => return Err(Error::of_request(Code::RaftInternal, "etcdserver: unknown method")),
        };
        Ok(Reply::Event(event))
    }

    fn put(
        &mut self,
        request: &V2Request,
        path: &Path,
        compare: Compare<'_>,
        node: Option<Value>,
        now: Timestamp,
    ) -> Result<Reply, Error> {
        let deadline = Deadline::new(request.expiration);
        let expiry = Expiry { deadline, refresh: request.refresh.unwrap_or_default() };
        // A request for a directory may carry a value here. The operation decides whether that is
        // allowed.
        let value = |node: Option<Value>| node.unwrap_or_else(|| Value::from(&request.value[..]));
        let event = match request.prev_exist {
            Some(false) => self.create(path, node, deadline, now)?,
            _ if !compare.is_empty() => {
                self.compare_and_swap(path, compare, value(node), expiry, now)?
            }
            Some(true) => self.update(path, value(node), expiry, now)?,
            None if path.is_of_members() && self.put_of_member(path, &request.value)? => {
                return Ok(Reply::Nothing);
            }
            None => self.set(path, node, expiry, now)?,
        };
        Ok(Reply::Event(event))
    }
}

/// Returns the request that expires the nodes whose deadline is at or before `now`, the leader's
/// time.
pub fn expire(now: Timestamp) -> V2Request {
    V2Request { method: "SYNC".to_owned(), time: now.0, ..V2Request::default() }
}

/// Returns the request for [`Store::renumber`]. etcd members see it as a `SYNC` that expires
/// nothing.
pub fn renumber(index: u64) -> V2Request {
    V2Request { method: "SYNC".to_owned(), prev_index: index, ..V2Request::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::Membership;
    use crate::snap::{V2Member, V2Membership};
    use crate::types::{ClusterId, MemberId};

    fn request(method: &str, path: &str, change: fn(&mut V2Request)) -> V2Request {
        let mut request = V2Request {
            method: method.to_owned(),
            path: path.to_owned().into(),
            ..V2Request::default()
        };
        change(&mut request);
        request
    }

    /// Applies a request. Returns the action of a write, the code of a refusal, or a description of
    /// any other reply.
    fn outcome(store: &mut Store, request: &V2Request) -> String {
        match store.apply(request, Timestamp(0)) {
            Ok(Reply::Event(event)) => event.action.name().to_owned(),
            Ok(Reply::Listing(listing)) => format!("listing at {}", listing.index()),
            Ok(Reply::Nothing) => "nothing".to_owned(),
            Err(error) => (error.code as u16).to_string(),
        }
    }

    #[test]
    fn fields_decide_about_the_operation() {
        let mut store = Store::new();
        let steps: [(&str, fn(&mut V2Request), &str); 17] = [
            ("PUT", |_| (), "set"),
            ("PUT", |r| r.prev_exist = Some(false), "105"),
            // A create ignores the comparison.
            ("PUT", |r| (r.prev_exist, r.prev_index) = (Some(false), 1), "105"),
            ("PUT", |r| r.prev_exist = Some(true), "update"),
            ("PUT", |r| r.prev_index = 2, "compareAndSwap"),
            ("PUT", |r| (r.prev_exist, r.prev_index) = (Some(true), 2), "101"),
            ("PUT", |r| r.prev_value = "x".into(), "101"),
            ("PUT", |r| r.refresh = Some(true), "set"),
            ("POST", |_| (), "104"),
            ("DELETE", |r| r.prev_value = "x".into(), "101"),
            ("DELETE", |r| r.prev_index = 4, "compareAndDelete"),
            ("POST", |_| (), "create"),
            ("DELETE", |_| (), "102"),
            ("DELETE", |r| r.dir = true, "108"),
            ("DELETE", |r| r.recursive = true, "delete"),
            ("QGET", |_| (), "100"),
            ("PATCH", |_| (), "300"),
        ];
        for (at, (method, change, expected)) in steps.into_iter().enumerate() {
            assert_eq!(
                outcome(&mut store, &request(method, "/1/a", change)),
                expected,
                "step {at}"
            );
        }
        assert_eq!(outcome(&mut store, &request("QGET", "", |_| ())), "listing at 7");
    }

    #[test]
    fn members_without_a_common_index_agree_on_one() {
        let v2_membership = V2Membership {
            members: vec![V2Member { id: 1, ..V2Member::default() }],
            removed: vec![],
            cluster_version: Some("3.7.0".to_owned()),
        };
        let restarted = |store: &Store| Store::recover(&store.freeze().to_json()).unwrap();
        let state = |store: &Store| {
            let shown = store.shown();
            (shown.is_counted(), shown.has_begun(), shown.tree().index())
        };
        let mut store = restarted(&Store::recover(&v2_membership.to_v2_store()).unwrap());
        assert_eq!(state(&store), (false, false, 4));
        // The agreed index survives a snapshot, and is never renumbered again, whatever is in the
        // tree.
        assert_eq!(outcome(&mut store, &renumber(40)), "nothing");
        store = restarted(&store);
        assert_eq!(state(&store), (true, true, 40));
        assert_eq!(outcome(&mut store, &renumber(90)), "nothing");
        assert_eq!(outcome(&mut store, &request("PUT", "/1/a", |_| ())), "set");
        assert_eq!(outcome(&mut store, &renumber(90)), "nothing");
        assert_eq!(V2Membership::from_v2_store(&store.freeze().to_json()).unwrap(), v2_membership);
        assert_eq!(outcome(&mut store, &request("DELETE", "/1/a", |_| ())), "delete");
        assert_eq!(outcome(&mut store, &renumber(90)), "nothing");
        assert_eq!(state(&restarted(&store)), (true, true, 42));
        assert!(store.shown().is_used() && !store.tree().is_used());
    }

    #[test]
    fn a_member_that_missed_the_agreement_knows_it() {
        let v2_membership =
            V2Membership { cluster_version: Some("3.7.0".to_owned()), ..<_>::default() };
        let mut store = Store::recover(&v2_membership.to_v2_store()).unwrap();
        assert_eq!(outcome(&mut store, &request("QGET", "/1", |_| ())), "listing at 3");
        assert!(!store.shown().is_astray());
        // Even a write that is refused here may have succeeded on other members.
        assert_eq!(outcome(&mut store, &request("DELETE", "/1/a", |_| ())), "100");
        assert!(store.shown().is_astray());
        let mut store = Store::recover(&store.freeze().to_json()).unwrap();
        assert_eq!(outcome(&mut store, &renumber(90)), "nothing");
        assert!(store.shown().is_astray() && store.freeze().is_astray());
        let members = Membership::new(ClusterId(0), MemberId(0), 0);
        store.refound(&members, 0);
        assert!(!Store::recover(&store.freeze().to_json()).unwrap().shown().is_astray());
    }

    #[test]
    fn nodes_expire_by_the_leaders_time() {
        let mut store = Store::new();
        let day = 1_800_000_000_000_000_000;
        let mut put = request("PUT", "/1/a", |_| ());
        put.expiration = day;
        assert_eq!(outcome(&mut store, &put), "set");
        let mut sync = request("SYNC", "", |_| ());
        sync.time = day - 1;
        assert_eq!(outcome(&mut store, &sync), "nothing");
        assert!(store.has_deadlines());
        sync.time = day;
        assert_eq!(outcome(&mut store, &sync), "nothing");
        assert!(!store.has_deadlines());
        assert_eq!(store.tree().index(), 2);
    }
}
