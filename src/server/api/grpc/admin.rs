//! `quoratepb.Admin`: Quorate's own calls for operators.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::admission::Lane;
use quorate_core::admission::top::{Name, REQUEST_WEIGHT, Row};
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::{RequestContext, unary};
use crate::access::Access;
use crate::admission::flow_of;
use crate::admission::memory_budget::Account;
use crate::auth::identity::Principal;
use crate::member::Member;

#[derive(Clone)]
pub struct Admin(pub Arc<Access>);

/// The usage rows of one list (users, addresses or key prefixes), keyed by name.
struct List(BTreeMap<Bytes, pb::Usage>);

impl List {
    fn of(rows: &[Row]) -> Self {
        List(rows.iter().map(usage).map(|usage| (usage.name.clone(), usage)).collect())
    }

    fn row(&mut self, name: Name) -> &mut pb::Usage {
        if !self.0.contains_key(name.as_bytes()) {
            let name = Bytes::copy_from_slice(name.as_bytes());
            self.0.insert(name.clone(), pb::Usage { name, ..Default::default() });
        }
        self.0.get_mut(name.as_bytes()).expect("just inserted")
    }

    /// Returns the top `limit` rows, highest cost first. When selecting the rows, each connection
    /// and watcher counts as one request, so that a client with many idle ones is not left out.
    fn highest(self, limit: usize) -> Vec<pb::Usage> {
        let mut rows = Vec::from_iter(self.0.into_values());
        rows.sort_by_key(|it| Reverse(it.cost + (it.connections + it.watchers) * REQUEST_WEIGHT));
        rows.truncate(limit);
        rows.sort_by_key(|row| Reverse(row.cost));
        rows
    }
}

/// The maximum number of rows in a list, even if the request sets no limit.
const ROWS_MAX: usize = 10_000;

fn top(member: &Member, account: Option<&Account>, limit: u32) -> pb::TopResponse {
    let report = member.top(usize::MAX);
    let mut total = usage(&Row { name: Name::default(), usage: report.total, error: 0 });
    let [mut users, mut addresses, mut prefixes] =
        [&report.users, &report.addresses, &report.prefixes].map(|rows| List::of(rows));
    for labels in account.map(Account::all_connections).unwrap_or_default() {
        total.connections += 1;
        users.row(labels.user).connections += 1;
        addresses.row(labels.address).connections += 1;
    }
    let mut by_address = BTreeMap::<Option<IpAddr>, u64>::new();
    member.limiter().visit_watches(|client, key| {
        total.watchers += 1;
        users.row(Name::new(client.user.as_bytes())).watchers += 1;
        prefixes.row(Name::prefix_of(key)).watchers += 1;
        *by_address.entry(client.address).or_default() += 1;
    });
    for (address, watchers) in by_address {
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        addresses.row(Name::new(address.as_bytes())).watchers = watchers;
    }
    let limit = if limit == 0 { ROWS_MAX } else { ROWS_MAX.min(limit as usize) };
    pb::TopResponse {
        header: member.current_header(),
        window_ms: report.window.as_millis() as u64,
        total: Some(total),
        users: users.highest(limit),
        addresses: addresses.highest(limit),
        prefixes: prefixes.highest(limit),
    }
}

fn usage(row: &Row) -> pb::Usage {
    pb::Usage {
        name: Bytes::copy_from_slice(row.name.as_bytes()),
        requests: row.usage.requests,
        keys: row.usage.keys,
        bytes: row.usage.bytes,
        cost: row.usage.weight,
        cost_error: row.error,
        lease_grants: row.usage.lease_grants,
        connections: 0,
        watchers: 0,
    }
}

#[async_trait::async_trait]
impl pb::admin_server::Admin for Admin {
    async fn top(
        &self,
        request: Request<pb::TopRequest>,
    ) -> Result<Response<pb::TopResponse>, Status> {
        let account = RequestContext::of(&request).account().cloned();
        let run = move |request: pb::TopRequest, principal: Principal| async move {
            let (member, flow) = (self.0.member.clone(), flow_of(&principal, account.as_deref()));
            // Use the small lane, because operators need this call most when the bulk lane is
            // overloaded.
            let merge = move || top(&member, account.as_deref(), request.limit);
            Ok(self.0.member.scheduler().read(Lane::Small, flow, merge).await)
        };
        unary(&self.0, Method::Top, |_| true, request, run).await
    }
}
