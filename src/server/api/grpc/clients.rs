//! `quoratepb.Clients`: finds the clients that a rule would apply to, and their leases. It also
//! names the clients that were refused what an older etcd allowed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use quorate_core::admission::{Cost, Lane};
use quorate_core::limits::{Client, Rule};
use quorate_core::mvcc::Snapshot;
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::{RequestContext, unary};
use crate::access::Access;
use crate::admission::flow_of;
use crate::admission::memory_budget::Account;
use crate::auth::identity::Principal;
use crate::member::Member;

/// Every API server has this key below its `--etcd-prefix`.
const KUBERNETES_KEY: &[u8] = b"namespaces/kube-system";
const KUBERNETES_PREFIX: &str = "/registry/";
/// The most directories in an `--etcd-prefix` that is recognised.
const PREFIX_DEPTH_MAX: usize = 8;
/// The watchers of each client whose keys are examined. Nearly all of an API server's would do.
const WATCHERS_EXAMINED: u64 = 8;

#[derive(Clone)]
pub struct Clients(pub Arc<Access>);

#[derive(Default)]
struct Found(BTreeMap<(Option<IpAddr>, String), pb::Client>);

impl Found {
    fn row(&mut self, Client { user, address }: Client<'_>) -> &mut pb::Client {
        self.0.entry((address, user.to_owned())).or_insert_with(|| pb::Client {
            user: user.to_owned(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            ..Default::default()
        })
    }
}

/// Whether `key`, or the directory of that name, is in the store of an API server.
fn is_in_kubernetes(store: &Snapshot, key: &[u8]) -> bool {
    let path = [key, b"/"].concat();
    let slashes = path.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    let mut roots = slashes.take(PREFIX_DEPTH_MAX + 1).map(|(at, _)| &path[..=at]);
    roots.any(|root| store.find(&[root, KUBERNETES_KEY].concat(), i64::MAX).is_some())
}

/// A prefix with more deleted keys than one slice of a scan counts as used.
fn has_keys(store: &Snapshot, prefix: &str) -> bool {
    let (prefix, mut first) = (prefix.as_bytes(), None);
    let (from, most) = (Bound::Included(prefix), Cost::SLICE.keys as usize);
    let scan = store.index().visit_live(from, None, store.revision(), most, |key, _| {
        first = Some(key.to_vec());
        false
    });
    first.or(scan.resume).is_some_and(|key| key.starts_with(prefix))
}

fn list(
    member: &Member,
    account: Option<&Account>,
    rule: &Rule,
    with_ids: bool,
) -> pb::ListClientsResponse {
    let (state, mut found) = (member.now(), Found::default());
    let prefix = rule.prefix.as_deref();
    let mut is_kubernetes = prefix.is_some_and(|prefix| {
        let key = if KUBERNETES_PREFIX.starts_with(prefix) { KUBERNETES_PREFIX } else { prefix };
        is_in_kubernetes(&state.store, key.as_bytes())
    });
    for labels in account.map(Account::all_connections).unwrap_or_default() {
        let [user, address] =
            [&labels.user, &labels.address].map(|name| String::from_utf8_lossy(name.as_bytes()));
        let client = Client { user: &user, address: address.parse().ok() };
        if rule.name_of(client, None).is_some() {
            found.row(client).connections += 1;
        }
    }
    member.limiter().visit_watches(|client, key| {
        if rule.name_of(client, Some(key)).is_some() {
            let row = found.row(client);
            row.watchers += 1;
            is_kubernetes |=
                row.watchers <= WATCHERS_EXAMINED && is_in_kubernetes(&state.store, key);
        }
    });
    member.limiter().visit_leases(|client, id| {
        if rule.name_of(client, None).is_some() && state.leases.contains(id) {
            let row = found.row(client);
            row.leases += 1;
            row.lease_ids.extend(with_ids.then_some(id.0));
        }
    });
    pb::ListClientsResponse {
        header: member.current_header(),
        clients: found.0.into_values().collect(),
        has_keys: prefix.is_some_and(|prefix| has_keys(&state.store, prefix)),
        is_kubernetes,
    }
}

#[async_trait::async_trait]
impl pb::clients_server::Clients for Clients {
    async fn list_clients(
        &self,
        request: Request<pb::ListClientsRequest>,
    ) -> Result<Response<pb::ListClientsResponse>, Status> {
        let account = RequestContext::of(&request).account().cloned();
        let run = move |request: pb::ListClientsRequest, principal: Principal| async move {
            let (member, flow) = (self.0.member.clone(), flow_of(&principal, account.as_deref()));
            let rule = super::limits::parse(&member, &request.rule.unwrap_or_default())?;
            let find = move || list(&member, account.as_deref(), &rule, request.lease_ids);
            // Like `Top`, it is needed most when the bulk lane is overloaded.
            Ok(self.0.member.scheduler().read(Lane::Small, flow, find).await)
        };
        unary(&self.0, Method::ListClients, |_| true, request, run).await
    }

    async fn list_refusals(
        &self,
        request: Request<pb::ListRefusalsRequest>,
    ) -> Result<Response<pb::ListRefusalsResponse>, Status> {
        let run = |_, _| async {
            let header = self.0.member.current_header();
            Ok(pb::ListRefusalsResponse { header, refusals: self.0.member.refusals() })
        };
        unary(&self.0, Method::ListRefusals, |_| true, request, run).await
    }
}
