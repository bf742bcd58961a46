//! The ways in which the programs of a swap log in, with the programs and the flags of each.

use std::fs;
use std::path::Path;
use std::rc::Rc;

use crate::compatibility::parity::application::Credentials;
use crate::compatibility::parity::cells::{PATRONI_3_0, PATRONI_4_0, PATRONI_4_1, PATRONI_4_1_0};
use crate::compatibility::parity::patroni::Mode::Etcd3;
use crate::compatibility::parity::program::Program::{self, *};
use crate::kit::deck::Deck;
use crate::kit::login::CHEAP;
use crate::kit::rig::cluster::Options;

/// The user of the libraries and of Patroni. It may read and write all keys, and is not root.
pub const USER: &str = "app";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Login {
    /// Passwords with etcd's default tokens, which a member forgets when it stops.
    SimpleTokens,
    /// Passwords with JSON Web Tokens, which each change of a user or a role makes old.
    SignedTokens,
    /// The programs have a password, but authentication is off.
    Unused,
    /// The Common Name of a certificate is the user.
    Certificate,
}

impl Login {
    pub fn name(self) -> &'static str {
        match self {
            Login::SimpleTokens => "simple-tokens",
            Login::SignedTokens => "signed-tokens",
            Login::Unused => "unused",
            Login::Certificate => "certificate",
        }
    }

    pub fn programs(self) -> Vec<Program> {
        let (others, patronis): (&[Program], &[&str]) = match self {
            // Python's etcd3 is missing, because its gRPC sends no token without TLS.
            Login::SimpleTokens => {
                (&[Jetcd, Node, Etcd3gw, Rust, GoLogin], &[PATRONI_3_0, PATRONI_4_0, PATRONI_4_1])
            }
            Login::SignedTokens => (&[Etcd3gw, GoLogin], &[PATRONI_4_0, PATRONI_4_1_0]),
            Login::Unused => (&[Go], &[PATRONI_4_1_0]),
            Login::Certificate => (&[KubeApiserver], &[]),
        };
        patronis.iter().map(|it| Patroni(it, Etcd3)).chain(others.iter().copied()).collect()
    }

    /// The options of the members, and the credentials of the programs. A key goes into `dir`.
    pub fn prepare(self, dir: &Path) -> (Options, Credentials) {
        let deck = (self == Login::Certificate).then(|| Rc::new(Deck::new()));
        let mut options = deck.as_deref().map(Deck::options).unwrap_or_default().with(&CHEAP);
        if self == Login::SignedTokens {
            let key = dir.join("token.key");
            fs::write(&key, "the key of a test").unwrap();
            // A token that expires during the run would hide that it has become old.
            let token = format!("jwt,sign-method=HS256,ttl=1h,priv-key={}", key.display());
            options = options.with(&["--auth-token", &token]);
        }
        (options, Credentials { user: Some(USER), deck })
    }
}
