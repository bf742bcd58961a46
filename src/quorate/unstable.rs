//! The paths at which releases up to 0.4.0 exported the parts of the server.
//!
//! They keep compiling, but their items may change in any release, so the docs hide them. Code in
//! this repository imports the inner crates by their own names.

#[doc(hidden)]
pub use quorate_backup as backup;
#[doc(hidden)]
pub use quorate_bench as bench;
#[doc(hidden)]
pub use quorate_core as core;
#[doc(hidden)]
pub use quorate_ctl as ctl;
#[doc(hidden)]
pub use quorate_proxy as proxy;
#[doc(hidden)]
pub use quorate_rehearse as rehearse;
#[doc(hidden)]
pub use quorate_server::{
    access, actors, admission, api, assembly, audit, auth, bootstrap, member, peer, repair,
    scheduler, socket, status, tls,
};
#[doc(hidden)]
pub use quorate_storage as storage;
#[doc(hidden)]
pub use quorate_telemetry::{fatal, metrics, spans};
#[doc(hidden)]
pub use quorate_utl as utl;
