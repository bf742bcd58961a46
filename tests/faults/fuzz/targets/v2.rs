//! Fuzzes v2 API requests.

use std::collections::BTreeSet;

use axum::http::Method;
use quorate_core::v2::{Path, Timestamp};
use quorate_server::api::v2::fuzzing::{Call, Form};

use super::heap::bounded;

/// `key?query`. The parameters are those that `form_urlencoded` finds, and a cleaned path stays as
/// it is.
pub fn v2_request(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b'?');
    let (key, query) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let Ok(form) = bounded(data, 128, || Form::parse(&[], query)) else { return };
    let mut seen = BTreeSet::new();
    for (name, value) in form_urlencoded::parse(query) {
        if !name.contains(char::REPLACEMENT_CHARACTER) && seen.insert(name.clone()) {
            assert_eq!(form.first(&name).map(String::from_utf8_lossy), Some(value));
        }
    }
    let now = Timestamp(1 << 60);
    for method in [Method::GET, Method::PUT, Method::POST, Method::DELETE] {
        let parse = || Call::parse(&method, key, &form, now);
        if let Ok(call) = bounded(data, 128, parse) {
            assert_eq!(Path::new(call.path.to_bytes()), call.path);
        }
    }
}
