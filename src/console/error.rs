//! Renders errors for the browser.

pub use quorate_health::{Code, Error};

use crate::{Response, json};

/// Marks the response to a request with a foreign host name or origin, which never reached the
/// cluster.
#[derive(Clone, Copy)]
pub struct ForeignSite;

pub fn as_json(error: Error) -> Response {
    marked(&error, json::response(error.status, &error))
}

/// Renders the error as plain text, for a response that the browser displays directly.
pub fn as_text(error: Error) -> Response {
    let text =
        format!("Error: {}.\n{}\n", error.message, error.hint.as_deref().unwrap_or_default());
    marked(&error, crate::response(error.status, "text/plain; charset=utf-8", text))
}

fn marked(error: &Error, mut response: Response) -> Response {
    if error.code == Code::Forbidden {
        response.extensions_mut().insert(ForeignSite);
    }
    response
}
