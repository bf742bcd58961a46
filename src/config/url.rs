//! URLs of members and clients. Their text is kept as it was written, because IDs are computed from
//! it.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use quorate_flags::value::list;

quorate_flags::words! {
    /// The scheme of a URL.
    Scheme {
        Http = "http",
        Https = "https",
        /// A unix socket.
        Unix = "unix",
        /// TLS over a unix socket.
        Unixs = "unixs",
    }
}

impl Scheme {
    /// Whether connections use TLS.
    pub const fn is_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }

    /// Whether the address is a file.
    pub const fn is_unix(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }
}

/// A URL in one of the forms that etcd accepts. URLs are ordered and compared as strings.
#[derive(Clone, Eq)]
pub struct Url {
    scheme: Scheme,
    text: String,
    /// The range of host and port in `text`.
    host: std::ops::Range<usize>,
    /// The host name and the port. For a unix URL they are empty and 0.
    name: String,
    port: u16,
}

/// Why a URL is invalid. The message is etcd's, plus a hint if the URL shows a common mistake.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum UrlError {
    #[error("parse {url:?}: {what}{}", advice(url))]
    Malformed { url: String, what: String },
    #[error("URL scheme must be http, https, unix, or unixs: {0}{advice}", advice = advice(.0))]
    Scheme(String),
    #[error("URL address does not have the form \"host:port\": {0}{advice}", advice = advice(.0))]
    Address(String),
    #[error("URL must not contain a path: {0}{advice}", advice = advice(.0))]
    Path(String),
}

/// Advice about frequent mistakes that a parser's message does not explain.
fn advice(url: &str) -> &'static str {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.split('/').next().unwrap_or_default();
    let host = host.rsplit('@').next().unwrap_or_default();
    if url.contains(['"', '\'']) {
        "; there are quotes in the value itself, which do not belong there"
    } else if host.matches(':').count() > 1 && !host.contains('[') {
        "; an IPv6 address stands in brackets, as in http://[::1]:2379"
    } else if scheme.is_empty() && host.contains(':') {
        "; a URL begins with its scheme, as in http://127.0.0.1:2379"
    } else if rest.strip_suffix('/') == Some(host) {
        "; leave out the slash at its end"
    } else {
        ""
    }
}

impl Url {
    /// Parses a URL. Surrounding spaces are trimmed, and the scheme is converted to lower case.
    ///
    /// # Errors
    /// [`UrlError`], with etcd's text.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let malformed = |what: String| Err(UrlError::Malformed { url: text.to_owned(), what });
        if text.bytes().any(|b| b < b' ' || b == 0x7f) {
            return malformed("net/url: invalid control character in URL".to_owned());
        }
        let Some((word, rest)) = split_scheme(text) else {
            return match text.split('/').next() {
                _ if text.starts_with(':') => malformed("missing protocol scheme".to_owned()),
                Some(first) if first.contains(':') => {
                    malformed("first path segment in URL cannot contain colon".to_owned())
                }
                _ => Err(UrlError::Scheme(text.to_owned())),
            };
        };
        let word = word.to_ascii_lowercase();
        let Some(scheme) = Scheme::from_name(&word) else {
            return Err(UrlError::Scheme(text.to_owned()));
        };
        // The host ends at a path, a query or a fragment.
        let (host, tail) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len())),
            None => ("", rest),
        };
        // A user name is no part of the address.
        let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
        if let Some(c) = host.chars().find(|&c| matches!(c, ' ' | '<' | '>' | '"' | '\\' | '^')) {
            return malformed(format!("invalid character {:?} in host name", c.to_string()));
        }
        let (name, port) = match split_host_port(host) {
            Ok(parts) => parts,
            Err(Address::Port(port)) => {
                return malformed(format!("invalid port {:?} after host", format!(":{port}")));
            }
            Err(Address::Bracket) => return malformed("missing ']' in host".to_owned()),
            Err(Address::Form) if scheme.is_unix() => ("", 0),
            Err(Address::Form) => return Err(UrlError::Address(text.to_owned())),
        };
        if !scheme.is_unix() && tail.starts_with('/') {
            return Err(UrlError::Path(text.to_owned()));
        }
        let printed = format!("{word}:{rest}");
        let end = printed.len() - tail.len();
        Ok(Url {
            scheme,
            host: end - host.len()..end,
            name: if scheme.is_unix() { String::new() } else { name.to_owned() },
            port: if scheme.is_unix() { 0 } else { port },
            text: printed,
        })
    }

    /// Parses comma-separated URLs. The result is sorted and has no duplicates.
    ///
    /// # Errors
    /// The error of the first bad URL, or of a list without URLs.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, UrlError> {
        let mut urls = list(text).map(Url::parse).collect::<Result<Vec<_>, _>>()?;
        if urls.is_empty() {
            return Err(UrlError::Scheme(text.trim().to_owned()));
        }
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The text of the URL for output, hashes and other members.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Host and port as written (`localhost:2379`, `[::1]:2379`). For unix URLs, the text between
    /// `//` and the path.
    pub fn host(&self) -> &str {
        &self.text[self.host.clone()]
    }

    /// The host alone, without brackets; empty for `http://:2379` and for unix URLs.
    pub fn host_name(&self) -> &str {
        &self.name
    }

    /// The port. 0 if there is none, and for unix URLs.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the host if it is an IP address rather than a name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.name.parse().ok()
    }

    /// Returns the socket path of a client's unix URL, or `None` for other schemes. Host and path
    /// are joined, so `unix://name:0` is a file in the working directory.
    pub fn socket_path(&self) -> Option<PathBuf> {
        self.scheme.is_unix().then(|| {
            let tail = &self.text[self.host.end..];
            let path = &tail[..tail.find(['?', '#']).unwrap_or(tail.len())];
            PathBuf::from(format!("{}{path}", self.host()))
        })
    }

    /// The URL of a host, by name or address, and a port.
    ///
    /// # Panics
    /// If `host` is not valid in a URL.
    pub fn new(scheme: Scheme, host: &str, port: u16) -> Self {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Url::parse(&format!("{scheme}://{host}:{port}")).expect("a host and a port make a URL")
    }
}

/// Splits a URL into its scheme and the text after the colon.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(':')?;
    let mut bytes = word.bytes();
    let starts = bytes.next().is_some_and(|b| b.is_ascii_alphabetic());
    let goes_on = bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'));
    (starts && goes_on).then_some((word, rest))
}

enum Address<'a> {
    Form,
    Bracket,
    Port(&'a str),
}

/// Splits `host:port`, and removes IPv6 brackets. An empty port becomes 0, which lets the system
/// choose.
fn split_host_port(host: &str) -> Result<(&str, u16), Address<'_>> {
    let (name, port) = match host.strip_prefix('[') {
        Some(inner) => {
            let (name, after) = inner.split_once(']').ok_or(Address::Bracket)?;
            match after.strip_prefix(':') {
                Some(port) => (name, port),
                None if after.is_empty() => return Err(Address::Form),
                None => return Err(Address::Port(after)),
            }
        }
        None => {
            let (name, port) = host.rsplit_once(':').ok_or(Address::Form)?;
            if !port.bytes().all(|b| b.is_ascii_digit()) {
                return Err(Address::Port(port));
            }
            if name.contains([':', '[', ']']) {
                return Err(Address::Form);
            }
            (name, port)
        }
    };
    if !port.bytes().all(|b| b.is_ascii_digit()) {
        return Err(Address::Port(port));
    }
    if port.is_empty() {
        return Ok((name, 0));
    }
    Ok((name, port.parse().map_err(|_| Address::Form)?))
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for Url {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl PartialOrd for Url {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Url {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.text.cmp(&other.text)
    }
}

/// Joins `urls` with commas.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_urls_apart() {
        for (text, printed, host, name, port, socket) in [
            (
                "http://localhost:2380",
                "http://localhost:2380",
                "localhost:2380",
                "localhost",
                2380,
                None,
            ),
            (" HTTPS://10.0.0.1:1 ", "https://10.0.0.1:1", "10.0.0.1:1", "10.0.0.1", 1, None),
            ("http://[::1]:2379", "http://[::1]:2379", "[::1]:2379", "::1", 2379, None),
            ("http://:2379", "http://:2379", ":2379", "", 2379, None),
            ("http://h:", "http://h:", "h:", "h", 0, None),
            ("http://u:p@h:3?q", "http://u:p@h:3?q", "h:3", "h", 3, None),
            ("unix://name:0", "unix://name:0", "name:0", "", 0, Some("name:0")),
            ("unix:///run/e.sock", "unix:///run/e.sock", "", "", 0, Some("/run/e.sock")),
            ("unixs:/run/e.sock", "unixs:/run/e.sock", "", "", 0, Some("/run/e.sock")),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!(url.as_str(), printed, "{text}");
            assert_eq!(url.host(), host, "{text}");
            assert_eq!(url.host_name(), name, "{text}");
            assert_eq!(url.port(), port, "{text}");
            assert_eq!(url.socket_path(), socket.map(PathBuf::from), "{text}");
        }
    }

    #[test]
    fn refuses_with_the_words_of_etcd() {
        for (text, error) in [
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("ftp://h:1", "URL scheme must be http, https, unix, or unixs: ftp://h:1"),
            (
                "localhost:2379",
                "URL scheme must be http, https, unix, or unixs: localhost:2379; a URL begins with its \
                 scheme, as in http://127.0.0.1:2379",
            ),
            ("http://h", r#"URL address does not have the form "host:port": http://h"#),
            (
                "http://::1:2",
                "URL address does not have the form \"host:port\": http://::1:2; an IPv6 address stands in \
                 brackets, as in http://[::1]:2379",
            ),
            ("http://h:70000", r#"URL address does not have the form "host:port": http://h:70000"#),
            (
                "http://h:1/",
                "URL must not contain a path: http://h:1/; leave out the slash at its end",
            ),
            ("http://h:1/x", "URL must not contain a path: http://h:1/x"),
            ("http://h:x", r#"parse "http://h:x": invalid port ":x" after host"#),
            ("http://[::1:2", r#"parse "http://[::1:2": missing ']' in host"#),
            ("http://a b:1", r#"parse "http://a b:1": invalid character " " in host name"#),
            (
                "127.0.0.1:2379",
                "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon; a URL begins \
                 with its scheme, as in http://127.0.0.1:2379",
            ),
            (
                "'http://h:1'",
                "parse \"'http://h:1'\": first path segment in URL cannot contain colon; there are quotes \
                 in the value itself, which do not belong there",
            ),
            (
                "http://h:1\"",
                "parse \"http://h:1\\\"\": invalid character \"\\\"\" in host name; there are quotes in the \
                 value itself, which do not belong there",
            ),
        ] {
            assert_eq!(Url::parse(text).unwrap_err().to_string(), error, "{text}");
        }
    }

    #[test]
    fn lists_are_sorted_and_hold_each_url_once() {
        let urls = Url::parse_list("http://b:1,http://a:2, http://b:1,http://a:1").unwrap();
        assert_eq!(join(&urls), "http://a:1,http://a:2,http://b:1");
        assert_eq!(Url::new(Scheme::Https, "::2", 1).as_str(), "https://[::2]:1");
    }
}
