//! Tests that need no cluster: the pure state machines against their models, the mutant patches,
//! the source tree's lints, and the released settings.

mod compatibility {
    pub mod released;
}

mod faults {
    pub mod mutants;
}

mod internals {
    pub mod mvcc;
    pub mod older_etcd;
    pub mod raft_cluster;
    pub mod script_runner;
}

mod project {
    pub mod ci;
    pub mod lints;
    pub mod release;
    pub mod summary;
}
