//! A v2 request, independent of the server that it is sent to.

use bytes::Bytes;
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

/// The characters to percent-encode in a path. The exceptions are the same as in Go's URLs.
const PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// A request that any server of a cluster can answer.
#[derive(Clone, Debug)]
pub struct Request {
    pub(super) method: Method,
    /// The percent-encoded path.
    path: String,
    query: String,
    form: String,
    json: Option<Bytes>,
    pub(super) repeatable: bool,
    pub(super) is_watch: bool,
}

impl Request {
    /// Creates a request for `path`, which must not be percent-encoded yet.
    pub fn new(method: Method, path: &str) -> Self {
        let repeatable = method.is_safe();
        let path = utf8_percent_encode(&cleaned(path), PATH).to_string();
        Request {
            method,
            path,
            query: String::new(),
            form: String::new(),
            json: None,
            repeatable,
            is_watch: false,
        }
    }

    /// Adds a parameter to the URL.
    #[must_use]
    pub fn query(mut self, name: &str, value: &str) -> Self {
        append(&mut self.query, name, value);
        self
    }

    /// Adds a field to the body, which is a form.
    #[must_use]
    pub fn form(mut self, name: &str, value: &str) -> Self {
        append(&mut self.form, name, value);
        self
    }

    /// Sets the body to JSON.
    ///
    /// # Panics
    /// If `body` cannot be serialised as JSON, such as a map whose keys are not strings.
    #[must_use]
    pub fn json(mut self, body: &impl Serialize) -> Self {
        self.json = Some(serde_json::to_vec(body).expect("the type is made for JSON").into());
        self
    }

    /// Marks the request as idempotent, so that it is retried on the next server even if it may
    /// have been executed. GET and HEAD are idempotent by default.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Request { repeatable: true, ..self }
    }

    /// Marks the request as a long poll, which has no timeout.
    #[must_use]
    pub fn watch(self) -> Self {
        Request { is_watch: true, ..self }
    }

    pub(super) fn path_and_query(&self) -> String {
        match &*self.query {
            "" => self.path.clone(),
            query => format!("{}?{query}", self.path),
        }
    }

    /// Returns the body and its content type.
    pub(super) fn body(&self) -> (Bytes, Option<&'static str>) {
        match &self.json {
            Some(json) => (json.clone(), Some("application/json")),
            // Servers parse a form only with this content type, so it is set even for an empty
            // form.
            None if matches!(self.method, Method::PUT | Method::POST) => {
                (self.form.clone().into(), Some("application/x-www-form-urlencoded"))
            }
            None => (Bytes::new(), None),
        }
    }
}

fn append(pairs: &mut String, name: &str, value: &str) {
    let mut writer = form_urlencoded::Serializer::new(std::mem::take(pairs));
    *pairs = writer.append_pair(name, value).finish();
}

/// Removes `//`, `/./` and `/../` from a path, because servers would only redirect such a path. The
/// result starts with `/`, and keeps a trailing `/`.
fn cleaned(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    format!("/{}{end}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_and_encoded() {
        for (path, sent) in [
            ("", "/"),
            ("//", "/"),
            ("/v2/keys//a/./b/../c/", "/v2/keys/a/c/"),
            ("/../a", "/a"),
            ("/a b?c%d#é", "/a%20b%3Fc%25d%23%C3%A9"),
            ("/a+b;c=d", "/a+b;c=d"),
        ] {
            assert_eq!(Request::new(Method::GET, path).path_and_query(), sent, "{path:?}");
        }
    }

    #[test]
    fn parameters_go_into_the_url_and_fields_into_the_body() {
        let put = Request::new(Method::PUT, "/k")
            .query("prevValue", "a&b")
            .query("dir", "true")
            .form("value", "x y=z");
        assert_eq!(put.path_and_query(), "/k?prevValue=a%26b&dir=true");
        let (body, kind) = put.body();
        assert_eq!(
            (&*body, kind),
            (&b"value=x+y%3Dz"[..], Some("application/x-www-form-urlencoded"))
        );
        let json = Request::new(Method::POST, "/m").json(&["a"]).body();
        assert_eq!((&*json.0, json.1), (&br#"["a"]"#[..], Some("application/json")));
        assert_eq!(Request::new(Method::DELETE, "/k").body(), (Bytes::new(), None));
    }
}
