//! Connections through an HTTP proxy.

use std::error::Error;
use std::str::FromStr;

use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Request};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{Credentials, Endpoint};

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
    /// Opens a CONNECT tunnel to `authority` over `io`.
    pub(super) async fn tunnel(
        &self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        authority: &str,
    ) -> Result<TokioIo<Upgraded>, Box<dyn Error + Send + Sync>> {
        let mut request = Request::connect(authority).header(HOST, authority).body(String::new())?;
        request
            .headers_mut()
            .extend(self.authorization.clone().map(|it| (PROXY_AUTHORIZATION, it)));
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(io)).await?;
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await?;
        if !answer.status().is_success() {
            return Err(format!("the proxy refuses to connect: {}", answer.status()).into());
        }
        Ok(TokioIo::new(hyper::upgrade::on(answer).await?))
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
