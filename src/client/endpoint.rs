//! The address of a server.

use std::fmt;
use std::str::FromStr;

use http::Uri;
use http::uri::Authority;
use serde::{Serialize, Serializer};

/// The address of a server: `host:port`, `http://host:port` or `https://host:port`. A Unix socket
/// is `unix:///path`, or `unixs:///path` with TLS. Without the third slash, the path is relative to
/// the working directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The host and port, or `localhost` for a Unix socket.
    pub(super) authority: Authority,
    pub(super) scheme: Scheme,
    /// The path, if the server listens on a Unix socket.
    pub(super) socket: Option<String>,
}

/// Whether the connection uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
    /// No scheme, or `unix`. TLS is used if the client has any TLS setting.
    Open,
}

/// A string that is not a valid endpoint.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
#[error("endpoint {0:?}: want host:port, http://host:port, https://host:port or unix:///path")]
pub struct EndpointError(String);

impl Endpoint {
    /// Returns the endpoint of a URL. The port defaults to the scheme's standard port.
    ///
    /// # Errors
    /// If the URL has no host, or its scheme is neither `http` nor `https`.
    pub fn of_url(url: &Uri) -> Result<Self, EndpointError> {
        let error = || EndpointError(url.to_string());
        let port = match url.scheme_str() {
            Some("http") => 80,
            Some("https") => 443,
            _ => return Err(error()),
        };
        let authority = url.authority().ok_or_else(error)?;
        let (scheme, host) = (url.scheme_str().unwrap_or_default(), authority.host());
        let port = authority.port_u16().unwrap_or(port);
        format!("{scheme}://{host}:{port}").parse().map_err(|_| error())
    }

    pub(super) fn is_https(&self) -> bool {
        self.scheme == Scheme::Https
    }

    /// Name or address of the host, without brackets.
    pub(super) fn host(&self) -> &str {
        let host = self.authority.host();
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }

    /// Returns the `:authority` for gRPC calls. As in etcd, that is the file name for a Unix
    /// socket.
    pub(super) fn called(&self) -> Authority {
        let file = self.socket.as_deref().and_then(|path| path.rsplit('/').next());
        // Not every file name is a valid authority.
        file.and_then(|name| name.parse().ok()).unwrap_or_else(|| self.authority.clone())
    }

    /// Returns the scheme and authority for gRPC calls.
    pub fn origin(&self) -> Uri {
        let scheme = if self.is_https() { "https" } else { "http" };
        let origin = Uri::builder().scheme(scheme).authority(self.called()).path_and_query("/");
        origin.build().expect("all parts are valid")
    }

    /// Returns the name that the server's certificate must be valid for.
    pub(super) fn certified_name(&self) -> &str {
        let Some(path) = &self.socket else { return self.host() };
        // As in etcd, the socket's file name is taken as the host name, ignoring any `:port`
        // suffix.
        let file = path.rsplit('/').next().unwrap_or_default();
        file.split_once(':').map_or(file, |(host, _port)| host)
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let error = || EndpointError(text.into());
        let socket = |scheme, path: &str| {
            let path = path.strip_prefix("//").unwrap_or(path).to_owned();
            if path.is_empty() || path.ends_with('/') || path.contains('\0') {
                return Err(error());
            }
            let authority = Authority::from_static("localhost");
            Ok(Endpoint { authority, scheme, socket: Some(path) })
        };
        if let Some(path) = text.strip_prefix("unix:") {
            return socket(Scheme::Open, path);
        } else if let Some(path) = text.strip_prefix("unixs:") {
            return socket(Scheme::Https, path);
        }
        let (scheme, address) = quorate_flags::address::target(text);
        let scheme = match scheme.as_deref() {
            Some("http") => Scheme::Http,
            Some("https") => Scheme::Https,
            Some(_) => return Err(error()),
            None => Scheme::Open,
        };
        let authority: Authority = address.parse().map_err(|_| error())?;
        // `port_u16` is also None for a port out of range.
        let is_whole = authority.port_u16().is_some() && !authority.host().is_empty();
        if !is_whole || authority.as_str().contains('@') {
            return Err(error());
        }
        Ok(Endpoint { authority, scheme, socket: None })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_tls = self.scheme == Scheme::Https;
        match &self.socket {
            Some(path) if is_tls => write!(f, "unixs://{path}"),
            Some(path) => write!(f, "unix://{path}"),
            None if is_tls => write!(f, "https://{}", self.authority),
            None => f.write_str(self.authority.as_str()),
        }
    }
}

impl Serialize for Endpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        let parsed = |text: &str| text.parse::<Endpoint>().map(|endpoint| endpoint.to_string());
        assert_eq!(parsed("127.0.0.1:2379").as_deref(), Ok("127.0.0.1:2379"));
        assert_eq!(parsed("http://[::1]:2379/").as_deref(), Ok("[::1]:2379"));
        assert_eq!(parsed("https://a:1").as_deref(), Ok("https://a:1"));
        assert_eq!(parsed(":2379").as_deref(), Ok("localhost:2379"));
        let of_url = |text: &str| Endpoint::of_url(&text.parse().unwrap()).map(|at| at.to_string());
        assert_eq!(of_url("https://user:pass@a/path?x=1").as_deref(), Ok("https://a:443"));
        assert_eq!(of_url("http://[::1]/").as_deref(), Ok("[::1]:80"));
        assert!(of_url("/path").is_err() && of_url("ftp://a").is_err());
        for wrong in
            ["", "host", ":", "host:", "host:66000", "unix:", "unix:///", "a:1/path", "u@h:1"]
        {
            assert_eq!(parsed(wrong), Err(EndpointError(wrong.into())), "{wrong}");
        }
    }

    #[test]
    fn an_endpoint_may_be_the_socket_of_a_file() {
        for (text, path, name, again) in [
            ("unix:///run/etcd.sock", "/run/etcd.sock", "etcd.sock", "unix:///run/etcd.sock"),
            ("unix:/run/etcd.sock", "/run/etcd.sock", "etcd.sock", "unix:///run/etcd.sock"),
            ("unix://localhost:1", "localhost:1", "localhost", "unix://localhost:1"),
            ("unixs:a/localhost:1", "a/localhost:1", "localhost", "unixs://a/localhost:1"),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.socket.as_deref(), Some(path));
            assert_eq!((endpoint.certified_name(), &*endpoint.to_string()), (name, again));
            assert_eq!(again.parse(), Ok(endpoint));
        }
    }

    #[test]
    fn calls_name_the_host_or_the_file() {
        for (text, authority) in [
            ("http://[::1]:2379", "[::1]:2379"),
            ("unix:///run/etcd.sock", "etcd.sock"),
            ("unixs:localhost:2379", "localhost:2379"),
            ("unix:a file", "localhost"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().called(), authority, "{text}");
        }
    }
}
