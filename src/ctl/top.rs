//! `top`: the users, addresses and key prefixes that cost each member the most. etcdctl has no such
//! command.

use clap::Args;
use quorate_client::{ServerError, methods};
use quorate_flags::amount::binary_size;
use quorate_proto::quoratepb::{TopRequest, TopResponse, Usage};

use crate::endpoint::{missed, servers};
use crate::failure::{Cause, Exit, Failure};
use crate::globals::Globals;
use crate::output::{Format, Members, Object, Page, Reply, drawn, list, quoted, string};
use crate::session::Wait;

/// The row of the prefix table for calls that have no key. A snapshot can make it the costliest.
const NO_KEY: &str = "(no key: snapshots, leases, status)";

#[derive(Args, Debug)]
pub struct TopArgs {
    /// Query all cluster members, not only --endpoints
    #[arg(long)]
    pub cluster: bool,
    /// Maximum number of rows in each list; 0 shows every row that the member tracks
    #[arg(long, value_name = "int", default_value_t = 10)]
    limit: u32,
}

pub async fn run(args: TopArgs, globals: &Globals) -> Result<(), Failure> {
    let mut printer = globals.printer()?;
    // The `simple` format already prints tables.
    if printer.format == Format::Table {
        printer.format = Format::Simple;
    }
    let access = globals.access()?;
    let wait = Wait::Answer(globals.command_timeout);
    let (mut reports, mut failed) = (Vec::new(), false);
    for server in servers(globals, &access, args.cluster).await? {
        let session = access.session(std::slice::from_ref(&server), wait)?;
        match session.call(methods::TOP, &TopRequest { limit: args.limit }).await {
            Ok(top) => reports.push((server.text, top)),
            Err(failure) => failed = missed("top lists", &server, explained(failure))?.is_some(),
        }
    }
    printer.show(&Reports(reports))?;
    if failed { Err(Failure::silent(Exit::Error as u8)) } else { Ok(()) }
}

fn explained(failure: Failure) -> Failure {
    match failure.cause {
        Cause::Server(ServerError::PermissionDenied | ServerError::UserEmpty) => {
            failure.hint("top needs the role root: use --user, or --cert and --key")
        }
        Cause::Unimplemented => failure.hint(
            "top is an extension of Quorate. This endpoint is etcd, an older Quorate, or a proxy of either",
        ),
        _ => failure,
    }
}

/// Escapes control characters and invalid UTF-8, because clients choose these names.
fn escaped(name: &[u8]) -> String {
    let text = quoted(name);
    text[1..text.len() - 1].to_owned()
}

/// Each endpoint with its response.
struct Reports(Vec<(String, TopResponse)>);

impl Reply for Reports {
    fn simple(&self, page: &mut Page) {
        for (endpoint, top) in &self.0 {
            let total = top.total.clone().unwrap_or_default();
            page.line(format_args!(
                "{endpoint}, member {:x}, last {} s: {} requests, {} keys, {}",
                top.header.map_or(0, |header| header.member_id),
                top.window_ms.div_ceil(1000),
                total.requests,
                total.keys,
                binary_size(total.bytes),
            ));
            for (title, rows) in
                [("user", &top.users), ("address", &top.addresses), ("prefix", &top.prefixes)]
            {
                let nameless = if title == "prefix" { NO_KEY } else { "(none)" };
                let rows: Vec<_> = rows.iter().map(|it| row(it, total.cost, nameless)).collect();
                let heading = [
                    title,
                    "cost",
                    "requests",
                    "keys",
                    "bytes",
                    "watchers",
                    "connections",
                    "lease grants",
                ];
                // Connections and leases belong to no prefix.
                let columns = if title == "prefix" { 6 } else { heading.len() };
                let rows = Vec::from_iter(rows.iter().map(|row| row[..columns].to_vec()));
                page.raw(drawn(&heading[..columns], &rows).as_bytes());
            }
        }
    }

    fn json(&self, page: &mut Page) {
        list(page, &self.0, |page, (endpoint, top)| {
            Object::write(page, |object| {
                object.text("endpoint", endpoint);
                object.message("header", top.header.as_ref());
                object.always("window_ms", top.window_ms);
                object.message("total", top.total.as_ref());
                for (name, rows) in [
                    ("users", &top.users),
                    ("addresses", &top.addresses),
                    ("prefixes", &top.prefixes),
                ] {
                    object.field(name, |page| list(page, rows, Object::of));
                }
            });
        });
    }
}

fn row(usage: &Usage, total_cost: u64, nameless: &str) -> Vec<String> {
    let [least, most] = [usage.cost, usage.cost.saturating_add(usage.cost_error)]
        .map(|cost| format!("{:.1}", 100.0 * cost as f64 / total_cost.max(1) as f64));
    vec![
        if usage.name.is_empty() { nameless.to_owned() } else { escaped(&usage.name) },
        if least == most { format!("{least}%") } else { format!("{least}-{most}%") },
        usage.requests.to_string(),
        usage.keys.to_string(),
        binary_size(usage.bytes),
        usage.watchers.to_string(),
        usage.connections.to_string(),
        usage.lease_grants.to_string(),
    ]
}

impl Members for Usage {
    fn members(&self, object: &mut Object<'_>) {
        object.field("name", |page| string(page, &escaped(&self.name)));
        object.always("requests", self.requests);
        object.always("keys", self.keys);
        object.always("bytes", self.bytes);
        object.always("cost", self.cost);
        object.always("cost_error", self.cost_error);
        object.always("watchers", self.watchers);
        object.always("connections", self.connections);
        object.always("lease_grants", self.lease_grants);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_escapes_its_name_and_shows_an_uncertain_cost_as_a_range() {
        let name = b"\x1b[2J\n\xff\\".to_vec().into();
        let usage = Usage {
            name,
            requests: 1,
            keys: 2,
            bytes: 3,
            cost: 250,
            cost_error: 4,
            ..Usage::default()
        };
        assert_eq!(row(&usage, 1000, "")[..5], [r"\x1b[2J\n\xff\\", "25.0-25.4%", "1", "2", "3 B"]);
        assert_eq!(row(&Usage::default(), 0, "(none)")[..2], ["(none)", "0.0%"]);
    }
}
