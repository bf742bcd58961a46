//! The test matrix. Each cell specifies a client program, a fault, and the members that the program
//! knows.

use super::fault::Fault::{self, *};
use super::patroni::Mode::{Etcd3, Failsafe, V2};
use super::program::Api;
use super::program::Program::{self, *};
use Demand::*;
use Knows::*;

/// The members whose addresses a program gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Knows {
    /// The member that the fault strikes. If it strikes two or all, a follower that stays.
    One,
    /// The two other members.
    Others,
    All,
}

impl Knows {
    pub fn name(self) -> &'static str {
        match self {
            One => "one",
            Others => "others",
            All => "all",
        }
    }
}

/// Something that Quorate has to keep in a cell, whether or not etcd does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// No call fails.
    EveryCall,
    /// No call fails that begins after the member has noticed that it is cut off.
    LaterCalls,
    /// The cluster has no election.
    Leader,
}

impl Demand {
    pub fn name(self) -> &'static str {
        match self {
            EveryCall => "every call",
            LaterCalls => "later calls",
            Leader => "leader",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub fault: Fault,
    pub program: Program,
    pub knows: Knows,
    pub demand: Option<Demand>,
}

const fn cell(fault: Fault, program: Program, knows: Knows) -> Cell {
    Cell { fault, program, knows, demand: None }
}

impl Cell {
    const fn demands(self, demand: Demand) -> Cell {
        Cell { demand: Some(demand), ..self }
    }

    /// A name that no other cell of the same fault has.
    pub fn name(&self) -> String {
        format!("{}-{}", self.program.name(), self.knows.name())
    }

    pub fn run_name(&self) -> String {
        let suffix = match self.program.api() {
            Api::V3 => "",
            Api::V3WithLogin => "-login",
            Api::V2 => "-v2",
        };
        format!("{}{suffix}", self.fault.name())
    }

    pub fn shares_run_with(&self, other: &Cell) -> bool {
        self.run_name() == other.run_name()
    }

    /// Installs what the cell needs. Returns false, and records a skip, if it cannot run here.
    pub fn prepare(&self) -> bool {
        self.fault.is_possible() && self.program.install()
    }
}

/// The releases of Patroni that `scripts/install-parity-programs` installs.
pub const PATRONI_3_0: &str = "3.0.2";
pub const PATRONI_4_0: &str = "4.0.4";
/// The last release that needs the JSON errors of etcd 3.5.
pub const PATRONI_4_1_0: &str = "4.1.0";
pub const PATRONI_4_1: &str = "4.1.6";

/// The cells of one run are next to each other.
pub const CELLS: [Cell; 60] = [
    cell(LeaderKilled, Go, Others).demands(EveryCall),
    cell(LeaderKilled, Go, All),
    cell(LeaderKilled, PythonEtcd3, One),
    cell(LeaderKilled, Node, All),
    cell(LeaderKilled, Jetcd, All),
    cell(LeaderKilled, Rust, All),
    cell(LeaderKilled, KubeApiserver, All),
    cell(LeaderKilled, Patroni(PATRONI_4_1, Etcd3), All),
    cell(LeaderFrozen, Go, All),
    cell(LeaderFrozen, Etcd3gw, One),
    cell(LeaderFrozen, Node, All),
    cell(LeaderFrozen, Jetcd, All),
    cell(LeaderFrozen, Rust, All),
    cell(LeaderFrozen, Patroni(PATRONI_3_0, Etcd3), All),
    cell(LeaderCutOff, Go, All),
    cell(LeaderCutOff, PythonEtcd3, One),
    cell(LeaderCutOff, Etcd3gw, One),
    cell(LeaderCutOff, Jetcd, One),
    cell(LeaderCutOff, Rust, One),
    cell(LeaderCutOff, Patroni(PATRONI_4_0, Etcd3), All),
    cell(FollowerCutOff, GoPatient, One).demands(EveryCall),
    cell(FollowerCutOff, Node, All),
    cell(FollowerCutOff, KubeApiserver, All),
    cell(FollowerCutOff, Patroni(PATRONI_3_0, Etcd3), All),
    cell(FollowerCutOff, Patroni(PATRONI_4_0, Etcd3), All),
    cell(FollowerCutOff, Patroni(PATRONI_4_0, Failsafe), All),
    cell(FollowerCutOff, Patroni(PATRONI_4_1, Etcd3), All),
    cell(FollowerCutOff, GoLogin, All).demands(LaterCalls),
    cell(FollowerCutOff, Patroni(PATRONI_4_1, V2), All),
    cell(DiskPause, Go, One).demands(EveryCall),
    cell(DiskPause, PythonEtcd3, One).demands(EveryCall),
    cell(DiskPause, Etcd3gw, One).demands(EveryCall),
    cell(DiskPause, Node, One).demands(EveryCall),
    cell(DiskPause, Jetcd, One).demands(EveryCall),
    cell(DiskPause, Rust, One).demands(EveryCall),
    cell(DiskPause, GoLogin, One).demands(EveryCall),
    cell(DiskHang, Go, All),
    cell(DiskHang, Etcd3gw, One),
    cell(DiskHang, Node, All),
    cell(DiskHang, Jetcd, All),
    cell(DiskHang, Patroni(PATRONI_4_0, Etcd3), All),
    cell(DiskHang, Patroni(PATRONI_3_0, V2), All),
    cell(DiskHang, Patroni(PATRONI_4_0, V2), All),
    cell(DiskHang, Patroni(PATRONI_4_1, V2), All),
    cell(QuorumLost, Go, All),
    cell(QuorumLost, PythonEtcd3, One),
    cell(QuorumLost, Jetcd, All),
    cell(QuorumLost, KubeApiserver, All),
    cell(QuorumLost, Patroni(PATRONI_4_0, Failsafe), All),
    cell(QuorumLost, Patroni(PATRONI_4_1, Failsafe), All),
    cell(RollingRestart, Go, All),
    cell(RollingRestart, Node, All),
    cell(RollingRestart, Jetcd, All),
    cell(RollingRestart, Rust, All),
    cell(RollingRestart, Patroni(PATRONI_4_1, Etcd3), All),
    cell(LinksReset, Go, All).demands(Leader),
    cell(LinksReset, Etcd3gw, One),
    cell(LargePuts, Go, One).demands(EveryCall),
    cell(LargePuts, Node, One).demands(EveryCall),
    cell(LargePuts, Jetcd, One).demands(EveryCall),
];
