//! Tells which requests need no HTTP library: whole ones for keys, with nothing in their head that changes the reply.

use http::Method;

/// Bytes of the longest request that is read here.
pub const REQUEST_MAX: usize = 64 << 10;
/// More header fields than clients of the v2 API send.
const HEADERS_MAX: usize = 16;
/// How each request here begins.
const BEGINS: [&[u8]; 4] = [b"GET /v2/keys", b"PUT /v2/keys", b"POST /v2/keys", b"DELETE /v2/keys"];
/// How the first line of each request ends.
const LINE_END: &[u8] = b" HTTP/1.1\r\n";
/// Bytes of header fields that are worth remembering.
const FIELDS_MAX: usize = 512;

/// The first bytes of a connection that are not answered yet.
#[derive(PartialEq, Debug)]
pub enum Next<'a> {
    Request(Request<'a>),
    /// The rest is still to come.
    Part,
    /// Something for the HTTP library.
    Other,
}

/// A request for keys.
#[derive(PartialEq, Debug)]
pub struct Request<'a> {
    pub method: Method,
    /// The path behind `/v2/keys`, which may have percent codes.
    pub key: &'a [u8],
    pub query: &'a [u8],
    /// The parameters in the body.
    pub form: &'a [u8],
    /// The bytes of the whole request.
    pub length: usize,
}

/// The last head that was found to be plain. Clients send the same header fields with each request, so they are read
/// once.
#[derive(Default)]
pub struct Known {
    method: Method,
    /// The header fields, up to the end of the head. Empty if there was no such head.
    fields: Vec<u8>,
    body_length: usize,
}

impl Known {
    /// The head that `bytes` begin with, if it differs from the last one in path and query alone.
    fn head<'a>(&self, bytes: &'a [u8]) -> Option<Head<'a>> {
        let method = self.method.as_str().as_bytes();
        let target = bytes.strip_prefix(method)?.strip_prefix(b" ")?;
        let end = target.iter().position(|byte| !is_of_uri(*byte))?;
        let (target, rest) = target.split_at(end);
        let fields = rest.strip_prefix(LINE_END)?.get(..self.fields.len())?;
        if fields.is_empty() || fields != self.fields {
            return None;
        }
        let (key, query) = key_and_query(target)?;
        let length = method.len() + 1 + end + LINE_END.len() + fields.len();
        let (method, body_length) = (self.method.clone(), self.body_length);
        Some(Head { method, key, query, length, body_length })
    }

    /// Remembers `head`, which `bytes` begin with.
    fn remember(&mut self, head: &Head<'_>, bytes: &[u8]) {
        let Some(line) = bytes.iter().position(|byte| *byte == b'\n') else { return };
        let fields = &bytes[line + 1..head.length];
        if fields.len() <= FIELDS_MAX {
            self.method = head.method.clone();
            self.fields.clear();
            self.fields.extend_from_slice(fields);
            self.body_length = head.body_length;
        }
    }
}

/// The head of a plain request.
struct Head<'a> {
    method: Method,
    key: &'a [u8],
    query: &'a [u8],
    /// The bytes of the head.
    length: usize,
    body_length: usize,
}

/// Reads the request that `bytes` begin with.
pub fn next<'a>(bytes: &'a [u8], known: &mut Known) -> Next<'a> {
    if bytes.is_empty() {
        return Next::Part;
    }
    if let Some(head) = known.head(bytes) {
        return with_body(head, bytes);
    }
    let may_begin =
        |begin: &&[u8]| bytes.iter().zip(*begin).all(|(byte, expected)| byte == expected);
    if !BEGINS.iter().any(may_begin) {
        return Next::Other;
    }
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Request::new(&mut headers);
    let length = match head.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < REQUEST_MAX => return Next::Part,
        _ => return Next::Other,
    };
    let Some(head) = plain(&head, length) else { return Next::Other };
    known.remember(&head, bytes);
    with_body(head, bytes)
}

fn with_body<'a>(head: Head<'a>, bytes: &'a [u8]) -> Next<'a> {
    let Head { method, key, query, length, body_length } = head;
    let whole = length + body_length;
    match bytes.get(length..whole) {
        None if whole <= REQUEST_MAX => Next::Part,
        None => Next::Other,
        Some(body) => {
            let has_form = matches!(method, Method::PUT | Method::POST);
            let form = if has_form { body } else { &[] };
            Next::Request(Request { method, key, query, form, length: whole })
        }
    }
}

/// The head of so many bytes, or `None` if the HTTP library has to read it.
fn plain<'a>(head: &httparse::Request<'_, 'a>, head_length: usize) -> Option<Head<'a>> {
    let method = match head.method? {
        "GET" => Method::GET,
        "PUT" => Method::PUT,
        "POST" => Method::POST,
        "DELETE" => Method::DELETE,
        _ => return None,
    };
    if head.version != Some(1) {
        return None;
    }
    let target = head.path?.as_bytes();
    if !target.iter().all(|byte| is_of_uri(*byte)) {
        return None;
    }
    let (key, query) = key_and_query(target)?;
    let (mut has_host, mut length, mut is_form) = (false, None, false);
    for header in head.headers.iter() {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        let says = |value: &str| header.value.eq_ignore_ascii_case(value.as_bytes());
        if is("host") {
            if std::mem::replace(&mut has_host, true) {
                return None;
            }
        } else if is("content-length") {
            // A sign or a second length is for the library to refuse.
            let are_digits = header.value.iter().all(u8::is_ascii_digit);
            let digits = std::str::from_utf8(header.value).ok().filter(|_| are_digits)?;
            if length.replace(digits.parse::<usize>().ok()?).is_some() {
                return None;
            }
        } else if is("content-type") {
            is_form = says("application/x-www-form-urlencoded");
        } else if !(is("user-agent")
            || is("accept")
            || is("accept-encoding")
            || is("authorization")
            || is("connection") && says("keep-alive"))
        {
            return None;
        }
    }
    let length = length.unwrap_or(0);
    let has_form = matches!(method, Method::PUT | Method::POST);
    if !has_host || length > REQUEST_MAX || has_form && length > 0 && !is_form {
        return None;
    }
    Some(Head { method, key, query, length: head_length, body_length: length })
}

/// The parts of a path to keys. `None` for other paths, which are moved to a clean one, or refused.
fn key_and_query(target: &[u8]) -> Option<(&[u8], &[u8])> {
    let target = target.strip_prefix(b"/v2/keys")?;
    let (key, query) = match target.iter().position(|byte| *byte == b'?') {
        Some(at) => (&target[..at], &target[at + 1..]),
        None => (target, &[][..]),
    };
    let is_clean = matches!(key, [] | [b'/', ..])
        && key.windows(2).all(|pair| !matches!(pair, [b'/', b'/' | b'.']));
    is_clean.then_some((key, query))
}

/// Whether a byte may stand in a path or a query without a percent code.
fn is_of_uri(byte: u8) -> bool {
    matches!(byte, b'!' | b'$' | b'%'..=b';' | b'=' | b'?'..=b'Z' | b'_' | b'a'..=b'z' | b'~')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a request behind no other.
    fn next(bytes: &[u8]) -> Next<'_> {
        super::next(bytes, &mut Known::default())
    }

    const PUT: &[u8] = b"PUT /v2/keys/a%20b?ttl=5 HTTP/1.1\r\nHost: x\r\nUser-Agent: y\r\nconnection: Keep-Alive\r\n\
        Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 7\r\n\r\nvalue=1";

    #[test]
    fn a_request_is_read_when_it_is_whole() {
        let request = Request {
            method: Method::PUT,
            key: b"/a%20b",
            query: b"ttl=5",
            form: b"value=1",
            length: PUT.len(),
        };
        let followed = [PUT, b"GET"].concat();
        assert_eq!(next(&followed), Next::Request(request));
        for end in 0..PUT.len() {
            assert_eq!(next(&PUT[..end]), Next::Part, "of {end} bytes");
        }
    }

    #[test]
    fn what_was_read_before_changes_nothing() {
        let get = "GET /v2/keys/a HTTP/1.1\r\nHost: x\r\n\r\n";
        let long = get.replace("Host", &format!("Accept: {}\r\nHost", "a".repeat(FIELDS_MAX)));
        let put = String::from_utf8(PUT.to_vec()).unwrap();
        let mut requests =
            vec![get.to_owned(), long, put.clone(), put.replace("value=1", "value=2")];
        for (from, to) in [
            ("/a", "/b?c=d"),
            ("/a", ""),
            ("/a", "/%41"),
            ("/a", "//a"),
            ("/a", "/a b"),
            ("/a", "/\u{e9}"),
            ("/v2", "/v3"),
            ("GET", "DELETE"),
            ("GET", "HEAD"),
            ("GET", "GE"),
            ("1.1", "1.0"),
            ("Host: x", "Host: y"),
            ("Host: x", "Host: x\r\nExpect: 100-continue"),
        ] {
            requests.push(get.replace(from, to));
        }
        let mut known = Known::default();
        for request in requests.iter().flat_map(|request| [get, put.as_str(), request, request]) {
            let followed = format!("{request}{get}");
            for bytes in
                [request.as_bytes(), &request.as_bytes()[..request.len() - 1], followed.as_bytes()]
            {
                assert_eq!(super::next(bytes, &mut known), next(bytes), "{request:?}");
            }
        }
    }

    #[test]
    fn what_differs_in_anything_is_for_the_library() {
        let plain = "GET /v2/keys/a HTTP/1.1\r\nHost: x\r\n\r\n";
        assert!(matches!(next(plain.as_bytes()), Next::Request(_)));
        for (from, to) in [
            ("GET", "HEAD"),
            ("GET", "get"),
            ("/v2/keys/a", "/v2/keysa"),
            ("/v2/keys/a", "/v2/keys//a"),
            ("/v2/keys/a", "/v2/keys/../a"),
            ("/v2/keys/a", "/v2/keys/a#b"),
            ("/v2/keys/a", "/v2/keys/\u{e9}"),
            ("/v2/keys/a", "/v2/members"),
            ("/v2/keys/a", "http://x/v2/keys/a"),
            ("HTTP/1.1", "HTTP/1.0"),
            ("Host: x", "Accept: x"),
            ("Host: x", "Host: x\r\nHost: y"),
            ("Host: x", "Host: x\r\nConnection: close"),
            ("Host: x", "Host: x\r\nExpect: 100-continue"),
            ("Host: x", "Host: x\r\nTransfer-Encoding: chunked"),
            ("Host: x", "Host: x\r\nOrigin: http://y"),
            ("Host: x", "Host: x\r\nContent-Length: +1"),
            ("Host: x", "Host: x\r\nContent-Length: 1\r\nContent-Length: 1"),
            ("Host: x", "Host: x\r\nContent-Length: 99999999"),
            ("Host: x", "Host : x"),
            ("Host: x", &"A: b\r\n".repeat(HEADERS_MAX + 1)),
        ] {
            let other = plain.replace(from, to);
            assert_eq!(next(other.as_bytes()), Next::Other, "{other:?}");
        }
        assert_eq!(next(b"PRI * HTTP/2.0\r\n\r\n"), Next::Other);
        assert_eq!(next(b"\x16\x03\x01"), Next::Other);
        let put = "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Type: text/plain\r\nContent-Length: 1\r\n\r\nx";
        assert_eq!(next(put.as_bytes()), Next::Other);
        let long = format!("GET /v2/keys/{} HTTP/1.1\r\n", "a".repeat(REQUEST_MAX));
        assert_eq!(next(long.as_bytes()), Next::Other);
    }
}
