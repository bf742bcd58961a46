//! A [`Store`] over the library `object_store`.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};
use quorate_telemetry::logging::with_causes;

use super::{Failure, Listing, Store, StoreError};
use crate::frame::BYTES_MAX;

/// The objects below a prefix.
pub(super) struct Objects {
    pub client: Box<dyn ObjectStore>,
    pub prefix: Path,
    /// Names the store in messages.
    pub shown: String,
    /// The time for a put besides that for its bytes. `None` waits for ever.
    pub put_timeout: Option<Duration>,
    /// Whether a look before a put has to stand in for a conditional put.
    pub overwrites: bool,
}

/// A put has a second for so many bytes.
const SLOWEST_UPLOAD: u64 = 100_000;

impl Objects {
    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    fn failed(&self, request: &str, name: &str, error: &Error) -> StoreError {
        let cause = without_reply(&with_causes(error));
        let is_refusal =
            matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
                || ["403 Forbidden", "NoSuchBucket"].iter().any(|words| cause.contains(words));
        let text = format!("cannot {request} {}/{name}: {cause}", self.shown);
        let kind = match is_refusal {
            _ if cause.contains("InvalidObjectState") => Failure::Archived,
            true => Failure::Denied,
            false => Failure::Transient,
        };
        StoreError { text, kind }
    }

    async fn put(&self, path: &Path, object: Bytes) -> Result<bool, Error> {
        let mode = match self.overwrites {
            false => PutMode::Create,
            true => match self.client.head(path).await {
                Err(Error::NotFound { .. }) => PutMode::Overwrite,
                found => return found.map(|_| false),
            },
        };
        match self.client.put_opts(path, object.into(), mode.into()).await {
            Err(Error::AlreadyExists { .. }) => Ok(false),
            put => put.map(|_| true),
        }
    }
}

/// An error's text with only code and message of the server's reply. The rest may repeat the request with its token.
fn without_reply(text: &str) -> String {
    let (before, reply) = text.split_at(text.find('<').unwrap_or(text.len()));
    let field = |name: &str| reply.split_once(&format!("<{name}>"))?.1.split('<').next();
    let told: Vec<&str> = ["Code", "Message"].into_iter().filter_map(field).collect();
    let text = format!("{before}{}", told.join(": "));
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).take(1000).collect()
}

#[async_trait]
impl Store for Objects {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        let for_bytes = Duration::from_secs(object.len() as u64 / SLOWEST_UPLOAD);
        let limit = self.put_timeout.map_or(Duration::MAX, |limit| limit + for_bytes);
        match tokio::time::timeout(limit, self.put(&self.path(name), object)).await {
            Ok(put) => put.map_err(|error| self.failed("write", name, &error)),
            Err(_) => {
                let text = format!("cannot write {}/{name}: no answer in {limit:?}", self.shown);
                Err(StoreError::transient(text))
            }
        }
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let read = match self.client.get(&self.path(name)).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            // Its beginning is enough to find that it is not ours.
            Ok(found) if found.meta.size > BYTES_MAX as u64 => {
                self.client.get_range(&self.path(name), 0..4096).await
            }
            Ok(found) => found.bytes().await,
            Err(error) => Err(error),
        };
        read.map(Some).map_err(|error| self.failed("read", name, &error))
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        let listed = self.client.list_with_delimiter(Some(&self.path(folder))).await;
        let listed = listed.map_err(|error| self.failed("list", folder, &error))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        // Some consoles make an empty object for a folder.
        let objects = listed.objects.iter().filter(|found| found.location != self.path(folder));
        Ok(Listing {
            objects: objects.map(|found| (name(&found.location), found.size)).collect(),
            folders: listed.common_prefixes.iter().map(name).collect(),
        })
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self.client.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete objects such as", &names[0], &error)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_that_repeats_the_request_is_cut_down() {
        let text = "403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>SignatureDoesNotMatch</Code>\
                    <Message>Check your key.</Message><AWSAccessKeyId>id</AWSAccessKeyId>\
                    <CanonicalRequest>x-amz-security-token:sesame</CanonicalRequest></Error>";
        assert_eq!(without_reply(text), "403 Forbidden: SignatureDoesNotMatch: Check your key.");
        assert_eq!(without_reply("connection\nrefused"), "connection refused");
    }
}
