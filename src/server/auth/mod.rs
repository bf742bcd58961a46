//! Authentication: finds the user behind a password, a token or a client certificate.

pub mod identity;
pub(crate) mod password_cache;
pub(crate) mod passwords;
pub mod token;
