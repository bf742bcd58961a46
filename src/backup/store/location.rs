//! The URL of a store. It carries all settings of the store, so that members and tools accept the
//! same string.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use quorate_flags::value::parse_bool;

use super::directory::Directory;
use super::{SharedStore, azure, s3};

const FORMS: &str = "want file:///DIR or s3://BUCKET/PREFIX or az://CONTAINER/PREFIX";
const COMMON_OPTIONS: &[&str] = &["endpoint", "ca-file", "cloud-role"];
const S3_OPTIONS: &[&str] = &[
    "region",
    "credentials-file",
    "profile",
    "virtual-hosted",
    "unsafe-overwrite",
    "sse",
    "sse-kms-key-id",
];
const AZURE_OPTIONS: &[&str] = &["account"];

/// The URL of a store. It contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    text: String,
    pub(super) place: Place,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Place {
    Directory(PathBuf),
    S3(Settings),
    Azure(Settings),
}

/// Reads an environment variable.
pub(super) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The parts of an `s3://` or `az://` URL.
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
    /// The value of the header for server-side encryption.
    pub sse: Option<&'static str>,
    pub sse_kms_key_id: Option<String>,
    /// Azure's storage account.
    pub account: Option<String>,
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

impl Location {
    /// Creates a client for the store, without sending a request. `data_dir` is the member's data
    /// directory, or `None` if the caller is a command-line tool.
    ///
    /// # Errors
    /// If the settings or the credentials are incomplete or invalid.
    pub fn open(&self, data_dir: Option<&Path>) -> Result<SharedStore, String> {
        // Trim environment variables, because a value that was read from a file often ends in a
        // newline.
        let env = |name: &str| {
            Some(std::env::var(name).ok()?.trim().to_owned()).filter(|it| !it.is_empty())
        };
        Ok(match &self.place {
            Place::Directory(root) => Arc::new(Directory::new(root, data_dir)),
            Place::S3(settings) => Arc::new(s3::open(settings, &env)?),
            Place::Azure(settings) => Arc::new(azure::open(settings, &env)?),
        })
    }

    /// Returns the path, if the store is a directory.
    pub fn directory(&self) -> Option<&Path> {
        match &self.place {
            Place::Directory(root) => Some(root),
            Place::S3(_) | Place::Azure(_) => None,
        }
    }
}

/// Parses a store URL or an absolute path. Error messages never include the URL, because it may
/// contain a secret.
impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let place = match text.split_once("://") {
            None if text.starts_with('/') => Place::Directory(text.into()),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("file") => {
                let path = rest.strip_prefix("localhost").unwrap_or(rest);
                if !path.starts_with('/') {
                    return Err("want an absolute path, with three slashes: file:///DIR".to_owned());
                }
                Place::Directory(decoded(path)?.into())
            }
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                Place::S3(settings(rest, S3_OPTIONS)?)
            }
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("az") => {
                Place::Azure(settings(rest, AZURE_OPTIONS)?)
            }
            _ => return Err(FORMS.to_owned()),
        };
        Ok(Location { text: text.to_owned(), place })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn decoded(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| "its %-escapes are not UTF-8".to_owned())
}

fn settings(url: &str, own_options: &[&str]) -> Result<Settings, String> {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if bucket.contains([':', '@']) {
        return Err(format!(
            "{FORMS}. A server goes into ?endpoint=URL, and credentials into the environment or ?credentials-file=PATH"
        ));
    }
    let is_plain = |char: char| char.is_ascii_alphanumeric() || ".-_".contains(char);
    if bucket.is_empty() || !bucket.chars().all(is_plain) {
        return Err(format!("the bucket's name is missing or invalid: {FORMS}"));
    }
    let prefix = decoded(prefix)?.trim_matches('/').to_owned();
    let mut settings = Settings { bucket: bucket.to_owned(), prefix, ..Default::default() };
    let known = [COMMON_OPTIONS, own_options].concat();
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, "true"));
        let (name, value) = (name.to_lowercase().replace('_', "-"), decoded(value)?);
        let switch = || parse_bool(&value).ok_or_else(|| format!("{name}: want true or false"));
        match known.iter().find(|known| **known == name).copied().unwrap_or_default() {
            "region" => settings.region = Some(value),
            "endpoint" => settings.endpoint = Some(endpoint(&value)?),
            "ca-file" => settings.ca_file = Some(value.into()),
            "credentials-file" => settings.credentials_file = Some(value.into()),
            "profile" => settings.profile = Some(value),
            "cloud-role" => settings.cloud_role = switch()?,
            "virtual-hosted" => settings.virtual_hosted = Some(switch()?),
            "unsafe-overwrite" => settings.unsafe_overwrite = switch()?,
            "sse" => {
                let kind = ["AES256", "aws:kms", "aws:kms:dsse"]
                    .into_iter()
                    .find(|it| it.eq_ignore_ascii_case(&value));
                settings.sse = Some(kind.ok_or("sse: want AES256, aws:kms or aws:kms:dsse")?);
            }
            "sse-kms-key-id" if value.is_empty() || !option.contains('=') => {
                return Err("sse-kms-key-id: want the ID, alias or ARN of a key".to_owned());
            }
            "sse-kms-key-id" => settings.sse_kms_key_id = Some(value),
            "account" => settings.account = Some(value),
            _ => return Err(format!("option {name:?} is not known: want {}", known.join(", "))),
        }
    }
    if settings.sse_kms_key_id.is_some() && *settings.sse.get_or_insert("aws:kms") == "AES256" {
        return Err("sse-kms-key-id needs sse=aws:kms or sse=aws:kms:dsse".to_owned());
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(text: &str) -> Result<Place, String> {
        text.parse().map(|location: Location| location.place)
    }

    #[test]
    fn urls_are_read_as_people_type_them() {
        for text in ["file:///a b/c", " FILE:///a%20b/c\n", "file://localhost/a b/c", "/a b/c"] {
            assert_eq!(place(text), Ok(Place::Directory("/a b/c".into())), "{text}");
        }
        let expected = Settings {
            bucket: "backups".to_owned(),
            prefix: "prod/etcd".to_owned(),
            endpoint: Some("http://127.0.0.1:9000".to_owned()),
            cloud_role: true,
            ..Default::default()
        };
        for text in [
            "s3://backups/prod/etcd?endpoint=http://127.0.0.1:9000&cloud-role=true",
            "S3://backups/prod/etcd/?Cloud_Role&endpoint=http%3A%2F%2F127.0.0.1%3A9000/&",
        ] {
            assert_eq!(place(text), Ok(Place::S3(expected.clone())), "{text}");
        }
    }

    #[test]
    fn a_refusal_names_the_cause_and_no_secret() {
        for (text, why) in [
            ("backups", "want file:///DIR or s3://"),
            ("gs://backups", "want file:///DIR or s3://"),
            ("file://backups", "three slashes"),
            ("s3:///prefix", "missing or invalid"),
            ("s3://key:sesame@backups", "credentials-file"),
            ("s3://key:open/sesame@backups", "credentials-file"),
            ("s3://backups?endpoint=http://key:sesame@127.0.0.1", "endpoint"),
            ("s3://backups?endpoint=127.0.0.1:9000", "http://"),
            ("s3://backups?secret-key=sesame", "\"secret-key\" is not known"),
            ("s3://backups?sse=sesame", "want AES256"),
            ("s3://backups?sse=aes256&sse-kms-key-id=a", "needs sse=aws:kms"),
            ("s3://backups?sse-kms-key-id=", "sse-kms-key-id: want"),
            ("s3://backups?account=a", "\"account\" is not known"),
            ("az://backups?sse=aws:kms", "\"sse\" is not known"),
            ("az://backups?sig=sesame", "\"sig\" is not known"),
            ("s3://backups?cloud-role=sesame", "true or false"),
        ] {
            let error = place(text).unwrap_err();
            assert!(error.contains(why) && !error.contains("sesame"), "{text}: {error}");
        }
    }
}
