//! Small types for settings.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use quorate_flags::words;

use super::duration::{self, GoDuration};

/// The default of `--log-rotation-config-json`.
pub const DEFAULT_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

words! {
    /// Whether the first start bootstraps a new cluster or joins an existing one.
    ClusterState { New = "new", Existing = "existing" }
}

words! {
    /// Whether the process forwards requests to members, instead of being a member.
    ProxyMode {
        Off = "off",
        /// Only read requests are forwarded.
        Readonly = "readonly",
        On = "on",
    }
}

words! {
    /// How to interpret the retention of automatic compaction.
    CompactionMode { Periodic = "periodic", Revision = "revision" }
}

words! {
    /// The level of detail of the metrics.
    MetricsDetail {
        Basic = "basic",
        /// Also measures the time of each gRPC call, by method.
        Extensive = "extensive",
    }
}

/// The revisions that automatic compaction keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retention {
    Off,
    /// Keeps the history of this period; > 0.
    Period(Duration),
    /// This many revisions. At least 1.
    Revisions(i64),
}

impl Retention {
    /// Parses a retention. An integer means hours or revisions, depending on `mode`. Anything else
    /// is a duration, whose nanoseconds are the number of revisions in revision mode, as in etcd. 0
    /// disables compaction, and so does a time that is negative or too long for a duration.
    pub fn parse(mode: CompactionMode, text: &str) -> Result<Self, String> {
        let number = match text.parse::<i64>() {
            Ok(number @ 0..) => match mode {
                CompactionMode::Revision => number,
                CompactionMode::Periodic => number.checked_mul(3_600_000_000_000).unwrap_or(0),
            },
            _ => duration::parse(text)?.0,
        };
        match (mode, number) {
            (_, ..=0) => Ok(Retention::Off),
            (CompactionMode::Periodic, _) => {
                Ok(Retention::Period(Duration::from_nanos(number.unsigned_abs())))
            }
            (CompactionMode::Revision, _) => Ok(Retention::Revisions(number)),
        }
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Retention::Off => f.write_str("0s"),
            Retention::Period(period) => GoDuration::from(*period).fmt(f),
            Retention::Revisions(count) => count.fmt(f),
        }
    }
}

/// The origins that CORS allows. The default is none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origins {
    Any,
    /// Origins, as in the `Origin` header.
    Only(BTreeSet<String>),
}

impl Default for Origins {
    fn default() -> Self {
        Origins::Only(BTreeSet::new())
    }
}

impl Origins {
    /// Whether CORS allows requests from `origin`.
    pub fn allows(&self, origin: &str) -> bool {
        match self {
            Origins::Any => true,
            Origins::Only(origins) => origins.contains(origin),
        }
    }
}

/// The provider of auth tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthToken {
    /// No provider: every token is refused.
    None,
    /// Random tokens, kept in memory.
    Simple,
    Jwt(JwtOptions),
}

/// The options after `jwt,`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JwtOptions {
    /// `RS256`, `HS512`, `EdDSA`...
    pub sign_method: String,
    pub pub_key: PathBuf,
    pub priv_key: PathBuf,
    pub ttl: Duration,
}

impl AuthToken {
    /// Returns the names of the unknown options in a string for [`AuthToken::parse`].
    pub fn unknown_options(text: &str) -> Vec<&str> {
        let mut parts = text.split(',');
        if parts.next() != Some("jwt") {
            return Vec::new();
        }
        let names = parts.filter_map(|part| part.split_once('=').map(|(name, _)| name));
        names.filter(|name| !JWT_OPTIONS.contains(name)).collect()
    }

    /// Parses `--auth-token`, which is empty, `simple`, or `jwt` followed by comma-separated
    /// options.
    ///
    /// # Errors
    /// A message that names the problem. etcd only reports that the options are invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let (name, value) = match part.split_once('=') {
                Some((name, value)) if !value.contains('=') => (name, value),
                _ => return Err(format!("option {part:?} has not the form name=value")),
            };
            if options.iter().any(|(other, _)| *other == name) {
                return Err(format!("option {name:?} is given twice"));
            }
            options.push((name, value));
        }
        let option = |name: &str| options.iter().find(|(n, _)| *n == name).map(|(_, v)| *v);
        match kind {
            "" => Ok(AuthToken::None),
            "simple" => Ok(AuthToken::Simple),
            "jwt" => {
                let sign_method = option("sign-method").ok_or("jwt needs sign-method")?;
                if !SIGN_METHODS.contains(&sign_method) {
                    return Err(format!("unknown sign-method {sign_method:?}"));
                }
                let ttl = match option("ttl") {
                    None | Some("") => Duration::from_secs(300),
                    Some(text) => match duration::parse(text)?.to_std() {
                        Some(ttl) if !ttl.is_zero() => ttl,
                        _ => return Err(format!("ttl must be >0 (set to {text})")),
                    },
                };
                Ok(AuthToken::Jwt(JwtOptions {
                    sign_method: sign_method.to_owned(),
                    pub_key: option("pub-key").unwrap_or_default().into(),
                    priv_key: option("priv-key").unwrap_or_default().into(),
                    ttl,
                }))
            }
            _ => Err(format!("unknown token type {kind:?}")),
        }
    }
}

const JWT_OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

const SIGN_METHODS: [&str; 13] = [
    "HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256",
    "ES384", "ES512", "EdDSA",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_read_by_mode() {
        use CompactionMode::{Periodic, Revision};
        let hour = Duration::from_secs(3600);
        for (mode, text, retention) in [
            (Periodic, "0", Retention::Off),
            (Periodic, "0s", Retention::Off),
            (Periodic, "-5m", Retention::Off),
            (Periodic, "9223372036854775807", Retention::Off),
            (Periodic, "2", Retention::Period(2 * hour)),
            (Periodic, "90m", Retention::Period(hour + hour / 2)),
            (Revision, "1000", Retention::Revisions(1000)),
            (Revision, "1us", Retention::Revisions(1000)),
        ] {
            assert_eq!(Retention::parse(mode, text), Ok(retention), "{text}");
        }
        for text in ["", "-1", "x", "99999999999999999999"] {
            assert!(Retention::parse(Periodic, text).is_err(), "{text}");
        }
    }

    #[test]
    fn auth_tokens() {
        assert_eq!(AuthToken::parse(""), Ok(AuthToken::None));
        assert_eq!(AuthToken::parse("simple"), Ok(AuthToken::Simple));
        let jwt = AuthToken::parse("jwt,sign-method=RS256,pub-key=a,ttl=10m").unwrap();
        let expected = JwtOptions {
            sign_method: "RS256".to_owned(),
            pub_key: "a".into(),
            priv_key: PathBuf::new(),
            ttl: Duration::from_secs(600),
        };
        assert_eq!(jwt, AuthToken::Jwt(expected));
        assert_eq!(AuthToken::unknown_options("jwt,sign-method=RS256,a=b,ttl=1s,c=d"), ["a", "c"]);
        assert_eq!(AuthToken::unknown_options("simple"), [""; 0]);
        for text in ["jwt", "jwt,sign-method=X", "jwt,sign-method", "oidc", "simple,a=1,a=2"] {
            assert!(AuthToken::parse(text).is_err(), "{text}");
        }
    }
}
