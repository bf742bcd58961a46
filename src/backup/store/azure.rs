//! The only place that creates a client for Azure Blob Storage. By default, `object_store` would
//! query the machine's metadata service.

use std::sync::Arc;

use object_store::StaticCredentialProvider;
use object_store::azure::{
    AzureAccessKey, AzureConfigKey, AzureCredential, AzureCredentialProvider,
    MicrosoftAzureBuilder, split_sas,
};
use quorate_telemetry::logging::with_causes;

use super::bucket::Bucket;
use super::location::{Env, Settings, endpoint};
use super::transport::{Transport, no_retries};

const TOKEN_FILE: &str = "AZURE_FEDERATED_TOKEN_FILE";
/// App Service and Container Apps set this variable to the URL of their identity service. The
/// library reads that service's secret from `IDENTITY_HEADER` for each request.
const IDENTITY_ENDPOINT: &str = "IDENTITY_ENDPOINT";
/// The environment variables with which a platform specifies the source of a role's credentials.
const ROLE_VARIABLES: [(&str, AzureConfigKey); 5] = [
    (IDENTITY_ENDPOINT, AzureConfigKey::MsiEndpoint),
    (TOKEN_FILE, AzureConfigKey::FederatedTokenFile),
    ("AZURE_CLIENT_ID", AzureConfigKey::ClientId),
    ("AZURE_TENANT_ID", AzureConfigKey::AuthorityId),
    ("AZURE_AUTHORITY_HOST", AzureConfigKey::AuthorityHost),
];

pub(super) fn open(settings: &Settings, env: Env<'_>) -> Result<Bucket, String> {
    let account = settings.account.clone().or_else(|| env("AZURE_STORAGE_ACCOUNT"));
    let account = account
        .filter(|it| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        .ok_or(
            "no valid storage account: add account=NAME to the URL, or set AZURE_STORAGE_ACCOUNT",
        )?;
    let public = || format!("https://{account}.blob.core.windows.net");
    let (server, ca_file) =
        (settings.endpoint.clone().unwrap_or_else(public), settings.ca_file.as_deref());
    let transport = Transport::to_store(&server, ca_file)?;
    let builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_container_name(&settings.bucket)
        .with_endpoint(server)
        .with_retry(no_retries());
    let build =
        |builder: MicrosoftAzureBuilder| builder.build().map_err(|error| with_causes(&error));
    let credentials: AzureCredentialProvider = if settings.cloud_role {
        let is_local = env(TOKEN_FILE).is_none();
        let role = with_role(builder.clone(), env)?;
        // The library creates a role's credential provider only as part of a client.
        build(role.with_http_connector(Transport::to_role(is_local, ca_file)?))?
            .credentials()
            .clone()
    } else {
        Arc::new(StaticCredentialProvider::new(secret(env)?))
    };
    let client =
        build(builder.with_credentials(credentials).with_http_connector(transport.clone()))?;
    Bucket::new("az", settings, client, transport.proxy)
}

/// Configures `builder` for the role that the platform's environment variables describe.
fn with_role(
    builder: MicrosoftAzureBuilder,
    env: Env<'_>,
) -> Result<MicrosoftAzureBuilder, String> {
    if env(IDENTITY_ENDPOINT).is_some_and(|url| endpoint(&url).is_err()) {
        return Err(format!("{IDENTITY_ENDPOINT}: want a URL such as http://HOST:PORT/msi/token"));
    }
    let source = if env(TOKEN_FILE).is_none() { "managed_identity" } else { "workload_identity" };
    tracing::info!(source, "the backup uses a cloud role");
    let set = ROLE_VARIABLES.into_iter().filter_map(|(name, key)| Some((key, env(name)?)));
    let role = set.fold(builder, |role, (key, value)| role.with_config(key, value));
    Ok(role.with_credential_type(source))
}

/// Reads the account key or SAS token from the same environment variables as the Azure CLI.
fn secret(env: Env<'_>) -> Result<AzureCredential, &'static str> {
    match (env("AZURE_STORAGE_KEY"), env("AZURE_STORAGE_SAS_TOKEN")) {
        (Some(key), None) => AzureAccessKey::try_new(&key)
            .map(AzureCredential::AccessKey)
            .map_err(|_| "AZURE_STORAGE_KEY: want the account's key, in base64"),
        (None, Some(token)) => split_sas(&token)
            .map(AzureCredential::SASToken)
            .map_err(|_| "AZURE_STORAGE_SAS_TOKEN: want a token such as sv=...&sig=..."),
        (Some(_), Some(_)) => Err("set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, not both"),
        (None, None) => Err(
            "no credentials: set AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or add cloud-role=true to the URL",
        ),
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use object_store::ClientOptions;
    use object_store::client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    };
    use parking_lot::Mutex;

    use super::*;

    /// Records the URLs of requests without sending them, so that a bug cannot reach a metadata
    /// service.
    #[derive(Clone, Default, Debug)]
    struct Recorder(Arc<Mutex<Vec<String>>>);

    impl HttpConnector for Recorder {
        fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
            Ok(HttpClient::new(self.clone()))
        }
    }

    #[async_trait]
    impl HttpService for Recorder {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            self.0.lock().push(request.uri().to_string());
            Err(HttpError::new(HttpErrorKind::Unknown, std::io::Error::other("not sent")))
        }
    }

    fn with_identity_service(url: &str) -> Result<MicrosoftAzureBuilder, String> {
        let builder = MicrosoftAzureBuilder::new().with_account("a").with_container_name("b");
        with_role(builder.with_retry(no_retries()), &|name| match name {
            "IDENTITY_ENDPOINT" => Some(url.to_owned()),
            "AZURE_CLIENT_ID" => Some("own".to_owned()),
            _ => None,
        })
    }

    #[tokio::test]
    async fn a_managed_identity_comes_from_the_service_that_the_platform_names() {
        let recorder = Recorder::default();
        let role = with_identity_service("http://127.0.0.1:1/msi/token/").unwrap();
        let client = role.with_http_connector(recorder.clone()).build().unwrap();
        assert!(client.credentials().get_credential().await.is_err());
        let url = recorder.0.lock().remove(0);
        assert!(url.starts_with("http://127.0.0.1:1/msi/token/?"), "{url}");
        assert!(url.contains("client_id=own"), "{url}");
    }

    #[test]
    fn an_identity_service_without_a_url_is_refused() {
        let error = with_identity_service("localhost:1").unwrap_err();
        assert!(error.starts_with("IDENTITY_ENDPOINT: want a URL"), "{error}");
    }

    #[test]
    fn exactly_one_secret_is_needed() {
        let with =
            |end: &str, value: &str| secret(&|name| name.ends_with(end).then(|| value.to_owned()));
        assert!(matches!(with("KEY", "a2V5"), Ok(AzureCredential::AccessKey(_))));
        assert!(matches!(with("TOKEN", "?sv=1&sig=a"), Ok(AzureCredential::SASToken(_))));
        for (end, why) in
            [("KEY", "base64"), ("TOKEN", "such as"), ("", "not both"), ("-", "no credentials")]
        {
            assert!(with(end, "!").unwrap_err().contains(why), "{why}");
        }
    }
}
