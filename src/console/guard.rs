//! Cross-site protection: other sites may not call the API, frame the page or load its files.
//!
//! These checks matter even without cookies, because any site's requests get the visitor's network
//! access and client certificate from the browser.

use http::header::{HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderName, HeaderValue};

use crate::Response;
use crate::error::{Code, Error};

const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
         font-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    // The URL may contain the secret, so it must not leak to other sites.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Adds the headers that every response has.
pub fn protected(mut response: Response) -> Response {
    for (name, value) in HEADERS {
        let (name, value) = (HeaderName::from_static(name), HeaderValue::from_static(value));
        response.headers_mut().insert(name, value);
    }
    response
}

/// Returns the host and port that the browser requested.
pub fn authority(head: &Parts) -> Result<Authority, Error> {
    let named = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
    let authority = head.uri.authority().cloned().or_else(named);
    authority
        .filter(|authority| !authority.as_str().contains('@'))
        .ok_or_else(|| Error::new(Code::Forbidden, "the request has no valid Host header"))
}

/// Rejects cross-origin requests. A browser sends `Origin` with each POST and each WebSocket, so a
/// request without it comes from a program that could just as well call the v3 API.
pub fn check_site(head: &Parts, own: &Authority, is_tls: bool) -> Result<(), Error> {
    let is_own = |origin: &HeaderValue| {
        let origin = origin.to_str().unwrap_or_default();
        // A reverse proxy may terminate TLS, but no proxy adds TLS for a page that was served in
        // plaintext.
        let plain = || origin.strip_prefix("http://").filter(|_| !is_tls);
        origin.strip_prefix("https://").or_else(plain).is_some_and(|named| own == named)
    };
    let mut sites = head.headers.get_all("sec-fetch-site").iter();
    if head.headers.get_all(ORIGIN).iter().all(is_own) && sites.all(|site| site == "same-origin") {
        return Ok(());
    }
    Err(Error::new(Code::Forbidden, "only the console's own page may call its API")
        .hint("A reverse proxy has to pass the Host header on unchanged."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_has_to_match_in_scheme_host_and_port() {
        let passes = |origin: &str, is_tls| {
            let request = http::Request::builder().header(ORIGIN, origin).body(()).unwrap();
            check_site(&request.into_parts().0, &Authority::from_static("db:2379"), is_tls).is_ok()
        };
        assert!(passes("http://db:2379", false) && passes("https://DB:2379", false));
        assert!(passes("https://db:2379", true) && !passes("http://db:2379", true));
        for other in ["null", "", "db:2379", "http://db", "http://db:23790", "http://a.db:2379"] {
            assert!(!passes(other, false), "{other}");
        }
    }
}
