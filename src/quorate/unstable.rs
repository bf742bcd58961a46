//! Re-exports the server's internals at the paths that they had in releases up to 0.4.0.
//!
//! The paths keep compiling, but their items may change in any release, so the docs hide them. Code
//! in this repository imports the inner crates by their own names.

#[doc(hidden)]
pub use quorate_backup as backup;
#[doc(hidden)]
pub use quorate_bench as bench;
#[doc(hidden)]
pub use quorate_ctl as ctl;
#[doc(hidden)]
pub use quorate_proxy as proxy;
#[doc(hidden)]
pub use quorate_rehearse as rehearse;
#[doc(hidden)]
pub use quorate_server::{
    access, admission, api, assembly, audit, auth, bootstrap, member, peer, repair, scheduler,
    socket, status, tls,
};
#[doc(hidden)]
pub use quorate_storage as storage;
#[doc(hidden)]
pub use quorate_telemetry::{fatal, metrics, spans};
#[doc(hidden)]
pub use quorate_utl as utl;

#[doc(hidden)]
pub mod actors {
    pub use quorate_server::actors::applier::{snapshot_export, v2_watchers};
    pub use quorate_server::actors::lease::audit as lease_audit;
    pub use quorate_server::actors::*;
    pub use quorate_server::runtime::*;
    pub use quorate_server::state::*;

    pub mod peer_messages {
        pub use quorate_server::actors::peer_messages::*;
        pub use quorate_server::state::liveness::*;
    }

    pub mod watch {
        pub use quorate_server::actors::watch::*;
        pub use quorate_server::state::hub_backlog::*;
    }
}

#[doc(hidden)]
pub mod core {
    pub use quorate_core::apply::membership_recovery;
    pub use quorate_core::cluster::*;
    pub use quorate_core::policy::*;
    pub use quorate_core::*;
}
