//! Converts the responses of the gRPC services to HTTP responses.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, StatusCode};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_proto::json::{self, Json, Object};
use tonic::{Code, Status};

use super::body::DisconnectSignal;
use crate::admission::metered_body::Reserved;
use crate::api::grpc::read::{Answer, Encoded, Encoding};
use crate::api::grpc::{ChargedResponse, RequestContext, Responses, TonicRoutes};
use crate::auth::identity::Principal;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The only header of a gRPC response that etcd's gateway passes on.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The HTTP status for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // 499 is nginx's status for a request that the client has closed.
        Code::Cancelled => StatusCode::from_u16(499).expect("a status has three digits"),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// The JSON form of a gRPC status. It has the fields of etcd 3.6 and later, and those of 3.4 and
/// 3.5, by which older clients recognise an error.
#[derive(Default)]
struct ErrorBody {
    code: i32,
    message: String,
    in_stream: bool,
}

impl Json for ErrorBody {
    fn fields(&self, out: &mut Object<'_>) {
        // With no variant names, a code is written as a number.
        out.enumeration("code", &[], self.code);
        if !self.message.is_empty() {
            out.string("message", &self.message);
        }
        if self.in_stream {
            let http = http_status(Code::from_i32(self.code));
            out.enumeration("grpc_code", &[], self.code);
            out.enumeration("http_code", &[], http.as_u16().into());
            if let Some(reason) = http.canonical_reason() {
                out.string("http_status", reason);
            }
        } else if !self.message.is_empty() {
            out.string("error", &self.message);
        }
    }

    fn field(
        &mut self,
        _: &str,
        _: &mut u64,
        _: &mut json::Input<'_>,
    ) -> Result<bool, json::Error> {
        Ok(false)
    }
}

impl From<&Status> for ErrorBody {
    fn from(status: &Status) -> Self {
        ErrorBody {
            code: status.code() as i32,
            message: status.message().to_owned(),
            in_stream: false,
        }
    }
}

/// Writes an error as JSON.
fn write(refusal: &ErrorBody, out: &mut Vec<u8>) {
    json::encode(refusal, out).expect("it carries no key and value");
}

fn response(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, JSON);
    response
}

fn failure(status: &Status, body: Vec<u8>) -> Response {
    let mut response = response(http_status(status.code()), body.into());
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, text);
    }
    response
}

/// Returns the response for a call that failed or was rejected.
pub fn refused(status: &Status) -> Response {
    let mut body = Vec::with_capacity(48 + 2 * status.message().len());
    write(&status.into(), &mut body);
    failure(status, body)
}

/// Awaits a unary call, and encodes its response as JSON.
pub fn text<'s, T: Json + Message + 'static>(
    call: BoxFuture<'s, Result<tonic::Response<T>, Status>>,
) -> BoxFuture<'s, Result<Vec<u8>, Status>> {
    Box::pin(async {
        let message = call.await?.into_inner();
        let mut body = Vec::with_capacity(capacity(&message));
        json::encode(&message, &mut body).map_err(|error| damaged(&error))?;
        Ok(body)
    })
}

/// Builds the response for a call whose result may be large. If an error occurs partway through,
/// the body is aborted.
pub async fn long<T: Json + Message + 'static>(
    services: &TonicRoutes,
    origin: RequestContext<'_>,
    encoding: Encoding,
    call: impl Future<Output = Result<ChargedResponse<Answer<T>>, Status>>,
) -> Result<Response, Status> {
    let (answer, _charge) = call.await?;
    let (scheduler, flow) = (services.access.member.scheduler(), origin.flow(&Principal::NOBODY));
    let mut response = match answer.encode(encoding, scheduler, flow).await? {
        Encoded::Small(text) => return Ok(single(text)),
        Encoded::Reserved(text) => single(text),
        Encoded::Pieces(pieces) => single(Body::from_stream(pieces)),
    };
    response.extensions_mut().insert(Reserved);
    Ok(response)
}

/// Returns a 200 response with the JSON `text`.
pub fn single(text: impl Into<Body>) -> Response {
    let mut response = response(StatusCode::OK, text.into());
    response.headers_mut().insert(GRPC_CONTENT_TYPE, GRPC);
    response
}

/// Estimates the length of a message as JSON, allowing for base64 and field names.
fn capacity<T: Message>(message: &T) -> usize {
    128 + message.encoded_len() * 2
}

fn damaged(error: &prost::DecodeError) -> Status {
    Status::internal(format!("a stored key and value cannot be read: {error}"))
}

/// Builds the response for a streaming call. The first message or error decides the HTTP status.
pub async fn stream<T: Json + Message + 'static>(
    call: impl Future<Output = Result<tonic::Response<Responses<T>>, Status>>,
    gone: DisconnectSignal,
) -> Response {
    lines(async { call.await.map(encode_lines) }, gone).await
}

fn encode_lines<T: Json + Message + 'static>(
    replies: tonic::Response<Responses<T>>,
) -> Responses<Bytes> {
    Box::pin(replies.into_inner().map(|reply| line(&reply?)))
}

/// Like [`stream`], but for encoded lines whose memory the service has already accounted for.
pub async fn reserved_lines(
    opened: Result<Responses<Bytes>, Status>,
    gone: DisconnectSignal,
) -> Response {
    let mut response = lines(async { opened }, gone).await;
    response.extensions_mut().insert(Reserved);
    response
}

async fn lines(
    call: impl Future<Output = Result<Responses<Bytes>, Status>>,
    mut gone: DisconnectSignal,
) -> Response {
    let first = async {
        let mut replies = call.await?;
        let first = replies.next().await.transpose()?;
        Ok((first, replies))
    };
    let body = match gone.unless(first).await {
        Ok((Some(first), replies)) => {
            Body::new(Lines { first: Some(first), replies: Some(replies), gone })
        }
        Ok((None, _)) => return response(StatusCode::OK, Body::empty()),
        Err(status) => return failure(&status, last_line(&status)),
    };
    let mut response = response(StatusCode::OK, body);
    response.headers_mut().insert(GRPC_CONTENT_TYPE, GRPC);
    response
}

/// Encodes one message of a stream as a line of JSON.
fn line<T: Json + Message>(message: &T) -> Result<Bytes, Status> {
    let mut line = Vec::with_capacity(16 + capacity(message));
    line.extend_from_slice(b"{\"result\":");
    json::encode(message, &mut line).map_err(|error| damaged(&error))?;
    line.extend_from_slice(b"}\n");
    Ok(line.into())
}

/// Encodes the error that ends a stream as a line of JSON.
fn last_line(status: &Status) -> Vec<u8> {
    let mut line = Vec::with_capacity(128 + status.message().len());
    line.extend_from_slice(b"{\"error\":");
    write(&ErrorBody { in_stream: true, ..status.into() }, &mut line);
    line.extend_from_slice(b"}\n");
    line
}

/// A response body with one line per message. Each line is its own frame, so that it is sent
/// immediately.
struct Lines {
    first: Option<Bytes>,
    /// `None` once the stream has ended.
    replies: Option<Responses<Bytes>>,
    gone: DisconnectSignal,
}

impl HttpBody for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        if self.gone.poll(cx).is_ready() {
            self.replies = None;
        }
        let Some(replies) = &mut self.replies else { return Poll::Ready(None) };
        let Some(line) = ready!(replies.as_mut().poll_next(cx)) else { return Poll::Ready(None) };
        let line = line.unwrap_or_else(|status| {
            self.replies = None;
            last_line(&status).into()
        });
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_its_status() {
        let status = |code: i32| http_status(Code::from_i32(code)).as_u16();
        let all: Vec<_> = (0..=16).map(status).collect();
        assert_eq!(
            all,
            [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401]
        );
    }

    #[test]
    fn one_who_is_not_known_is_told_how_to_change_that() {
        let status = Status::unauthenticated("etcdserver: invalid auth token");
        let response = refused(&status);
        assert_eq!(response.headers()[WWW_AUTHENTICATE], "etcdserver: invalid auth token");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
        let mut body = Vec::new();
        write(&(&status).into(), &mut body);
        let text = r#""etcdserver: invalid auth token""#;
        assert_eq!(body, format!(r#"{{"code":16,"message":{text},"error":{text}}}"#).as_bytes());
    }
}
