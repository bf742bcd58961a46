//! The URL of a store. It has all settings of the store, so that members and tools take the same text.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use quorate_flags::value::parse_bool;

use super::directory::Directory;
use super::{SharedStore, s3};

const FORMS: &str = "want file:///DIR or s3://BUCKET/PREFIX";

/// A URL that holds no secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    text: String,
    pub(super) place: Place,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Place {
    Directory(PathBuf),
    S3(s3::Settings),
}

impl Location {
    /// A client for a member, which has its files in `data_dir`, or else for a tool. It makes no request yet.
    ///
    /// # Errors
    /// What the settings or the credentials lack.
    pub fn open(&self, data_dir: Option<&Path>) -> Result<SharedStore, String> {
        Ok(match &self.place {
            Place::Directory(root) => Arc::new(Directory::new(root, data_dir)),
            Place::S3(settings) => Arc::new(s3::open(settings, &|name| std::env::var(name).ok())?),
        })
    }

    /// The directory, if the store is one.
    pub fn directory(&self) -> Option<&Path> {
        match &self.place {
            Place::Directory(root) => Some(root),
            Place::S3(_) => None,
        }
    }
}

/// An error never repeats the text, which may hold a secret.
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
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => Place::S3(settings(rest)?),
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

fn settings(url: &str) -> Result<s3::Settings, String> {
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
    let mut settings = s3::Settings { bucket: bucket.to_owned(), prefix, ..Default::default() };
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, "true"));
        let (name, value) = (name.to_lowercase().replace('_', "-"), decoded(value)?);
        let switch = || parse_bool(&value).ok_or_else(|| format!("{name}: want true or false"));
        match &*name {
            "region" => settings.region = Some(value),
            "endpoint" => settings.endpoint = Some(s3::endpoint(&value)?),
            "ca-file" => settings.ca_file = Some(value.into()),
            "credentials-file" => settings.credentials_file = Some(value.into()),
            "profile" => settings.profile = Some(value),
            "cloud-role" => settings.cloud_role = switch()?,
            "virtual-hosted" => settings.virtual_hosted = Some(switch()?),
            "unsafe-overwrite" => settings.unsafe_overwrite = switch()?,
            _ => {
                return Err(format!(
                    "option {name:?} is not known: want region, endpoint, ca-file, credentials-file, profile, \
                     cloud-role, virtual-hosted or unsafe-overwrite"
                ));
            }
        }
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
        let expected = s3::Settings {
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
            ("s3://backups?cloud-role=sesame", "true or false"),
        ] {
            let error = place(text).unwrap_err();
            assert!(error.contains(why) && !error.contains("sesame"), "{text}: {error}");
        }
    }
}
