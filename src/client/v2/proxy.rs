//! Connections through an HTTP proxy.

use std::fmt::Write as _;
use std::io;
use std::str::FromStr;

use http::HeaderValue;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{Credentials, Endpoint};

/// The size limit for a proxy's response to CONNECT. No valid response is this long.
const ANSWER_MAX: usize = 16 << 10;

/// An HTTP proxy: `http://host:port`, `https://host:port` or `host:port`, with `user:password@` if
/// it requires authentication.
#[derive(Clone, Debug)]
pub struct Proxy {
    pub(super) endpoint: Endpoint,
    pub(super) authorization: Option<HeaderValue>,
}

/// A string that is not a valid proxy address.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
#[error("invalid proxy address {0:?}: want http://host:port")]
pub struct ProxyError(String);

impl FromStr for Proxy {
    type Err = ProxyError;

    fn from_str(text: &str) -> Result<Self, ProxyError> {
        let url = if text.starts_with("http") && text.contains("://") {
            text.to_owned()
        } else {
            format!("http://{text}")
        };
        // Keep the password out of the error message.
        let shown = || ProxyError(text.rsplit_once('@').map_or(text, |(_, host)| host).to_owned());
        let uri = url.parse().map_err(|_| shown())?;
        let endpoint = Endpoint::of_url(&uri).map_err(|_| shown())?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let authorization = authority.rsplit_once('@').map(|(login, _)| {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            let decoded = |text| percent_decode_str(text).decode_utf8_lossy();
            Credentials::new(decoded(user), decoded(password)).basic()
        });
        Ok(Proxy { endpoint, authorization })
    }
}

impl Proxy {
    /// Opens a CONNECT tunnel to `authority` over `io`. Afterwards `io` carries the end-to-end
    /// traffic.
    pub(super) async fn tunnel(
        &self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        authority: &str,
    ) -> io::Result<()> {
        let mut request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n");
        if let Some(value) = self.authorization.as_ref().and_then(|value| value.to_str().ok()) {
            write!(request, "Proxy-Authorization: {value}\r\n").expect("a text takes everything");
        }
        request.push_str("\r\n");
        io.write_all(request.as_bytes()).await?;
        // This cannot read past the proxy's response, because the server waits for the client to
        // send first.
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            if answer.len() >= ANSWER_MAX || io.read_buf(&mut answer).await? == 0 {
                return Err(io::Error::other("the proxy's answer to CONNECT has no end"));
            }
        }
        let line = answer.split(|byte| *byte == b'\r').next().unwrap_or_default();
        let line = String::from_utf8_lossy(line);
        let mut words = line.splitn(2, ' ');
        match (words.next(), words.next()) {
            (Some(version), Some(status))
                if version.starts_with("HTTP/1.") && status.starts_with('2') =>
            {
                Ok(())
            }
            _ => Err(io::Error::other(format!("the proxy refuses to connect: {line}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_has_a_scheme_a_port_and_perhaps_a_login() {
        let parsed = |text: &str| text.parse::<Proxy>().map(|proxy| proxy.endpoint.to_string());
        assert_eq!(parsed("proxy:3128").as_deref(), Ok("proxy:3128"));
        assert_eq!(parsed("http://proxy").as_deref(), Ok("proxy:80"));
        assert_eq!(parsed("https://[::1]:1/").as_deref(), Ok("https://[::1]:1"));
        let login = "http://me:p%40ss@proxy:1".parse::<Proxy>().unwrap().authorization.unwrap();
        assert_eq!(login, "Basic bWU6cEBzcw==");
        assert_eq!(
            parsed("http://me:secret@bad host").unwrap_err().to_string(),
            "invalid proxy address \"bad host\": want http://host:port"
        );
    }
}
