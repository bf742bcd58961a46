//! Compares the model with the real nodes.

use std::fmt::Debug;

use quorate_core::raft;
use quorate_core::types::{Index, Term};

use super::cluster::Cluster;
use super::driver::Driver;
use super::wire;
use crate::log::entries::Id;
use crate::log::proposal::Write;
use crate::log::read::Read;
use crate::log::state::{Role, State};

#[derive(Debug)]
pub struct Difference {
    pub what: &'static str,
    pub values: String,
}

pub fn same<T: PartialEq + Debug>(what: &'static str, model: T, real: T) -> Result<(), Difference> {
    if model == real {
        return Ok(());
    }
    Err(Difference { what, values: format!("{model:?} in the model, {real:?} on the nodes") })
}

pub fn compare(model: &State, real: &Cluster) -> Result<(), Difference> {
    for (id, driver) in model.ids().zip(&real.members) {
        same("damage", model[id].damage.is_some(), driver.is_none())?;
        if let Some(driver) = driver {
            compare_member(model, id, driver)?;
        }
    }
    let mut delayed: Vec<_> = real.delayed.iter().map(wire::message).collect();
    delayed.sort_unstable();
    same("delayed messages", &model.delayed, &delayed)?;
    if let Write::Waiting { stamp, .. } = model.write {
        same("stamp", stamp.map(|term| Term(term.into())), real.stamp)?;
    }
    let is_answered = matches!(model.read, Read::Answered { .. });
    same("answered read", is_answered, real.has_answered_read)
}

fn compare_member(state: &State, id: Id, driver: &Driver) -> Result<(), Difference> {
    let (model, node, status) = (&state[id], &driver.node, driver.node.status());
    let index = |index: u8| Index(index.into());
    let role = match model.role {
        Role::Follower { .. } => raft::Role::Follower,
        Role::Candidate { .. } => raft::Role::Candidate,
        Role::Leader { .. } => raft::Role::Leader,
    };
    same("term", Term(model.term.into()), status.term)?;
    same("vote", model.vote, wire::id(status.vote.0))?;
    same("log", model.log, wire::log(&driver.written.entries))?;
    same("first index", index(model.snapshot + 1), status.first_index)?;
    same("last index", index(model.log.last_index()), status.last_index)?;
    same("commit index", index(model.commit), status.commit)?;
    same("role", role, status.role)?;
    same("leader", state.leader_of(id), wire::id(status.leader.0))?;
    same("persisted index", index(model.persisted), node.last_persisted())?;
    same("applied index", index(model.applied()), status.applied)?;
    same("settled index", index(model.settled()), node.last_settled())?;
    same("members", wire::conf_state(state.members_of(id)), status.conf_state)
}
