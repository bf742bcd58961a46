//! All tests that run members as their users do, with real processes, connections and clusters.
//! They form a single test binary, because each such binary links the entire server.
//!
//! CONTRIBUTING.md, "Writing a test that starts a member", says which helper to use.

mod kit;

mod compatibility {
    pub mod ctl;
    pub mod differential;
    pub mod formats;
    pub mod gateway;
    pub mod kubernetes;
    pub mod libraries;
    pub mod mixed;
    pub mod older;
    pub mod parity;
    pub mod released {
        mod binary;
        mod console;
        mod data;
        mod fields;
        mod record;
    }
    pub mod utl;
    pub mod v2;
    pub mod wire;
}

mod faults {
    pub mod abuse;
    pub mod admission;
    pub mod backup;
    pub mod cluster;
    pub mod crash;
    pub mod daemon;
    pub mod limits;
    pub mod linearizability;
    pub mod oversized;
    pub mod repair;
    pub mod space;
}

mod features {
    pub mod audit;
    pub mod auth;
    pub mod bench;
    pub mod bootstrap;
    pub mod console;
    pub mod discovery;
    pub mod dns;
    pub mod http2;
    pub mod init;
    pub mod inspect;
    pub mod intermediaries;
    pub mod limits;
    pub mod maintenance;
    pub mod members;
    pub mod metrics;
    pub mod migration;
    pub mod peer_network;
    pub mod proxy;
    pub mod settings;
    pub mod spans;
    pub mod tls;
}

mod internals {
    pub mod engines;
}

mod project {
    pub mod chart;
    pub mod chart_upgrade;
    pub mod founding_record;
    pub mod packages;
    pub mod reference;
    pub mod tutorial;
}
