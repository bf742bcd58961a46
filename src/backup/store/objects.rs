//! The requests that buckets and directories share, through the library `object_store`.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};
use quorate_net::tls::is_distrusted;
use quorate_telemetry::logging::with_causes;

use super::{Failure, StoreError};
use crate::frame::BYTES_MAX;

/// Classifies errors by their text, because the library exposes the status and error code of most
/// responses only there. The first match wins.
const FAILURES: [(&str, Failure); 8] = [
    ("InvalidObjectState", Failure::Archived),
    ("BlobArchived", Failure::Archived),
    ("403 Forbidden", Failure::Denied),
    ("Permission denied", Failure::Denied),
    ("NoSuchBucket", Failure::Lasting),
    ("ContainerNotFound", Failure::Lasting),
    ("503 Service Unavailable", Failure::Throttled),
    ("429 Too Many Requests", Failure::Throttled),
];

/// The words of S3 and Azure for a missing object. A proxy's 404 has none of them.
const MISSING: [&str; 3] = ["NoSuchKey", "BlobNotFound", "blob does not exist"];

/// The objects below a prefix.
pub(super) struct Objects {
    pub client: Box<dyn ObjectStore>,
    pub prefix: Path,
    /// The store's name and its HTTP proxy, for messages.
    pub shown: String,
    pub proxy: Option<String>,
    /// Whether to emulate a conditional put with a read followed by a plain put.
    pub overwrites: bool,
    pub is_directory: bool,
}

impl Objects {
    pub fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    pub fn cannot(&self, request: &str, name: &str, cause: &str) -> String {
        let way = self.proxy.as_ref().map(|it| format!(" through the proxy {it} (see NO_PROXY)"));
        format!("cannot {request} {}/{name}{}: {cause}", self.shown, way.unwrap_or_default())
    }

    pub fn failed(&self, request: &str, name: &str, error: &Error) -> StoreError {
        let mut cause = without_reply(&with_causes(error));
        let kind = match (FAILURES.iter().find(|(words, _)| cause.contains(words)), error) {
            (Some((_, kind)), _) => *kind,
            (None, Error::PermissionDenied { .. } | Error::Unauthenticated { .. }) => {
                Failure::Denied
            }
            // A retry would get the same certificate.
            (None, _) if is_distrusted(error) => Failure::Lasting,
            (None, _) => Failure::Transient,
        };
        if matches!(request, "read" | "list") && cause.contains("AccessDenied") {
            cause += "; the policy has to allow s3:GetObject and s3:ListBucket";
        }
        StoreError { text: self.cannot(request, name, &cause), kind }
    }

    fn is_missing(&self, error: &Error) -> bool {
        let is_said = || MISSING.iter().any(|word| with_causes(error).contains(word));
        matches!(error, Error::NotFound { .. }) && (self.is_directory || is_said())
    }

    pub async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        // A HEAD request would not do, because its 404 has no body that says who has sent it.
        if self.overwrites && self.get(name).await?.is_some() {
            return Ok(false);
        }
        let mode = if self.overwrites { PutMode::Overwrite } else { PutMode::Create };
        match self.client.put_opts(&self.path(name), object.into(), mode.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => {
                let mut error = self.failed("write", name, &error);
                if !self.overwrites && error.text.contains("501 Not Implemented") {
                    error.text += "; if the store lacks conditional puts, as Backblaze B2 does, use another one, or \
                                   add unsafe-overwrite=true to the URL";
                }
                Err(error)
            }
        }
    }

    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let read = match self.client.get(&self.path(name)).await {
            Err(error) if self.is_missing(&error) => return Ok(None),
            // The start of an oversized object is enough to show that it is not ours.
            Ok(found) if found.meta.size > BYTES_MAX as u64 => {
                self.client.get_range(&self.path(name), 0..4096).await
            }
            Ok(found) => found.bytes().await,
            Err(error) => Err(error),
        };
        read.map(Some).map_err(|error| self.failed("read", name, &error))
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.delete_with(&*self.client, names).await
    }

    pub async fn delete_with(
        &self,
        client: &dyn ObjectStore,
        names: &[String],
    ) -> Result<(), StoreError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = client.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Err(error) if !self.is_missing(&error) => {
                    return Err(self.failed("delete objects such as", &names[0], &error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Reduces the server's response in an error message to its code and message. The rest may echo the
/// request, including its token.
fn without_reply(text: &str) -> String {
    let (before, reply) = text.split_at(text.find('<').unwrap_or(text.len()));
    let field = |name: &str| reply.split_once(&format!("<{name}>"))?.1.split('<').next();
    let details: Vec<&str> = ["Code", "Message"].into_iter().filter_map(field).collect();
    let text = format!("{before}{}", details.join(": "));
    text.chars().map(|char| if char.is_control() { ' ' } else { char }).take(1000).collect()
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
