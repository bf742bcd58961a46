//! How a founder on an empty directory learns that it has run before. The product does this in
//! `src/server/bootstrap/prior_run.rs`.

use std::collections::BTreeMap;

use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::founders::{Description, Newcomer};
use quorate_core::types::ClusterId;

use super::state::{Cluster, Name, require};
use super::{Case, Rule};

const CLUSTER: ClusterId = ClusterId(1);

impl Cluster {
    /// One round of queries. It ends the quarantine, marks the founder, or changes nothing.
    pub(super) fn ask_as_founder(
        &mut self,
        case: &Case,
        founder: Name,
        peer: Option<Name>,
    ) -> Option<()> {
        require(self[founder].is_quarantined && self[founder].is_sound(case))?;
        require(peer.is_none_or(|peer| self[peer].is_sound(case)))?;
        let answer = peer.map(|peer| (peer.id(), self.description(case, peer)));
        match newcomer(founder).judge(answer, &BTreeMap::new(), |a, b| a.id == b.id) {
            Ok(tally) if !tally.is_quorum && case.follows(Rule::FounderAwaitsQuorum) => {}
            Ok(_) => self[founder].is_quarantined = false,
            Err(_) => self[founder].is_marked = true,
        }
        Some(())
    }

    fn description(&self, case: &Case, peer: Name) -> Description {
        let members = members(self[peer].log.has_run() && case.follows(Rule::FounderBelievesPeers));
        Description { cluster_id: CLUSTER, members, founding_revision: None, restore: None }
    }
}

fn newcomer(founder: Name) -> Newcomer {
    Newcomer {
        cluster_id: CLUSTER,
        own: founder.id(),
        members: members(false),
        is_restored: false,
        revision: Some(1),
        restore: None,
        foreign: BTreeMap::new(),
    }
}

/// A member list. It shows by their client URLs that the members have run.
fn members(have_run: bool) -> Vec<MemberRecord> {
    let client_urls = vec![String::new(); usize::from(have_run)];
    let record = |member: Name| MemberRecord {
        id: member.id().0,
        client_urls: client_urls.clone(),
        ..MemberRecord::default()
    };
    Name::ALL.map(record).into()
}
