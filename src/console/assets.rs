//! The compiled files of the web UI. They are committed, so that a build needs no Node.js.

use bytes::Bytes;
use http::{Method, StatusCode};

use crate::error::{Code, Error};
use crate::{Response, response};

/// The name, MIME type and content of each file.
const FILES: [(&str, &str, &[u8]); 5] = [
    ("index.html", "text/html; charset=utf-8", include_bytes!("dist/index.html")),
    ("app.js", "text/javascript; charset=utf-8", include_bytes!("dist/app.js")),
    ("app.css", "text/css; charset=utf-8", include_bytes!("dist/app.css")),
    ("icon.svg", "image/svg+xml", include_bytes!("dist/icon.svg")),
    ("licenses.txt", "text/plain; charset=utf-8", include_bytes!("dist/licenses.txt")),
];

pub fn serve(method: &Method, name: &str) -> Result<Response, Error> {
    let name = if name.is_empty() { "index.html" } else { name };
    let Some((name, content_type, content)) = FILES.into_iter().find(|file| file.0 == name) else {
        return Err(Error::new(Code::NotFound, "the console has no such file"));
    };
    if method != Method::GET && method != Method::HEAD {
        return Err(Error::invalid("a file takes GET").status(StatusCode::METHOD_NOT_ALLOWED));
    }
    let content = from_disk(name).unwrap_or(Bytes::from_static(content));
    Ok(response(StatusCode::OK, content_type, content))
}

/// In a debug build, reads the file from `QUORATE_CONSOLE_DIR`, to ease work on the UI.
fn from_disk(name: &str) -> Option<Bytes> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let dir = std::path::PathBuf::from(std::env::var_os("QUORATE_CONSOLE_DIR")?);
    std::fs::read(dir.join(name)).ok().map(Bytes::from)
}
