//! The only place that makes a client for Azure Blob Storage. Left to itself, the library would ask the machine's
//! metadata service.

use std::sync::Arc;

use object_store::StaticCredentialProvider;
use object_store::azure::{
    AzureAccessKey, AzureConfigKey, AzureCredential, AzureCredentialProvider,
    MicrosoftAzureBuilder, split_sas,
};
use quorate_telemetry::logging::with_causes;

use super::bucket::Bucket;
use super::location::{Env, Settings};
use super::transport::{Transport, no_retries};

const TOKEN_FILE: &str = "AZURE_FEDERATED_TOKEN_FILE";
const ROLE_VARIABLES: [(&str, AzureConfigKey); 4] = [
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
        let source = if is_local { "managed_identity" } else { "workload_identity" };
        tracing::info!(source, "the backup uses a cloud role");
        let set = ROLE_VARIABLES.into_iter().filter_map(|(name, key)| Some((key, env(name)?)));
        let role = set.fold(builder.clone(), |role, (key, value)| role.with_config(key, value));
        let role = role.with_http_connector(Transport::to_role(is_local, ca_file)?);
        // The library makes a role's provider only as part of a client.
        build(role.with_credential_type(source))?.credentials().clone()
    } else {
        Arc::new(StaticCredentialProvider::new(secret(env)?))
    };
    let client =
        build(builder.with_credentials(credentials).with_http_connector(transport.clone()))?;
    Bucket::new("az", settings, client, transport.proxy)
}

/// The variables are those of Azure's own command line.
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
    use super::*;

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
