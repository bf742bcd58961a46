//! A store in an S3 bucket or an Azure container.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use object_store::ObjectStore;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;

use super::location::Settings;
use super::objects::Objects;
use super::{Failure, Listing, Store, StoreError};

/// The base timeout of a put. One second is added for every `SLOWEST_UPLOAD` bytes.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);
const SLOWEST_UPLOAD: u64 = 100_000;
/// The timeout for one page of a listing. With millions of delete markers, AWS is reported to need
/// two minutes.
const PAGE_TIMEOUT: Duration = Duration::from_mins(3);

pub(super) struct Bucket {
    objects: Objects,
    pages: Box<dyn PaginatedListStore>,
    /// A client that deletes objects one by one.
    pub without_bulk_delete: Option<Box<dyn ObjectStore>>,
}

impl Bucket {
    pub fn new(
        scheme: &str,
        settings: &Settings,
        client: impl ObjectStore + PaginatedListStore + Clone,
        proxy: Option<String>,
    ) -> Result<Self, String> {
        let Settings { bucket, prefix, .. } = settings;
        let objects = Objects {
            client: Box::new(client.clone()),
            prefix: Path::parse(prefix).map_err(|error| format!("invalid prefix: {error}"))?,
            shown: format!("{scheme}://{bucket}/{prefix}").trim_end_matches('/').to_owned(),
            proxy,
            overwrites: settings.unsafe_overwrite,
            is_directory: false,
        };
        Ok(Bucket { objects, pages: Box::new(client), without_bulk_delete: None })
    }

    fn timed_out(&self, request: &str, name: &str, limit: Duration) -> StoreError {
        StoreError::transient(self.objects.cannot(
            request,
            name,
            &format!("no answer in {limit:?}"),
        ))
    }

    async fn listing(&self, folder: &str, after: Option<&str>) -> Result<Listing, StoreError> {
        let prefix = format!("{}/", self.objects.path(folder));
        let prefix = prefix.trim_start_matches('/');
        // This also drops the empty object that some consoles make for the folder itself.
        let name = |path: &Path| path.as_ref().strip_prefix(prefix).map(str::to_owned);
        let (mut listing, mut page_token) = (Listing::default(), None);
        loop {
            let offset = after.map(|after| format!("{prefix}{after}"));
            let delimiter = Some("/".into());
            let options =
                PaginatedListOptions { offset, delimiter, page_token, ..Default::default() };
            let page = self.pages.list_paginated(Some(prefix).filter(|it| !it.is_empty()), options);
            let page = tokio::time::timeout(PAGE_TIMEOUT, page).await;
            let page = page.map_err(|_| self.timed_out("list", folder, PAGE_TIMEOUT))?;
            let page = page.map_err(|error| self.objects.failed("list", folder, &error))?;
            let objects = page.result.objects.iter();
            listing.objects.extend(objects.filter_map(|it| Some((name(&it.location)?, it.size))));
            listing.folders.extend(page.result.common_prefixes.iter().filter_map(name));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                // A folder may be on several pages.
                listing.folders.sort();
                listing.folders.dedup();
                return Ok(listing);
            }
        }
    }
}

#[async_trait]
impl Store for Bucket {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        let limit = PUT_TIMEOUT + Duration::from_secs(object.len() as u64 / SLOWEST_UPLOAD);
        let put = tokio::time::timeout(limit, self.objects.create(name, object)).await;
        put.map_err(|_| self.timed_out("write", name, limit))?
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.objects.get(name).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        self.listing(folder, None).await
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let mut objects = self.listing(folder, Some(after)).await?.objects;
        // Some servers, such as Azurite, ignore the offset.
        objects.retain(|(name, _)| name.as_str() > after);
        Ok(objects)
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        match (self.objects.delete(names).await, &self.without_bulk_delete) {
            // Stores without bulk delete reject it with all kinds of errors.
            (Err(error), Some(client)) if error.kind != Failure::Throttled => {
                self.objects.delete_with(&**client, names).await
            }
            (result, _) => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use tokio::time::Instant;

    use super::*;
    use crate::store::{azure, s3};

    /// Returns the seconds, on a paused clock, until `request` times out against a server that
    /// accepts the connection but never responds.
    async fn patience(request: impl AsyncFnOnce(&Bucket) -> StoreError) -> u64 {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
        let settings = Settings { bucket: "b".to_owned(), endpoint, ..Settings::default() };
        let keys = |name: &str| name.contains("ACCESS_KEY").then(|| "static".to_owned());
        let (bucket, began) = (s3::open(&settings, &keys).unwrap(), Instant::now());
        // The paused clock does not auto-advance while this blocking task runs.
        let _connection = tokio::task::spawn_blocking(move || {
            let (connection, _) = server.accept().unwrap();
            connection.peek(&mut [0]).unwrap();
            connection
        });
        assert_eq!(request(&bucket).await.kind, Failure::Transient);
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn large_puts_and_listings_get_more_time_than_a_silent_download() {
        let part = Bytes::from(vec![0; 8_000_000]);
        assert_eq!(patience(async |it| it.create("part", part).await.unwrap_err()).await, 90);
        assert_eq!(patience(async |it| it.list("log").await.unwrap_err()).await, 180);
        assert_eq!(patience(async |it| it.get("part").await.unwrap_err()).await, 30);
    }

    /// Replies to one request, and returns its first line.
    fn reply_once(server: &TcpListener, status: &str, body: &str) -> String {
        let (mut connection, _) = server.accept().unwrap();
        let lines = BufReader::new(&connection).lines().map(Result::unwrap);
        let mut head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
        write!(connection, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").unwrap();
        head.remove(0)
    }

    /// A bucket of S3 whose server has this one reply.
    fn replying(status: &'static str, body: &str) -> Bucket {
        let (server, body) = (TcpListener::bind("127.0.0.1:0").unwrap(), body.to_owned());
        let endpoint = Some(format!("http://{}", server.local_addr().unwrap()));
        std::thread::spawn(move || reply_once(&server, status, &body));
        let settings = Settings { bucket: "b".to_owned(), endpoint, ..Settings::default() };
        s3::open(&settings, &|name| name.contains("ACCESS_KEY").then(|| "static".to_owned()))
            .unwrap()
    }

    #[tokio::test]
    async fn only_the_word_of_the_store_makes_an_object_missing() {
        let get = async |body: &str| replying("404 Not Found", body).get("a").await;
        assert_eq!(get("<Error><Code>NoSuchKey</Code></Error>").await.unwrap(), None);
        assert_eq!(get("404 page not found").await.unwrap_err().kind, Failure::Transient);
        let no_bucket = get("<Error><Code>NoSuchBucket</Code></Error>").await;
        assert_eq!(no_bucket.unwrap_err().kind, Failure::Lasting);
    }

    #[tokio::test]
    async fn a_cut_listing_or_a_page_of_a_proxy_is_an_error() {
        let list = async |body: &str| replying("200 OK", body).list("").await;
        let page =
            |cut| format!("<ListBucketResult><IsTruncated>{cut}</IsTruncated></ListBucketResult>");
        assert!(list(&page(false)).await.unwrap().objects.is_empty());
        assert!(list(&page(true)).await.unwrap_err().text.contains("has cut its listing"));
        assert!(list("<html>Log in</html>").await.unwrap_err().text.contains("is no listing"));
    }

    #[tokio::test]
    async fn a_refusal_names_its_remedy() {
        let put = replying("501 Not Implemented", "").create("a", Bytes::new()).await;
        assert!(put.unwrap_err().text.contains("unsafe-overwrite=true"));
        let denied = "<Error><Code>AccessDenied</Code></Error>";
        let read = replying("403 Forbidden", denied).get("a").await;
        assert!(read.unwrap_err().text.contains("s3:ListBucket"));
    }

    #[tokio::test]
    async fn azure_is_given_the_offset_of_a_listing_and_may_ignore_it() {
        let blobs = [1, 2, 3].map(|name| {
            format!(
                "<Blob><Name>log/{name}</Name><Properties>\
                 <Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
                 <Content-Length>7</Content-Length><Content-Type>text/plain</Content-Type>\
                 </Properties></Blob>"
            )
        });
        let page =
            format!("<EnumerationResults><Blobs>{}</Blobs></EnumerationResults>", blobs.concat());
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = Settings {
            bucket: "b".to_owned(),
            account: Some("a".to_owned()),
            endpoint: Some(format!("http://{}", server.local_addr().unwrap())),
            ..Settings::default()
        };
        let key = |name: &str| (name == "AZURE_STORAGE_KEY").then(|| "a2V5".to_owned());
        let bucket = azure::open(&settings, &key).unwrap();
        let request = std::thread::spawn(move || reply_once(&server, "200 OK", &page));
        assert_eq!(bucket.list_after("log", "2").await.unwrap(), [("3".to_owned(), 7)]);
        let request = request.join().unwrap();
        assert!(request.contains("startFrom=log%2F2"), "{request}");
    }
}
