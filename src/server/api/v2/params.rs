//! Parses the parameters of a v2 key request, as etcd does.

use bytes::Bytes;
use http::Method;
use quorate_core::command::V2Request;
use quorate_core::v2::{Code, Deadline, Error, Path, Timestamp};

use super::form::Form;

/// A well-formed key request.
#[derive(Debug)]
pub struct Call {
    pub operation: Operation,
    /// The key's path in the tree.
    pub path: Path,
    /// Whether the call also covers everything below the key.
    pub recursive: bool,
    /// Whether the response to a write omits the nodes.
    pub is_short: bool,
}

/// How a request is executed.
#[derive(Clone, PartialEq, Debug)]
pub enum Operation {
    /// Reads this member's tree. With `with_quorum`, a read-index round comes first.
    Get { with_quorum: bool },
    /// Registers a watcher. `since` is 0 to wait for the next event.
    Watch { since: u64, is_stream: bool },
    /// Goes through the raft log.
    Write(V2Request),
}

impl Call {
    /// Parses the parameters of a request. `key` is its decoded path after `/v2/keys`, and `now` is
    /// the time at which a TTL starts.
    ///
    /// # Errors
    /// etcd's error for the first invalid parameter.
    pub fn parse(
        method: &Method,
        key: &[u8],
        form: &Form<'_>,
        now: Timestamp,
    ) -> Result<Self, Error> {
        let path = Path::of_client(key);
        // Only PUT and POST are limited. A POST creates its key one level deeper, and etcd may have
        // created deeper keys still. Such keys must stay readable and deletable.
        let is_too_deep =
            matches!(*method, Method::PUT | Method::POST) && path.depth() >= Path::DEPTH_MAX;
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        // Nearly all calls have no other parameter, so they take this fast path.
        if form.has_only("value") && !is_too_deep {
            let operation = match is_read {
                true => Operation::Get { with_quorum: false },
                false => Operation::Write(write(method, &path, form)),
            };
            return Ok(Call { operation, path, recursive: false, is_short: false });
        }
        let refuse = |code, cause: &str| Err(Error::of_request(code, cause));
        let number = |name| number(form, name, Code::IndexNotANumber);
        let flag = |name| {
            let given = flag(form, name, || format!("invalid value for {name:?}"));
            given.map(|given| given.unwrap_or(false))
        };
        let prev_index = number("prevIndex")?;
        let since = number("waitIndex")?;
        let mut flags = [false; 6];
        let names = ["recursive", "sorted", "wait", "dir", "quorum", "stream"];
        for (set, name) in flags.iter_mut().zip(names) {
            *set = flag(name)?;
        }
        // `sorted` is ignored, because nodes are always sorted.
        let [recursive, _, wait, dir, with_quorum, is_stream] = flags;
        if wait && method != Method::GET {
            return refuse(Code::InvalidField, "\"wait\" can only be used with GET requests");
        }
        if form.first("prevValue").is_some_and(<[u8]>::is_empty) {
            return refuse(Code::PrevValueRequired, "\"prevValue\" cannot be empty");
        }
        let is_short = flag("noValueOnSuccess")?;
        let ttl = match form.first("ttl") {
            None | Some([]) => None,
            Some(_) => Some(self::number(form, "ttl", Code::TtlNotANumber)?),
        };
        let unquoted = |name| self::flag(form, name, || format!("invalid value for {name}"));
        let prev_exist = unquoted("prevExist")?;
        let refresh = unquoted("refresh")?;
        if refresh == Some(true) {
            if form.first("value").is_some_and(|value| !value.is_empty()) {
                return refuse(Code::RefreshValue, "A value was provided on a refresh");
            }
            if ttl.is_none() {
                return refuse(Code::RefreshTtlRequired, "No TTL value set");
            }
        }
        if is_too_deep {
            let cause = format!("a key has at most {} levels", Path::DEPTH_MAX - 2);
            return refuse(Code::InvalidForm, &cause);
        }
        if is_read {
            let is_get = method == Method::GET;
            let operation = match wait && !with_quorum {
                true => Operation::Watch { since, is_stream },
                false => Operation::Get { with_quorum: with_quorum && is_get },
            };
            return Ok(Call { operation, path, recursive, is_short });
        }
        let deadline = ttl.and_then(|seconds| Deadline::after(now, seconds));
        let request = V2Request {
            dir,
            prev_value: Bytes::copy_from_slice(form.value("prevValue")),
            prev_index,
            prev_exist,
            expiration: deadline.map_or(0, |deadline| deadline.moment().0),
            recursive,
            refresh,
            ..write(method, &path, form)
        };
        Ok(Call { operation: Operation::Write(request), path, recursive, is_short })
    }
}

/// Builds the raft log request for a write with no parameter other than `value`.
fn write(method: &Method, path: &Path, form: &Form<'_>) -> V2Request {
    let (path, value) = (path.to_bytes().into(), Bytes::copy_from_slice(form.value("value")));
    V2Request { method: method.as_str().to_owned(), path, value, ..V2Request::default() }
}

/// Parses a number as Go does: decimal digits without a sign. Returns 0 if the parameter is absent.
fn number(form: &Form<'_>, name: &str, code: Code) -> Result<u64, Error> {
    let Some(text) = form.first(name) else { return Ok(0) };
    let are_digits = text.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(text).ok().filter(|_| are_digits);
    let number = number.and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| Error::of_request(code, format!("invalid value for {name:?}")))
}

/// Parses a boolean as Go does. Returns `None` if the parameter is absent. `cause` builds the error
/// text for an invalid value.
fn flag(
    form: &Form<'_>,
    name: &str,
    cause: impl FnOnce() -> String,
) -> Result<Option<bool>, Error> {
    match form.first(name) {
        None => Ok(None),
        Some(b"1" | b"t" | b"T" | b"TRUE" | b"true" | b"True") => Ok(Some(true)),
        Some(b"0" | b"f" | b"F" | b"FALSE" | b"false" | b"False") => Ok(Some(false)),
        Some(_) => Err(Error::of_request(Code::InvalidField, cause())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);

    fn parse(method: &str, query: &str) -> Result<Call, (u16, String)> {
        let method: Method = method.parse().unwrap();
        let form = Form::parse(b"", query.as_bytes()).unwrap();
        let call = Call::parse(&method, b"/a//b/", &form, NOW);
        call.map_err(|error| (error.code as u16, error.cause))
    }

    #[test]
    fn the_first_wrong_parameter_is_named() {
        // The parameters are listed in the order in which they are validated.
        let wrong = [
            ("prevIndex=-1", 203, "invalid value for \"prevIndex\""),
            ("waitIndex=", 203, "invalid value for \"waitIndex\""),
            ("recursive=yes", 209, "invalid value for \"recursive\""),
            ("sorted=", 209, "invalid value for \"sorted\""),
            ("wait=x", 209, "invalid value for \"wait\""),
            ("dir=x", 209, "invalid value for \"dir\""),
            ("quorum=x", 209, "invalid value for \"quorum\""),
            ("stream=x", 209, "invalid value for \"stream\""),
            ("wait=true", 209, "\"wait\" can only be used with GET requests"),
            ("prevValue=", 201, "\"prevValue\" cannot be empty"),
            ("noValueOnSuccess=x", 209, "invalid value for \"noValueOnSuccess\""),
            ("ttl=1s", 202, "invalid value for \"ttl\""),
            ("prevExist=x", 209, "invalid value for prevExist"),
            ("refresh=x", 209, "invalid value for refresh"),
        ];
        for (at, (parameter, code, cause)) in wrong.iter().enumerate() {
            let rest: Vec<&str> = wrong[at..].iter().map(|(wrong, ..)| *wrong).collect();
            let found = parse("PUT", &rest.join("&")).unwrap_err();
            assert_eq!(found, (*code, (*cause).to_owned()), "{parameter}");
        }
        let refreshes = [("value=x", 211, "A value was provided on a refresh")];
        for (more, code, cause) in refreshes.into_iter().chain([("", 212, "No TTL value set")]) {
            let found = parse("PUT", &format!("refresh=true&{more}")).unwrap_err();
            assert_eq!(found, (code, cause.to_owned()));
        }
        assert!(parse("PUT", "refresh=true&ttl=1&value=").is_ok());
    }

    #[test]
    fn method_and_flags_say_how_it_is_done() {
        let get = |with_quorum| Some(Operation::Get { with_quorum });
        let watch = Some(Operation::Watch { since: 7, is_stream: true });
        let cases = [
            ("GET", "", get(false)),
            ("GET", "recursive=1", get(false)),
            ("HEAD", "quorum=1", get(false)),
            ("GET", "wait=t&waitIndex=7&stream=T", watch),
            ("GET", "quorum=1", get(true)),
            ("GET", "wait=1&quorum=1", get(true)),
            ("PUT", "quorum=1", None),
            ("POST", "", None),
            ("DELETE", "", None),
        ];
        for (method, query, expected) in cases {
            let Call { operation, path, recursive, .. } = parse(method, query).unwrap();
            assert_eq!((path, recursive), (Path::new("/1/a/b"), query == "recursive=1"));
            match (operation, expected) {
                (Operation::Write(request), None) => {
                    assert_eq!((&*request.method, &request.path[..]), (method, &b"/1/a/b"[..]));
                }
                (operation, expected) => assert_eq!(Some(operation), expected, "{method} {query}"),
            }
        }
    }

    /// Returns the raft log request for a PUT with this query.
    fn put(query: &str) -> V2Request {
        match parse("PUT", query).unwrap().operation {
            Operation::Write(request) => request,
            other => panic!("a PUT is no {other:?}"),
        }
    }

    #[test]
    fn a_ttl_is_a_moment() {
        assert_eq!(put("ttl=5").expiration, NOW.0 + 5_000_000_000);
        assert_eq!(put("ttl=0").expiration, NOW.0);
        assert_eq!((put("ttl=").expiration, put("").expiration), (0, 0));
    }

    #[test]
    fn the_first_value_is_written() {
        let request = put("value=a&value=b&prevValue=c");
        assert_eq!((&request.value[..], &request.prev_value[..]), (&b"a"[..], &b"c"[..]));
    }

    #[test]
    fn a_path_that_no_snapshot_could_hold_is_refused() {
        let form = Form::default();
        let parse =
            |method: &Method, levels| Call::parse(method, &b"/a".repeat(levels), &form, NOW);
        for method in [Method::PUT, Method::POST] {
            assert!(parse(&method, Path::DEPTH_MAX - 2).is_ok());
            assert_eq!(parse(&method, Path::DEPTH_MAX - 1).unwrap_err().code, Code::InvalidForm);
        }
        for method in [Method::GET, Method::HEAD, Method::DELETE] {
            assert!(parse(&method, Path::DEPTH_MAX - 1).is_ok(), "a POST may have made this key");
        }
    }
}
