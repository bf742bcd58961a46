//! Chooses the credentials for S3. By default, `object_store` would query the machine's metadata
//! service.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;

use super::location::{Env, Settings};
use crate::keys::read_text;

/// Where the credentials come from.
#[derive(Debug)]
pub(super) enum Credentials {
    Variables(AwsCredential),
    File(CredentialsFile),
    CloudRole,
}

/// # Errors
/// If no credentials are configured, or two settings conflict.
pub(super) fn choose(settings: &Settings, env: Env<'_>) -> Result<Credentials, String> {
    let file = |path: PathBuf| {
        let profile = settings.profile.clone().or_else(|| env("AWS_PROFILE"));
        Credentials::File(CredentialsFile { path, profile: profile.unwrap_or("default".into()) })
    };
    match (&settings.credentials_file, settings.cloud_role) {
        (Some(_), true) => return Err("give credentials-file or cloud-role, not both".to_owned()),
        (Some(path), false) => return Ok(file(path.clone())),
        (None, true) => return Ok(Credentials::CloudRole),
        (None, false) => {}
    }
    match (env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY")) {
        (Some(key_id), Some(secret_key)) => {
            checked(key_id, secret_key, env("AWS_SESSION_TOKEN")).map(Credentials::Variables)
        }
        (None, None) => env("AWS_SHARED_CREDENTIALS_FILE").map(|path| file(path.into())).ok_or(
            "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add credentials-file=PATH or \
             cloud-role=true to the URL"
                .to_owned(),
        ),
        _ => Err("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()),
    }
}

/// Who issues the credentials of a cloud role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    WebIdentity,
    EcsTask,
    PodIdentity,
    Ec2Instance,
}

impl Role {
    /// Returns the role that the library will use.
    ///
    /// # Errors
    /// If only one of a pair of variables is set. The library would then fall back to the machine's
    /// instance role.
    pub fn of(env: Env<'_>) -> Result<Role, String> {
        let pod = ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];
        for (role, names) in [
            (Role::WebIdentity, &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"][..]),
            (Role::EcsTask, &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"]),
            (Role::PodIdentity, &pod),
        ] {
            match names.iter().filter(|name| env(name).is_some()).count() {
                0 => {}
                set if set == names.len() => return Ok(role),
                _ => {
                    return Err(format!(
                        "cloud-role: set both {}, or neither",
                        names.join(" and ")
                    ));
                }
            }
        }
        Ok(Role::Ec2Instance)
    }
}

/// Rejects credentials that are not valid in an HTTP header, because the library panics on them.
fn checked(
    key_id: String,
    secret_key: String,
    token: Option<String>,
) -> Result<AwsCredential, String> {
    let in_headers = key_id.bytes().chain(token.iter().flat_map(|token| token.bytes()));
    match in_headers.into_iter().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(AwsCredential { key_id, secret_key, token }),
        false => Err("the access key ID or the session token has a character that none has".into()),
    }
}

/// A file in the format of `~/.aws/credentials`. It is read for each request, so credentials can be
/// rotated without a restart.
#[derive(Debug)]
pub(super) struct CredentialsFile {
    path: PathBuf,
    profile: String,
}

impl CredentialsFile {
    pub fn read(&self) -> Result<AwsCredential, String> {
        let found = parse(&read_text(&self.path)?, &self.profile);
        found.map_err(|what| format!("{}: {what}", self.path.display()))
    }
}

#[async_trait]
impl CredentialProvider for CredentialsFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed =
            |what: String| object_store::Error::Generic { store: "S3", source: what.into() };
        self.read().map(Arc::new).map_err(failed)
    }
}

/// Parses a credentials file. Lines before any section belong to the profile `default`, so a file
/// of shell variables works too.
fn parse(text: &str, profile: &str) -> Result<AwsCredential, String> {
    let (mut key_id, mut secret_key, mut token, mut section) = (None, None, None, "default");
    for line in text.split(['\r', '\n']).map(str::trim) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.split(']').next()) {
            section = name.trim().trim_start_matches("profile ").trim();
        } else if let Some((name, value)) = line.split_once('=').filter(|_| section == profile) {
            let value = Some(value.trim().trim_matches(['"', '\'']).to_owned());
            match &*name.trim_start_matches("export ").trim().to_lowercase() {
                "aws_access_key_id" => key_id = value,
                "aws_secret_access_key" => secret_key = value,
                "aws_session_token" => token = value.filter(|token| !token.is_empty()),
                _ => {}
            }
        }
    }
    let lacks = || format!("profile {profile:?} lacks aws_access_key_id or aws_secret_access_key");
    checked(key_id.ok_or_else(lacks)?, secret_key.ok_or_else(lacks)?, token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_explicit_setting_leads_to_the_cloud_role() {
        let names = [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SHARED_CREDENTIALS_FILE",
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_ROLE_ARN",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        ];
        for set in 0..1 << names.len() {
            let env = |name: &str| {
                let at = names.iter().position(|known| *known == name)?;
                (set >> at & 1 == 1).then(|| "value".to_owned())
            };
            match (set & 7, choose(&Settings::default(), &env)) {
                (3 | 7, Ok(Credentials::Variables(_))) | (4, Ok(Credentials::File(_))) => {}
                (0 | 1 | 2 | 5 | 6, Err(_)) => {}
                (_, found) => panic!("{set:b}: {found:?}"),
            }
            let explicit = Settings { cloud_role: true, ..Settings::default() };
            assert!(matches!(choose(&explicit, &env), Ok(Credentials::CloudRole)));
        }
    }

    #[test]
    fn half_the_setting_of_a_role_is_refused() {
        let role = |set: &[&str]| {
            Role::of(&|name| set.iter().any(|it| name.ends_with(it)).then(String::new))
        };
        assert_eq!(role(&[]), Ok(Role::Ec2Instance));
        assert_eq!(role(&["ROLE_ARN", "IDENTITY_TOKEN_FILE"]), Ok(Role::WebIdentity));
        assert_eq!(role(&["RELATIVE_URI"]), Ok(Role::EcsTask));
        assert_eq!(role(&["FULL_URI", "AUTHORIZATION_TOKEN_FILE"]), Ok(Role::PodIdentity));
        for half in
            [&["ROLE_ARN"][..], &["IDENTITY_TOKEN_FILE"], &["FULL_URI", "AUTHORIZATION_TOKEN"]]
        {
            assert!(role(half).unwrap_err().contains("set both"), "{half:?}");
        }
    }

    #[test]
    fn a_file_is_read_as_people_write_it() {
        for (text, profile) in [
            ("[default]\naws_access_key_id=id\naws_secret_access_key=a=b", "default"),
            ("export AWS_ACCESS_KEY_ID=\"id\"\r\n\r\nAWS_SECRET_ACCESS_KEY='a=b'\r\n", "default"),
            (
                "[profile x]\n aws_access_key_id = id\n#aws_access_key_id=no\naws_secret_access_key = a=b\n\
                 [default]\naws_access_key_id=other",
                "x",
            ),
        ] {
            let AwsCredential { key_id, secret_key, token } = parse(text, profile).unwrap();
            assert_eq!((&*key_id, &*secret_key, token), ("id", "a=b", None), "{text}");
        }
        let error = parse("[x]\naws_secret_access_key=sesame", "x").unwrap_err();
        assert!(error.contains("lacks aws_access_key_id") && !error.contains("sesame"), "{error}");
        assert!(parse("aws_access_key_id=\u{1}\naws_secret_access_key=a", "default").is_err());
    }
}
