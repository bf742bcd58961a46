//! Tests that need no cluster: the pure cores against their models, the mutants, the rules of the
//! source tree, and the public items for other programs.

mod compatibility {
    pub mod released;
}

mod faults {
    pub mod mutants;
}

mod internals {
    pub mod mvcc;
    pub mod raft_cluster;
    pub mod script_runner;
}

mod project {
    pub mod lints;
    pub mod summary;
}
