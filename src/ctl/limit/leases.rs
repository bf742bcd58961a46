//! `lease list` for one client, whose leases a block leaves alive.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::Args;
use quorate_client::methods;
use quorate_core::limits::Rule;
use quorate_health::limits::{Answer, Miss};
use quorate_proto::{etcdserverpb, quoratepb as pb};

use super::add::selector;
use super::{Members, message};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::tell;

#[derive(Args, Debug)]
pub struct Holder {
    /// List only the leases that this user or client certificate name has granted or renewed
    #[arg(long, value_name = "string")]
    client: Vec<OsString>,
    /// List only the leases that this IP address or network has granted or renewed
    #[arg(long, value_name = "string")]
    address: Vec<OsString>,
}

impl Holder {
    pub fn is_given(&self) -> bool {
        !self.client.is_empty() || !self.address.is_empty()
    }

    /// Prints the client's leases. Fails afterwards if a member has not told those that it knows.
    pub async fn list_leases(&self, globals: &Globals) -> Result<(), Failure> {
        let mut settings = vec![("name", "leases".to_owned()), ("block", "true".to_owned())];
        settings.extend(selector("client", &self.client)?.map(|user| ("user", user)));
        settings.extend(selector("address", &self.address)?.map(|address| ("address", address)));
        let rule = Rule::parse(&settings, None).map_err(|it| Failure::arguments(it.to_string()))?;
        let request = pb::ListClientsRequest { rule: Some(message(&rule)), lease_ids: true };
        let (printer, members) =
            (globals.printer()?, Members::new(globals, globals.command_timeout)?);
        let answers = members.ask(methods::LIST_CLIENTS, &request, members.patience).await?;
        let replies = || answers.iter().flat_map(|answer| &answer.reply);
        if let Some(first) = replies().next() {
            let clients = replies().flat_map(|reply| &reply.clients);
            let ids = BTreeSet::from_iter(clients.flat_map(|client| &client.lease_ids));
            let leases = ids.into_iter().map(|&id| etcdserverpb::LeaseStatus { id }).collect();
            printer.show(&etcdserverpb::LeaseLeasesResponse { header: first.header, leases })?;
        }
        for Answer { member, reply } in &answers {
            match reply {
                Ok(_) => {}
                Err(Miss::NoLimits) => tell(format_args!(
                    "{member} is etcd or an older Quorate, and does not know who renews a lease"
                )),
                Err(miss) => tell(format_args!("{member} has not listed its leases: {miss}")),
            }
        }
        match replies().count() == answers.len() {
            true => Ok(()),
            false => Err(Failure::silent(Exit::Error as u8)),
        }
    }
}
