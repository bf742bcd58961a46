//! `/v2/members` and `/v2/machines`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use quorate_config::Url;
use quorate_config::url::UrlError;
use quorate_core::apply::ApplyError;
use quorate_core::cluster::membership::{MemberRecord, MembershipError};
use quorate_core::types::MemberId;
use serde::Deserialize;

use super::reply::{failed, json, message, unauthorized, with_cluster};
use crate::access::Access;
use crate::actors::request::RequestError;
use crate::admission::address_of;
use crate::api::http::response::{PLAIN_TEXT, json_string, method_not_allowed, page, text_error};
use crate::audit::Notes;
use crate::member::{ChangeError, Member, is_dialable};

/// The limit on a request body, which is far more than a member's URLs need.
const BODY_MAX: usize = 1 << 20;

/// Serves `/v2/machines`: the client URLs of all members.
pub fn machines(member: &Member, method: &Method) -> Response {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return method_not_allowed("GET,HEAD");
    }
    let now = member.published();
    let mut urls: Vec<&str> =
        now.members.members().flat_map(|m| &m.client_urls).map(String::as_str).collect();
    urls.sort_unstable();
    page(StatusCode::OK, PLAIN_TEXT, urls.join(", "))
}

/// Handles a request. `rest` is its path after `/v2/members`.
pub async fn serve(access: &Arc<Access>, request: Request, rest: &[u8]) -> Response {
    let member = &access.member;
    let (head, body) = request.into_parts();
    if !matches!(head.method, Method::GET | Method::POST | Method::DELETE | Method::PUT) {
        return method_not_allowed("GET,POST,DELETE,PUT");
    }
    if head.method != Method::GET {
        match access.permit_v2_administration(&head, address_of(&head.extensions)).await {
            Ok(true) => {}
            Ok(false) => return unauthorized(),
            Err(error) => return failed(&error),
        }
    }
    let rest = String::from_utf8_lossy(rest.strip_prefix(b"/").unwrap_or(rest));
    let response = match head.method {
        Method::GET => shown(member, &rest),
        // v3 authentication also protects membership changes, and a v2 request cannot authenticate
        // as a v3 user.
        _ if member.now().auth.enabled() => failed(&"authentication of the v3 API is on"),
        method => {
            let changed = tokio::time::timeout(member.limits().request_timeout, async {
                let content_type = head.headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
                let content_type = String::from_utf8_lossy(content_type.unwrap_or_default());
                let notes = Notes::of(&head.extensions);
                match method {
                    Method::POST => add(member, &content_type, body, &notes).await,
                    _ if rest.is_empty() => Err(MemberError::NoId),
                    Method::DELETE => remove(member, &rest).await,
                    _ => update(member, &rest, &content_type, body, &notes).await,
                }
            });
            match changed.await {
                Ok(done) => done.unwrap_or_else(MemberError::response),
                Err(_) => failed(&RequestError::TimedOut),
            }
        }
    };
    with_cluster(member, response)
}

fn shown(member: &Member, rest: &str) -> Response {
    let now = member.published();
    match rest {
        "" => {
            let all: Vec<String> = now.members.members().map(record).collect();
            json(StatusCode::OK, format!("{{\"members\":[{}]}}\n", all.join(",")))
        }
        "leader" => match member.leader().and_then(|id| now.members.get(id)) {
            Some(leader) => json(StatusCode::OK, record(leader) + "\n"),
            None => message(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => message(StatusCode::NOT_FOUND, "Not found"),
    }
}

/// Returns a member as JSON, with the fields in etcd's order.
fn record(member: &MemberRecord) -> String {
    let list =
        |urls: &[String]| urls.iter().map(|url| json_string(url)).collect::<Vec<_>>().join(",");
    format!(
        "{{\"id\":\"{}\",\"name\":{},\"peerURLs\":[{}],\"clientURLs\":[{}]}}",
        MemberId(member.id),
        json_string(&member.name),
        list(&member.peer_urls),
        list(&member.client_urls)
    )
}

/// Why a membership change failed.
enum MemberError {
    Message(StatusCode, String),
    /// The request names no member. Unlike other 405 responses, this one has no `Allow` header.
    NoId,
    /// An internal error. The reason is logged, but not sent to the client.
    Failed(String),
}

impl MemberError {
    fn response(self) -> Response {
        match self {
            MemberError::Message(status, text) => message(status, &text),
            MemberError::NoId => text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
            MemberError::Failed(error) => failed(&error),
        }
    }
}

async fn add(
    member: &Member,
    content_type: &str,
    body: Body,
    notes: &Notes,
) -> Result<Response, MemberError> {
    let urls = peer_urls(content_type, body).await?;
    notes.add(|record| record.subject.peer_urls(urls.iter().map(|url| url.as_str())));
    match member.add_member(urls, false).await {
        Ok(added) => Ok(json(StatusCode::CREATED, record(&added) + "\n")),
        Err(error) => Err(refusal(error, "")),
    }
}

async fn remove(member: &Member, id: &str) -> Result<Response, MemberError> {
    let known = member_id(id)?;
    if member.now().members.removed().any(|gone| gone == known) {
        let text = format!("Member permanently removed: {known}");
        return Err(MemberError::Message(StatusCode::GONE, text));
    }
    match member.remove_member(known).await {
        Ok(()) => Ok(no_content()),
        Err(error) => Err(refusal(error, &known.to_string())),
    }
}

async fn update(
    member: &Arc<Member>,
    id: &str,
    content_type: &str,
    body: Body,
    notes: &Notes,
) -> Result<Response, MemberError> {
    let known = member_id(id)?;
    let urls = peer_urls(content_type, body).await?;
    notes.add(|record| record.subject.peer_urls(urls.iter().map(|url| url.as_str())));
    if member.now().members.removed().any(|gone| gone == known) {
        return Err(MemberError::Failed(MembershipError::Removed(known).to_string()));
    }
    match member.update_member(known, urls).await {
        Ok(()) => Ok(no_content()),
        Err(error) => Err(refusal(error, &known.to_string())),
    }
}

fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn member_id(text: &str) -> Result<MemberId, MemberError> {
    let are_digits = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = u64::from_str_radix(text, 16).ok().filter(|_| are_digits);
    id.map(MemberId).ok_or_else(|| no_member(text))
}

fn no_member(id: &str) -> MemberError {
    MemberError::Message(StatusCode::NOT_FOUND, format!("No such member: {id}"))
}

fn refusal(error: ChangeError, id: &str) -> MemberError {
    use MembershipError::{IdExists, PeerUrlExists};
    let conflict = |text: &str| MemberError::Message(StatusCode::CONFLICT, text.to_owned());
    match error {
        ChangeError::NotFound => no_member(id),
        ChangeError::Request(RequestError::Apply(ApplyError::Membership(PeerUrlExists(_)))) => {
            conflict("membership: peerURL exists")
        }
        ChangeError::Request(RequestError::Apply(ApplyError::Membership(IdExists(_)))) => {
            conflict("membership: ID exists")
        }
        error => MemberError::Failed(error.to_string()),
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct MemberChange {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
}

/// Parses the peer URLs in a request body, and sorts them.
async fn peer_urls(content_type: &str, body: Body) -> Result<Vec<String>, MemberError> {
    let media_type = match content_type.split_once(';') {
        Some((media_type, _)) => media_type.trim().to_ascii_lowercase(),
        None => content_type.to_owned(),
    };
    if media_type != "application/json" {
        let text = format!("Bad Content-Type {media_type}, accept application/json");
        return Err(MemberError::Message(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let bad = |text: String| MemberError::Message(StatusCode::BAD_REQUEST, text);
    let body = Limited::new(body, BODY_MAX).collect().await;
    let body = body.map_err(|error| bad(error.to_string()))?.to_bytes();
    let asked: MemberChange =
        serde_json::from_slice(&body).map_err(|error| bad(fault(&body, &error)))?;
    parse_urls(&asked.peer_urls.unwrap_or_default()).map_err(bad)
}

/// Returns Go's error text for invalid JSON.
fn fault(body: &[u8], error: &serde_json::Error) -> String {
    let first = body.trim_ascii_start().first();
    match first {
        _ if error.is_eof() => "unexpected end of JSON input".to_owned(),
        Some(first) if error.is_syntax() && !matches!(first, b'{' | b'[' | b'"') => {
            let first = char::from(*first);
            format!("invalid character '{first}' looking for beginning of value")
        }
        _ => error.to_string(),
    }
}

fn parse_urls(urls: &[String]) -> Result<Vec<String>, String> {
    if urls.is_empty() {
        return Err("no valid URLs given".to_owned());
    }
    let urls: Result<Vec<Url>, UrlError> = urls.iter().map(|url| Url::parse(url)).collect();
    let mut urls = urls.map_err(|error| error.to_string())?;
    if let Some(url) = urls.iter().find(|url| !is_dialable(url)) {
        return Err(format!("no peer can dial the URL {url}"));
    }
    urls.sort();
    Ok(urls.iter().map(|url| url.as_str().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_shown_with_all_lists() {
        let member = MemberRecord {
            id: 0xab,
            peer_urls: vec!["http://a:1".into()],
            ..MemberRecord::default()
        };
        let shown = r#"{"id":"ab","name":"","peerURLs":["http://a:1"],"clientURLs":[]}"#;
        assert_eq!(record(&member), shown);
    }

    #[tokio::test]
    async fn urls_that_are_none_are_refused_with_a_reason() {
        let cases = [
            ("text/plain", "{}", "Bad Content-Type text/plain, accept application/json"),
            (
                "Application/JSON",
                "{}",
                "Bad Content-Type Application/JSON, accept application/json",
            ),
            ("Application/JSON; x", "", "unexpected end of JSON input"),
            ("application/json", "{", "unexpected end of JSON input"),
            ("application/json", "x", "invalid character 'x' looking for beginning of value"),
            ("application/json", "{}", "no valid URLs given"),
            (
                "application/json",
                r#"{"peerURLs":["ftp://a:1"]}"#,
                "URL scheme must be http, https, unix, or unixs: ftp://a:1",
            ),
            (
                "application/json",
                r#"{"peerURLs":["http://a:1/b"]}"#,
                "URL must not contain a path: http://a:1/b",
            ),
        ];
        for (content_type, body, text) in cases {
            let refused = peer_urls(content_type, Body::from(body)).await;
            assert!(
                matches!(refused, Err(MemberError::Message(_, message)) if message == text),
                "{text}"
            );
        }
        let body = Body::from(r#"{"peerURLs":["http://b:1","http://a:1"]}"#);
        let urls = peer_urls("application/json", body).await.unwrap_or_default();
        assert_eq!(urls, ["http://a:1", "http://b:1"]);
    }
}
