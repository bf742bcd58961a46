//! Tests that need no running member: the pure cores against their models, the known bugs, the rules of the source
//! tree, and the public items for other programs.

#[path = "kit/ports.rs"]
mod ports;
#[path = "kit/scripts.rs"]
mod scripts;

mod lints;
mod mutants;
mod mvcc;
mod raft_cluster;
mod released;
