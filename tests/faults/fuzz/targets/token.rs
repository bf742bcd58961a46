//! Fuzzes the parsing of clients' auth tokens.

use std::path::Path;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_config::{AuthToken, JwtOptions};
use quorate_core::types::Uptime;
use quorate_server::auth::token::{Clock, Tokens};

use super::heap::bounded;

/// Long after 1970, and always the same.
struct Stopped;

impl Clock for Stopped {
    fn uptime(&self) -> Uptime {
        Uptime(1 << 40)
    }

    fn unix_ms(&self) -> u64 {
        1_000_000_000_000
    }
}

thread_local! {
    static TOKENS: [Tokens; 2] = {
        let jwt = JwtOptions {
            sign_method: "HS256".to_owned(),
            pub_key: Default::default(),
            priv_key: key_file(),
            ttl: Duration::from_secs(300),
        };
        [AuthToken::Jwt(jwt), AuthToken::Simple].map(|kind| {
            Tokens::new(&kind, Duration::from_secs(300), Box::new(Stopped)).expect("a key")
        })
    };
}

fn key_file() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|dir| dir.join("tests/fixtures/tokens/hmac"))
        .find(|file| file.exists())
        .expect("the key of the tests")
}

/// The bytes as a token without a signature, and then as the content of a signed token.
pub fn token(data: &[u8]) {
    TOKENS.with(|[jwt, simple]| {
        if let Ok(text) = std::str::from_utf8(data) {
            let found = bounded(data, 64, || jwt.find(text));
            assert_eq!(found, None, "a token that nobody has signed");
            assert_eq!(simple.find(text), None);
            if let Some(index) = simple.named_index(text) {
                assert!(text.ends_with(&format!(".{index}")) || text.contains(".0"));
            }
        }
        let secret = std::fs::read(key_file()).unwrap();
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256","typ":"JWT"}"#);
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(data));
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let signed = hmac::sign(&key, message.as_bytes());
        let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(signed));
        if let Some(bearer) = bounded(data, 64, || jwt.find(&token)) {
            // Claims that no check reads may be invalid Unicode.
            let text = String::from_utf8_lossy(data);
            let claims: serde_json::Value = serde_json::from_str(&text).expect("claims are JSON");
            assert_eq!(claims["username"], *bearer.user);
            assert_eq!(jwt.find(&token), Some(bearer), "remembered as something else");
        }
    });
}
