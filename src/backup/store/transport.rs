//! The HTTP clients that `object_store` uses, with their CAs, proxies and timeouts.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::{Method, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};
use quorate_net::tls::{AllowedNames, ClientSettings, Policy, Source, Trust, readable_error};
use quorate_telemetry::logging::with_causes;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Certificate, Client, ClientBuilder};

use super::names::readable_listing;
use crate::keys::read_text;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle timeout and the total timeout of a download.
const SILENCE: Duration = Duration::from_secs(30);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_mins(30);

/// Disables the library's retries. The callers retry instead, because they know what a lost
/// response means.
pub(super) fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

#[derive(Clone, Debug)]
pub(super) struct Transport {
    timed: Client,
    /// The client for puts and listings, whose callers set the timeout. A read timeout would also
    /// run while a request is being sent.
    untimed: Client,
    /// The proxy's URL without credentials, for messages.
    pub proxy: Option<String>,
}

impl Transport {
    /// Creates the transport for the store at the URL `server`. `ca_file` replaces the system's
    /// CAs.
    pub fn to_store(server: &str, ca_file: Option<&Path>) -> Result<Self, String> {
        let server: Uri = server.parse().map_err(|error| format!("invalid endpoint: {error}"))?;
        let is_clear = server.scheme_str() == Some("http");
        let tls = ca_file.map(trusting).transpose()?;
        let proxy = proxy_for(&server, &Matcher::from_env());
        let builder = || {
            let builder = builder(proxy.is_some()).https_only(!is_clear);
            match &tls {
                Some(tls) => builder.tls_backend_preconfigured(tls.clone()),
                // Without TLS, the machine need not have CA certificates.
                None if is_clear => builder.tls_certs_only([]),
                None => builder,
            }
        };
        let timed = build(builder().read_timeout(SILENCE).timeout(DOWNLOAD_TIMEOUT))?;
        Ok(Transport { timed, untimed: build(builder())?, proxy })
    }

    /// Creates the transport for the service that issues a role's credentials. That service may be
    /// public even if the store is private, so `ca_file` adds to the system's CAs. If the service
    /// `is_local`, no proxy is used, because a proxy would fetch the role of its own machine.
    pub fn to_role(is_local: bool, ca_file: Option<&Path>) -> Result<Self, String> {
        let added = ca_file.map(certificates).transpose()?.unwrap_or_default();
        let builder = builder(!is_local).https_only(!is_local).tls_certs_merge(added);
        let client = build(builder.timeout(SILENCE))?;
        Ok(Transport { timed: client.clone(), untimed: client, proxy: None })
    }
}

fn builder(may_use_proxy: bool) -> ClientBuilder {
    let builder = Client::builder()
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
        .http1_only()
        .connect_timeout(CONNECT_TIMEOUT)
        .dns_resolver(Arc::new(Resolver));
    if may_use_proxy { builder } else { builder.no_proxy() }
}

fn build(builder: ClientBuilder) -> Result<Client, String> {
    builder.build().map_err(|error| {
        let cause = with_causes(&error);
        format!("{cause}; on a machine without CA certificates, add ca-file=PATH to the URL")
    })
}

fn certificates(ca_file: &Path) -> Result<Vec<Certificate>, String> {
    let found = Certificate::from_pem_bundle(read_text(ca_file)?.as_bytes()).ok();
    let lacks = || format!("ca-file {} has no certificate in PEM", ca_file.display());
    found.filter(|found| !found.is_empty()).ok_or_else(lacks)
}

/// Builds a TLS configuration with the verifier that all other connections use. Unlike the rustls
/// verifier, it accepts a self-signed certificate that is a CA.
fn trusting(ca_file: &Path) -> Result<rustls::ClientConfig, String> {
    certificates(ca_file)?;
    let settings = ClientSettings {
        identity: None,
        trust: Trust::CaCerts(Source { flag: "ca-file", path: ca_file.to_owned() }),
        allowed: AllowedNames::Any,
        policy: Policy::default(),
        protocols: &["http/1.1"],
        observer: Arc::new(()),
    };
    settings.into_config().map_err(|error| error.to_string())
}

/// Returns the proxy to use for `server`. As in Go, loopback addresses bypass the proxy.
fn proxy_for(server: &Uri, proxies: &Matcher) -> Option<String> {
    let host = server.host()?.trim_matches(['[', ']']);
    if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        return None;
    }
    proxies.intercept(server).map(|proxy| proxy.uri().to_string())
}

/// Resolves names with the DNS resolver that the rest of the member uses.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            Ok(Box::new(quorate_net::dns::lookup(name.as_str(), 0).await?.into_iter()) as Addrs)
        })
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap_or_default();
        let is_listing = query.split('&').any(|it| matches!(it, "list-type=2" | "comp=list"));
        let is_untimed = is_listing || request.method() == Method::PUT;
        let client = if is_untimed { &self.untimed } else { &self.timed };
        let reply = readable_error(async { client.call(request).await.map_err(io::Error::other) });
        let reply = reply.await.map_err(|error| {
            error.downcast().unwrap_or_else(|error| HttpError::new(HttpErrorKind::Connect, error))
        })?;
        if !is_listing || !reply.status().is_success() {
            return Ok(reply);
        }
        let (head, body) = reply.into_parts();
        let page = readable_listing(&body.bytes().await?);
        check_page(&page)
            .map_err(|why| HttpError::new(HttpErrorKind::Decode, io::Error::other(why)))?;
        Ok(HttpResponse::from_parts(head, page.into()))
    }
}

/// Refuses the pages that the library would take for the end of a listing, although they are not.
fn check_page(page: &str) -> Result<(), &'static str> {
    let text = |tag: &str| Some(page.split_once(&format!("<{tag}>"))?.1.split('<').next()?.trim());
    if !["<ListBucketResult", "<EnumerationResults"].iter().any(|root| page.contains(root)) {
        return Err("the reply is no listing");
    }
    match (text("IsTruncated"), text("NextContinuationToken")) {
        (Some("true"), None | Some("")) => {
            Err("the store has cut its listing, and names no next page: it needs ListObjectsV2")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_in_no_proxy_covers_addresses_too() {
        let proxies = Matcher::builder().all("http://proxy.test:3128").no("*").build_lossy();
        assert_eq!(proxy_for(&"https://192.0.2.1".parse().unwrap(), &proxies), None);
    }

    #[test]
    fn a_proxy_is_named_without_its_password_and_not_used_for_loopback() {
        let proxies = Matcher::builder()
            .all("http://ann:sesame@proxy.test:3128")
            .no("near.test")
            .build_lossy();
        let proxy = |server: &str| proxy_for(&server.parse().unwrap(), &proxies);
        assert_eq!(proxy("https://far.test").as_deref(), Some("http://proxy.test:3128/"));
        for server in
            ["https://near.test", "http://127.0.0.1:9", "http://[::1]", "http://localhost"]
        {
            assert_eq!(proxy(server), None, "{server}");
        }
    }
}
