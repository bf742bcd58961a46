//! The only place that makes a client for S3.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::client::{DnsFuture, DnsResolver};
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, RetryConfig, StaticCredentialProvider};

use super::credentials::{self, Credentials};
use super::objects::Objects;
use crate::keys::read_text;

/// A request fails after so long without a byte.
const SILENCE: Duration = Duration::from_secs(10);

/// The variables by which a platform tells where its role's credentials are. With none of them, it is EC2's service.
const ROLE_VARIABLES: [&str; 8] = [
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_ENDPOINT_URL_STS",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_METADATA_ENDPOINT",
];

/// Reads an environment variable.
pub(super) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The parts of an `s3://` URL.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Settings {
    pub bucket: String,
    pub prefix: String,
    pub region: Option<String>,
    pub endpoint: Option<String>,
    pub ca_file: Option<PathBuf>,
    pub credentials_file: Option<PathBuf>,
    pub profile: Option<String>,
    pub cloud_role: bool,
    pub virtual_hosted: Option<bool>,
    pub unsafe_overwrite: bool,
}

/// Checks the URL of a server.
pub(super) fn endpoint(text: &str) -> Result<String, String> {
    let text = text.trim_end_matches('/');
    let uri = text.parse::<http::Uri>().ok().filter(|_| !text.contains(['@', '?', '#']));
    let is_sound = uri.is_some_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https")) && url::Url::parse(text).is_ok()
    });
    let what = "endpoint: want http://HOST:PORT or https://HOST, without credentials";
    if is_sound { Ok(text.to_owned()) } else { Err(what.to_owned()) }
}

/// Resolves as the rest of the member does.
#[derive(Debug)]
struct Resolver;

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let host = host.to_owned();
        Box::pin(async move {
            Ok(quorate_net::dns::lookup(&host, 0).await?.iter().map(|found| found.ip()).collect())
        })
    }
}

pub(super) fn open(settings: &Settings, env: Env<'_>) -> Result<Objects, String> {
    // A value from a file often ends in a line break.
    let env = &|name: &str| env(name).map(|it| it.trim().to_owned()).filter(|it| !it.is_empty());
    let credentials = credentials::choose(settings, env)?;
    let either = |first, second| env(first).or_else(|| env(second));
    let server = match &settings.endpoint {
        Some(server) => Some(server.clone()),
        None => {
            either("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL").map(|it| endpoint(&it)).transpose()?
        }
    };
    let region = settings.region.clone().or_else(|| either("AWS_REGION", "AWS_DEFAULT_REGION"));
    let region = region.or_else(|| server.as_ref().map(|_| "us-east-1".to_owned()));
    let is_name = |it: &String| it.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let region = region.filter(|it| !it.is_empty() && is_name(it)).ok_or(
        "no valid region: add region=NAME to the URL or set AWS_REGION; for another store than AWS, add endpoint=URL",
    )?;
    let is_clear = server.as_ref().is_some_and(|server| server.starts_with("http:"));
    let mut options = ClientOptions::new()
        .with_allow_http(is_clear)
        // Without TLS, the machine need not have CA certificates.
        .with_no_system_certificates(settings.ca_file.is_some() || is_clear && !settings.cloud_role)
        .with_dns_resolver(Arc::new(Resolver))
        .with_timeout(Duration::from_secs(300))
        .with_read_timeout(3 * SILENCE);
    if let Some(path) = &settings.ca_file {
        let found = Certificate::from_pem_bundle(read_text(path)?.as_bytes()).unwrap_or_default();
        if found.is_empty() {
            return Err(format!("ca-file {} has no certificate in PEM", path.display()));
        }
        options = found.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let is_virtual =
        settings.virtual_hosted.unwrap_or(server.is_none() && !settings.bucket.contains('.'));
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&settings.bucket)
        .with_region(region)
        .with_virtual_hosted_style_request(is_virtual)
        .with_client_options(options)
        // Buckets with an object lock refuse puts without it.
        .with_checksum_algorithm(Checksum::SHA256)
        // The callers repeat requests: they know what a lost reply means.
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
    if let Some(server) = server {
        builder = builder.with_endpoint(match is_virtual {
            true => server.replacen("://", &format!("://{}.", settings.bucket), 1),
            false => server,
        });
    }
    builder = match credentials {
        Credentials::Variables(keys) => {
            builder.with_credentials(Arc::new(StaticCredentialProvider::new(keys)))
        }
        Credentials::File(file) => {
            file.read()?;
            builder.with_credentials(Arc::new(file))
        }
        Credentials::CloudRole => ROLE_VARIABLES.iter().fold(builder, |builder, name| {
            let key = name.to_lowercase().parse().expect("the library knows these variables");
            env(name).into_iter().fold(builder, |builder, value| builder.with_config(key, value))
        }),
    };
    let client = builder.build().map_err(|error| {
        let cause = quorate_telemetry::logging::with_causes(&error);
        format!("{cause}; on a machine without CA certificates, add ca-file=PATH to the URL")
    })?;
    let Settings { bucket, prefix, .. } = settings;
    Ok(Objects {
        client: Box::new(client),
        prefix: Path::parse(prefix).map_err(|error| format!("invalid prefix: {error}"))?,
        shown: format!("s3://{bucket}/{prefix}").trim_end_matches('/').to_owned(),
        put_timeout: Some(SILENCE),
        overwrites: settings.unsafe_overwrite,
    })
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey;

    use super::*;

    #[test]
    fn the_library_knows_the_variables_of_roles() {
        for name in ROLE_VARIABLES {
            assert!(name.to_lowercase().parse::<AmazonS3ConfigKey>().is_ok(), "{name}");
        }
    }
}
