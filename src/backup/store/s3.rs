//! The only place that makes a client for S3.

use std::sync::Arc;

use object_store::StaticCredentialProvider;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredentialProvider, Checksum};
use quorate_telemetry::logging::with_causes;

use super::bucket::Bucket;
use super::credentials::{self, Credentials, Role};
use super::location::{Env, Settings, endpoint};
use super::transport::{Transport, no_retries};

/// The environment variables with which a platform specifies the source of a role's credentials. If
/// none is set, the EC2 metadata service is used.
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

pub(super) fn open(settings: &Settings, env: Env<'_>) -> Result<Bucket, String> {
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
    let bucket = &settings.bucket;
    let is_virtual = settings.virtual_hosted.unwrap_or(server.is_none() && !bucket.contains('.'));
    let mut server = server.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
    if is_virtual {
        server = server.replacen("://", &format!("://{bucket}."), 1);
    }
    let ca_file = settings.ca_file.as_deref();
    let transport = Transport::to_store(&server, ca_file)?;
    let builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(region)
        .with_retry(no_retries());
    let credentials: AwsCredentialProvider = match credentials {
        Credentials::Variables(keys) => Arc::new(StaticCredentialProvider::new(keys)),
        Credentials::File(file) => {
            file.read()?;
            Arc::new(file)
        }
        // The library creates a role's credential provider only as part of a client.
        Credentials::CloudRole => {
            let role = Role::of(env)?;
            tracing::info!(source = ?role, "the backup uses a cloud role");
            let transport = Transport::to_role(role != Role::WebIdentity, ca_file)?;
            let with = |builder, name: &&str| with_option(builder, name, env(name).as_deref());
            let builder = ROLE_VARIABLES.iter().fold(builder.clone(), with);
            build(builder.with_http_connector(transport))?.credentials().clone()
        }
    };
    let builder = builder
        .with_credentials(credentials)
        .with_endpoint(server)
        .with_virtual_hosted_style_request(is_virtual)
        .with_http_connector(transport.clone())
        // Buckets with Object Lock refuse puts without a checksum.
        .with_checksum_algorithm(Checksum::SHA256);
    let builder = with_option(builder, "aws_server_side_encryption", settings.sse);
    let builder = with_option(builder, "aws_sse_kms_key_id", settings.sse_kms_key_id.as_deref());
    let mut bucket = Bucket::new("s3", settings, build(builder.clone())?, transport.proxy)?;
    bucket.without_bulk_delete = Some(Box::new(build(builder.with_disable_bulk_delete(true))?));
    Ok(bucket)
}

fn with_option(builder: AmazonS3Builder, name: &str, value: Option<&str>) -> AmazonS3Builder {
    let key = name.to_lowercase().parse().expect("the library knows this option");
    value.into_iter().fold(builder, |builder, value| builder.with_config(key, value))
}

fn build(builder: AmazonS3Builder) -> Result<AmazonS3, String> {
    builder.build().map_err(|error| with_causes(&error))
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
