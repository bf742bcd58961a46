//! Keeps the pages of other sites away from a port, for members and proxies alike.
//!
//! A browser lends every page its place in the network and its client certificate. It names the
//! page in `Origin` with each WebSocket, each request but GET and HEAD, and each request to another
//! site whose answer the page may read. That leaves two kinds of GET:
//!
//! - A page embeds a URL of ours, and learns whether it loads. `Sec-Fetch-Site` shows that.
//! - A site points its own name at our address (DNS rebinding), and so reads "its own" pages. Only
//!   `Host` shows that. Over TLS, the browser has checked the name against our certificate.
//!
//! Programs reach a port on the network under any name, so there only a whitelist restricts `Host`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};

const ANY: &str = "*";
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DESTINATION: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// The sites that may use a port. By default, these are no pages but its own.
#[derive(Clone, Debug, Default)]
pub struct Sites {
    allows_any_origin: bool,
    allowed: Vec<Site>,
    advertised: Vec<Site>,
    /// The names in the whitelist, beside a `*`.
    names: BTreeSet<String>,
    /// Whether `names` are the only ones for plain HTTP.
    has_only_names: bool,
    is_on_loopback: bool,
}

/// Why a request is refused. The text is the body of the response.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
pub enum Refusal {
    #[error(
        "\nThe Host header of this request, \"{0}\", is not one that this server answers to.\n\n\
         Over TLS every host is accepted. Without TLS, add the name that you use to the whitelist,\n\
         e.g. --host-whitelist \"*,{0}\". A list without the * refuses all other names and addresses.\n\n\
         The check protects against DNS rebinding (CVE-2018-5702).\n"
    )]
    Host(String),
    #[error(
        "This server takes no requests from pages of the origin \"{0}\". To allow them, add the \
         origin with its port to --cors. If it is an address of this server, add its name to \
         --host-whitelist."
    )]
    Origin(String),
    #[error("Pages of other sites may not embed the answers of this server.")]
    Embedded,
}

impl Refusal {
    pub fn status(&self) -> StatusCode {
        match self {
            Refusal::Host(_) => StatusCode::MISDIRECTED_REQUEST,
            Refusal::Origin(_) | Refusal::Embedded => StatusCode::FORBIDDEN,
        }
    }

    /// Returns the reason in a few words, for logs.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::Host(_) => "the host is not in --host-whitelist",
            Refusal::Origin(_) | Refusal::Embedded => "the origin is not in --cors",
        }
    }

    pub fn log(&self) {
        match self {
            Refusal::Host(host) => {
                tracing::warn!(
                    host,
                    "rejecting HTTP request from host that is not on the whitelist"
                );
            }
            Refusal::Origin(origin) => {
                tracing::warn!(origin, "rejecting HTTP request from origin that is not in --cors");
            }
            Refusal::Embedded => tracing::warn!("rejecting HTTP request that another site embeds"),
        }
    }
}

/// An admitted request, with the origin whose pages may read the response.
#[derive(Debug)]
pub struct Admitted(Option<HeaderValue>);

impl Admitted {
    /// Sets the CORS headers of the response, in place of any that it has.
    pub fn mark(self, headers: &mut HeaderMap) {
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        let names = HeaderValue::from_static("accept, content-type, authorization");
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_METHODS, self.0.as_ref().map(|_| methods)),
            (ACCESS_CONTROL_ALLOW_ORIGIN, self.0.clone()),
            (ACCESS_CONTROL_ALLOW_HEADERS, self.0.as_ref().map(|_| names)),
        ] {
            match value {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
    }
}

impl Sites {
    /// Creates the rules from `--cors`, `--host-whitelist` and the URLs that the port is known by.
    pub fn new(origins: &[&str], whitelist: &[&str], advertised: &[&str]) -> Self {
        let sites = |urls: &[&str]| urls.iter().copied().filter_map(Site::parse).collect();
        Sites {
            allows_any_origin: origins.contains(&ANY),
            allowed: sites(origins),
            advertised: sites(advertised),
            names: whitelist.iter().filter(|name| **name != ANY).map(|name| plain(name)).collect(),
            has_only_names: !whitelist.is_empty() && !whitelist.contains(&ANY),
            is_on_loopback: false,
        }
    }

    /// Returns the rules for a listener with this address.
    #[must_use]
    pub fn at(self, address: SocketAddr) -> Self {
        Sites { is_on_loopback: address.ip().to_canonical().is_loopback(), ..self }
    }

    /// Whether `name` means this server, and no other site can have pointed it here.
    fn is_own_name(&self, name: &str) -> bool {
        let name = plain(name);
        let is_known = name == "localhost"
            || name.parse::<IpAddr>().is_ok()
            || self.advertised.iter().any(|site| site.name == name);
        self.names.contains(&name) || is_known && !self.has_only_names
    }

    /// Decides on a request that is no gRPC call.
    ///
    /// # Errors
    /// If the request may come from a page that is not allowed.
    pub fn admit<B>(&self, request: &Request<B>, is_tls: bool) -> Result<Admitted, Refusal> {
        let headers = request.headers();
        let host = match request.uri().authority() {
            Some(authority) => Some(authority.as_str().into()),
            None => headers.get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes())),
        };
        let (name, port) = split(host.as_deref().unwrap_or_default());
        let is_own_host = is_tls || self.is_own_name(name);
        // Every browser names a host.
        let may_be_rebound = self.is_on_loopback && host.is_some() && reads_data(request);
        if !is_own_host && (self.has_only_names || may_be_rebound) {
            return Err(Refusal::Host(plain(name)));
        }
        if self.allows_any_origin {
            return Ok(Admitted(Some(HeaderValue::from_static(ANY))));
        }
        let Some(origin) = headers.get(ORIGIN) else {
            return if is_embedded(headers) { Err(Refusal::Embedded) } else { Ok(Admitted(None)) };
        };
        // WebSocket libraries send the address that they dial. A page that came in clear is not
        // ours over TLS, since anybody on the way could have written it.
        let is_own = |site: &Site| {
            let is_dialled =
                is_own_host && Site::new(site.is_tls, name, port).as_ref() == Some(site);
            (is_dialled || self.advertised.contains(site)) && (site.is_tls || !is_tls)
        };
        match origin.to_str().ok().and_then(Site::parse) {
            Some(site) if self.allowed.contains(&site) => Ok(Admitted(Some(origin.clone()))),
            Some(site) if is_own(&site) => Ok(Admitted(None)),
            _ => Err(Refusal::Origin(origin.as_bytes().escape_ascii().to_string())),
        }
    }
}

/// Removes the headers by which [`Sites::admit`] knows a page, from a request that a proxy has
/// admitted.
pub fn forget_page(headers: &mut HeaderMap) {
    headers.remove(ORIGIN);
    headers.remove(FETCH_SITE);
}

/// Whether a request opens a WebSocket, or is a GET that may return keys or settings. The harmless
/// paths are listed, because the others have many spellings. Probes and new members ask for them
/// under any name, and JSON calls are POSTs.
fn reads_data<B>(request: &Request<B>) -> bool {
    let first = request.uri().path().split('/').nth(1).unwrap_or_default();
    let is_harmless = matches!(
        first,
        "health"
            | "livez"
            | "readyz"
            | "metrics"
            | "version"
            | "proxy"
            | "members"
            | "v3"
            | "v3beta"
    );
    let mut protocols = request.headers().get_all(UPGRADE).iter();
    protocols.any(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
        || matches!(*request.method(), Method::GET | Method::HEAD) && !is_harmless
}

/// Whether a page of another site asks, other than by a link that the user follows.
fn is_embedded(headers: &HeaderMap) -> bool {
    headers.get(FETCH_SITE).is_some_and(|site| site == "cross-site" || site == "same-site")
        && headers.get(FETCH_DESTINATION).is_none_or(|destination| destination != "document")
}

/// An origin, in one spelling.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Site {
    is_tls: bool,
    name: String,
    port: u16,
}

impl Site {
    fn new(is_tls: bool, name: &str, port: Option<&str>) -> Option<Site> {
        let port = port.map_or(Some(if is_tls { 443 } else { 80 }), |port| port.parse().ok())?;
        Some(Site { is_tls, name: plain(name), port })
    }

    /// Returns `None` for what is no web address, such as the origin `null` of a sandbox or a file.
    fn parse(url: &str) -> Option<Site> {
        let (scheme, rest) = url.split_once("://")?;
        let is_tls = match scheme {
            "http" | "ws" => false,
            "https" | "wss" => true,
            _ => return None,
        };
        let (name, port) = split(rest.split_once('/').map_or(rest, |(host, _)| host));
        Site::new(is_tls, name, port)
    }
}

/// Splits `name:port`, where the port is optional.
fn split(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if name.ends_with(']') || !name.contains(':') => (name, Some(port)),
        _ => (host, None),
    }
}

/// Returns a name in lower case, and an IPv6 address without brackets.
fn plain(name: &str) -> String {
    name.trim_matches(['[', ']']).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOCKET: (&str, &str) = ("upgrade", "WebSocket");

    fn on(address: &str, origins: &[&str], whitelist: &[&str]) -> Sites {
        Sites::new(origins, whitelist, &["http://db.test:2379"]).at(address.parse().unwrap())
    }

    /// Returns the status for a request such as `GET http://host/path`, and the origin that may
    /// read the answer.
    fn ask(sites: &Sites, line: &str, headers: &[(&str, &str)]) -> (u16, Option<String>) {
        let (method, url) = line.split_once(' ').unwrap();
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, path) = rest.split_at(rest.find('/').unwrap());
        let request = Request::builder().method(method).uri(path).header("host", host);
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        match sites.admit(&request.body(()).unwrap(), scheme == "https") {
            Ok(admitted) => {
                // As etcd behind a proxy sends it.
                let any = (ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
                let mut headers = HeaderMap::from_iter([any]);
                admitted.mark(&mut headers);
                let reader = headers.get(ACCESS_CONTROL_ALLOW_ORIGIN);
                (200, reader.map(|origin| origin.to_str().unwrap().to_owned()))
            }
            Err(refusal) => (refusal.status().as_u16(), None),
        }
    }

    #[test]
    fn by_default_only_the_own_origin_passes() {
        for (url, origin, status) in [
            ("http://127.0.0.1:2379", "https://site.test", 403),
            ("http://127.0.0.1:2379", "null", 403),
            ("http://127.0.0.1:2379", "", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1:8080", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1", 403),
            ("http://127.0.0.1:2379", "http://192.0.2.1:2379", 403),
            ("http://127.0.0.1:2379", "http://db.test", 403),
            ("http://127.0.0.1:2379", "chrome-extension://127.0.0.1:2379", 403),
            ("http://rebound.test:2379", "http://rebound.test:2379", 403),
            ("http://localhost.rebound.test", "http://localhost.rebound.test", 403),
            ("https://any.test:2379", "http://any.test:2379", 403),
            ("https://db.test:2379", "http://db.test:2379", 403),
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379", 200),
            ("http://127.0.0.1:2379", "ws://127.0.0.1:2379/v3/watch", 200),
            ("http://127.0.0.1:2379", "http://db.test:2379", 200),
            ("http://LocalHost:2379", "http://localhost:2379/", 200),
            ("http://[::1]:2379", "http://[::1]:2379", 200),
            ("http://[::1]", "http://[::1]:80", 200),
            ("http://db.test", "https://db.test", 200),
            ("https://any.test:2379", "https://any.test:2379", 200),
        ] {
            for address in ["127.0.0.1:2379", "0.0.0.0:2379"] {
                let (sites, line) = (on(address, &[], &["*"]), format!("POST {url}/v3/kv/range"));
                assert_eq!(ask(&sites, &line, &[("origin", origin)]), (status, None), "{origin}");
                assert_eq!(ask(&sites, &line, &[]), (200, None), "{url}");
            }
        }
    }

    #[test]
    fn allowed_origins_are_told_so() {
        let line = "POST http://127.0.0.1:2379/v3/kv/put";
        let listed = on("127.0.0.1:1", &["https://A.test:443", "http://b.test:8080"], &[]);
        for origin in ["https://a.test", "http://b.test:8080"] {
            assert_eq!(ask(&listed, line, &[("origin", origin)]), (200, Some(origin.to_owned())));
        }
        for origin in ["http://a.test", "http://a.test:443", "http://b.test", "null"] {
            assert_eq!(ask(&listed, line, &[("origin", origin)]), (403, None), "{origin}");
        }
        let all = on("127.0.0.1:1", &["*"], &[]);
        assert_eq!(ask(&all, line, &[("origin", "null")]), (200, Some("*".to_owned())));
    }

    #[test]
    fn on_loopback_a_foreign_name_reads_no_data() {
        for (line, headers, status) in [
            ("GET http://rebound.test/v2/keys/a", &[][..], 421),
            ("HEAD http://rebound.test:2379/v2/keys/a", &[], 421),
            ("GET http://rebound.test/%762/keys/a", &[], 421),
            ("GET http://rebound.test//v2/keys/a", &[], 421),
            ("GET http://rebound.test/debug/vars", &[], 421),
            ("GET http://rebound.test/v3/watch", &[SOCKET], 421),
            ("GET https://rebound.test/v2/keys/a", &[], 200),
            ("GET http://rebound.test/readyz/non_learner", &[], 200),
            ("GET http://rebound.test/health", &[("upgrade", "h2c")], 200),
            ("PUT http://rebound.test/v2/keys/a", &[], 200),
            ("GET http://db.test/v2/keys/a", &[], 200),
            ("GET http://192.0.2.1/v3/watch", &[SOCKET], 200),
        ] {
            for address in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.2]:1"] {
                assert_eq!(ask(&on(address, &["*"], &["*"]), line, headers).0, status, "{line}");
            }
            assert_eq!(ask(&on("0.0.0.0:1", &[], &["*"]), line, headers).0, 200, "{line}");
            let aliased = on("127.0.0.1:1", &[], &["*", "Rebound.test"]);
            assert_eq!(ask(&aliased, line, headers).0, 200, "{line}");
        }
    }

    #[test]
    fn another_site_may_link_to_a_page_but_not_embed_it() {
        for (site, destination, status) in [
            ("cross-site", "script", 403),
            ("same-site", "object", 403),
            ("cross-site", "document", 200),
            ("same-origin", "empty", 200),
            ("none", "document", 200),
        ] {
            let headers = [("sec-fetch-site", site), ("sec-fetch-dest", destination)];
            let answer = ask(&Sites::default(), "GET http://localhost/v2/keys/a", &headers);
            assert_eq!(answer.0, status, "{headers:?}");
        }
    }
}
