//! The head of a reply, as the HTTP library writes it.

use std::time::{Duration, UNIX_EPOCH};

use http::StatusCode;

use crate::core::types::ClusterId;
use crate::transport::http::v2::reply::{Answer, Place};

/// Writes replies.
pub struct Heads {
    /// The header fields that all replies of a second have, with the end of the head.
    common: String,
    /// Where the date begins in them.
    date_at: usize,
    second: Option<i64>,
}

impl Heads {
    /// For the replies of a cluster. [`Heads::date`] comes before the first.
    pub fn new(cluster: ClusterId) -> Self {
        let common = format!(
            "\r\nContent-Type: application/json\r\n\
             X-Etcd-Cluster-Id: {cluster}\r\n\
             Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE\r\n\
             Access-Control-Allow-Origin: *\r\n\
             Access-Control-Allow-Headers: accept, content-type, authorization\r\n\
             Date: "
        );
        Heads { date_at: common.len(), common, second: None }
    }

    /// Dates the next replies with this second since 1970.
    pub fn date(&mut self, second: i64) {
        if self.second.replace(second) != Some(second) {
            let time = UNIX_EPOCH + Duration::from_secs(second.max(0) as u64);
            self.common.truncate(self.date_at);
            self.common.extend([&httpdate::fmt_http_date(time), "\r\n\r\n"]);
        }
    }

    /// Writes a reply with its body. `is_last`: the connection ends behind it.
    pub fn write(&self, out: &mut Vec<u8>, answer: &Answer, is_last: bool) {
        let Answer { status, index, place, body } = answer;
        let number = |out: &mut Vec<u8>, name: &[u8], value: u64| {
            out.extend_from_slice(name);
            out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
        };
        out.reserve(512 + body.len());
        match *status {
            StatusCode::OK => out.extend_from_slice(b"HTTP/1.1 200 OK"),
            _ => {
                number(out, b"HTTP/1.1 ", status.as_u16().into());
                out.push(b' ');
                out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
            }
        }
        number(out, b"\r\nX-Etcd-Index: ", *index);
        if let Some(Place { index, term }) = *place {
            number(out, b"\r\nX-Raft-Index: ", index);
            number(out, b"\r\nX-Raft-Term: ", term);
        }
        if is_last {
            out.extend_from_slice(b"\r\nConnection: close");
        }
        number(out, b"\r\nContent-Length: ", body.len() as u64);
        out.extend_from_slice(self.common.as_bytes());
        out.extend_from_slice(body);
    }
}
