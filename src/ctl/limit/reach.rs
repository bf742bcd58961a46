//! Shows whom a new rule would hit, and warns if that is nobody, or Kubernetes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_client::methods;
use quorate_core::admission::top::Name;
use quorate_core::limits::{Measure, Rule};
use quorate_proto::quoratepb as pb;

use super::{Members, message};
use crate::failure::{Exit, Failure};
use crate::output::tell;

/// A block of several clients needs `--force` above this share of the recent work.
const SHARE_MAX: f64 = 0.5;
const CLIENTS_SHOWN: usize = 5;

/// What a rule applies to, on all members together.
#[derive(Default)]
struct Reach {
    /// The connections, watchers and leases of each user and address.
    clients: BTreeMap<(String, String), [u64; 3]>,
    has_keys: bool,
    is_kubernetes: bool,
}

impl Reach {
    fn of(replies: Vec<pb::ListClientsResponse>) -> Self {
        let mut reach = Reach::default();
        for reply in replies {
            reach.has_keys |= reply.has_keys;
            reach.is_kubernetes |= reply.is_kubernetes;
            for pb::Client { user, address, connections, watchers, leases, .. } in reply.clients {
                let sums = reach.clients.entry((user, address)).or_default();
                sums.iter_mut().zip([connections, watchers, leases]).for_each(|(sum, n)| *sum += n);
            }
        }
        reach
    }

    /// Whether others depend on the target: it is an API server, a prefix that is watched, or an
    /// address of several users. A connection has no user before its login.
    fn is_shared(&self, rule: &Rule) -> bool {
        let mut users = self.clients.keys().map(|(user, _)| user).filter(|it| !it.is_empty());
        let first = users.next();
        self.is_kubernetes
            || users.any(|user| Some(user) != first)
            || (!rule.is_per_client() && !self.clients.is_empty())
    }

    fn lines(&self) -> Vec<String> {
        let mut clients = Vec::from_iter(&self.clients);
        clients.sort_by_key(|(_, counts)| Reverse(counts.iter().sum::<u64>()));
        let line = |((user, address), counts): &(&(String, String), &[u64; 3])| {
            let held = counts.iter().zip(["connection", "watcher", "lease"]);
            let held = held.filter(|(count, _)| **count > 0);
            let held =
                held.map(|(n, what)| format!("{n} {what}{}", if *n == 1 { "" } else { "s" }));
            let user =
                if user.is_empty() { "no user".to_owned() } else { format!("user {user:?}") };
            let address = if address.is_empty() { "a unix socket" } else { address };
            format!("  {user} at {address}: {}", Vec::from_iter(held).join(", "))
        };
        let mut lines = Vec::from_iter(clients.iter().take(CLIENTS_SHOWN).map(line));
        if clients.len() > CLIENTS_SHOWN {
            lines.push(format!("  and {} more", clients.len() - CLIENTS_SHOWN));
        }
        lines
    }

    fn warning(&self, rule: &Rule, share: f64) -> Option<String> {
        let has_rate = rule.limits().any(|(measure, _)| measure.is_rate());
        let has_watch_limit = rule.max(Measure::Watches).is_some();
        if self.is_kubernetes && !rule.warns && (rule.blocks || has_rate || has_watch_limit) {
            return Some(format!(
                "warning: this hits kube-apiserver. {} To stop a flood, use --prefix with --max-keys 0 \
                 instead.",
                if rule.blocks {
                    "It reads an object before it deletes it, so `kubectl delete` fails under the \
                     block, and after a restart it is not ready until the block ends."
                } else {
                    "It answers a refused call with HTTP 500, and a delayed one holds up others."
                }
            ));
        }
        let is_stored = self.has_keys && !rule.is_per_client();
        if !self.clients.is_empty() || is_stored || share > 0.0 {
            return None;
        }
        let has_prefix = rule.prefix.as_ref().is_some_and(|prefix| !prefix.is_empty());
        let cause = if has_prefix && !self.has_keys {
            "No key has this prefix. Check its spelling, and its first slash"
        } else if rule.user.is_some() {
            "A client has a name only by its login or its certificate. `top --cluster` shows the names"
        } else if rule.address.is_some() {
            "Clients behind a proxy have its address. `top --cluster` shows the addresses"
        } else {
            return None;
        };
        Some(format!("warning: the rule matches nobody now. {cause}."))
    }
}

/// Estimates from `top` the share of the members' recent work that `rule` applies to.
fn share(rule: &Rule, tops: &[pb::TopResponse]) -> f64 {
    let cost = |rows: fn(&pb::TopResponse) -> &[pb::Usage], is_hit: &dyn Fn(&[u8]) -> bool| {
        tops.iter().flat_map(rows).filter(|row| is_hit(&row.name)).map(|row| row.cost).sum::<u64>()
    };
    let of_user = rule
        .user
        .as_ref()
        .map(|user| cost(|top| &top.users, &|name| name == Name::new(user.as_bytes()).as_bytes()));
    let of_address = rule.address.map(|network| {
        let address = |name: &[u8]| str::from_utf8(name).ok()?.parse::<std::net::IpAddr>().ok();
        cost(|top| &top.addresses, &|name| address(name).is_some_and(|it| network.contains(&it)))
    });
    // `top` groups keys by their first two directories, so a longer prefix is charged the cost of
    // the row that contains it.
    let of_prefix = rule.prefix.as_ref().map(|prefix| {
        let holds = |name: &[u8]| name == Name::prefix_of(prefix.as_bytes()).as_bytes();
        cost(|top| &top.prefixes, &|name| name.starts_with(prefix.as_bytes()) || holds(name))
    });
    let total: u64 = tops.iter().filter_map(|top| top.total.as_ref()).map(|it| it.cost).sum();
    let least = [of_user, of_address, of_prefix].into_iter().flatten().min().unwrap_or(total);
    least as f64 / total.max(1) as f64
}

/// Prints whom `rule` applies to. Without `force`, refuses a block that would stop most of the work
/// and hit bystanders: clients behind a proxy share an address, and all of Kubernetes is one user.
pub(super) async fn show(members: &Members, rule: &Rule, force: bool) -> Result<(), Failure> {
    let top = pb::TopRequest { limit: 0 };
    let list = pb::ListClientsRequest { rule: Some(message(rule)), lease_ids: false };
    let (tops, lists) = tokio::try_join!(
        members.ask_quickly(methods::TOP, &top),
        members.ask_quickly(methods::LIST_CLIENTS, &list)
    )?;
    if tops.is_empty() {
        return Ok(());
    }
    // Members of earlier releases do not list their clients.
    let (share, reach) = (share(rule, &tops), (!lists.is_empty()).then(|| Reach::of(lists)));
    let text = format!("the rule applies to up to {:.0}% of the recent work", 100.0 * share);
    match reach.as_ref().map(Reach::lines).filter(|lines| !lines.is_empty()) {
        Some(lines) => tell(format_args!("{text}, and to:\n{}", lines.join("\n"))),
        None => tell(text),
    }
    reach.iter().filter_map(|reach| reach.warning(rule, share)).for_each(tell);
    let is_shared = reach.is_none_or(|reach| reach.is_shared(rule));
    if rule.blocks && !rule.warns && share > SHARE_MAX && is_shared && !force {
        let text = "the block would stop most of the work, and others may depend on its target";
        return Err(Failure::new(Exit::Error, text)
            .hint("Nothing is blocked. Narrow the rule, or add --force."));
    }
    Ok(())
}
