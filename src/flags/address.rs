//! Addresses to listen on and to connect to.

use crate::value::list;

/// Splits `host:port`, `:port` or `[host]:port` into host and port.
pub fn split(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.strip_prefix('[') {
        Some(host) => host.strip_suffix(']')?,
        // This is an IPv6 address without brackets, so its last part is not a port.
        None if host.contains(':') => return None,
        None => host,
    };
    Some((host.to_owned(), port.parse().ok()?))
}

/// Returns the lower-case scheme of a TCP endpoint, if it has one, and its `host:port`. Neither is
/// validated.
pub fn target(text: &str) -> (Option<String>, String) {
    let text = text.trim();
    let resolvers = ["dns:///", "passthrough:///"];
    let text = resolvers.iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    let (scheme, address) = match text.split_once("://") {
        Some((scheme, rest)) => {
            (Some(scheme.to_ascii_lowercase()), rest.split(['/', '?', '#']).next().unwrap_or(rest))
        }
        None => (None, text.strip_suffix('/').unwrap_or(text)),
    };
    let host = if address.starts_with(':') { "localhost" } else { "" };
    (scheme, format!("{host}{address}"))
}

/// Hides the password in a URL, or in `user:password@host:port`, for logs and errors. The text may
/// be malformed, as with a `/` in the password, so the password is taken to end at the last `@`.
pub fn without_password(url: &str) -> String {
    let Some((login, host)) = url.rsplit_once('@') else { return url.to_owned() };
    let user = login.find("://").map_or(0, |at| at + "://".len());
    match login[user..].find(':') {
        Some(length) => format!("{}:(hidden)@{host}", &login[..user + length]),
        None => url.to_owned(),
    }
}

/// Parses lists of endpoints. Invalid entries are left out, and their errors go to `warn`.
///
/// # Errors
/// The first error, if there are entries and none is valid.
pub fn endpoints<T, E>(
    lists: &[String],
    parse: impl Fn(&str) -> Result<T, E>,
    warn: impl FnMut(E),
) -> Result<Vec<T>, E> {
    let (mut valid, mut errors) = (Vec::new(), Vec::new());
    for entry in lists.iter().flat_map(|text| list(text)) {
        // etcd's tools read these lists as CSV.
        match parse(entry.trim_matches('"')) {
            Ok(endpoint) => valid.push(endpoint),
            Err(error) => errors.push(error),
        }
    }
    if valid.is_empty() && !errors.is_empty() {
        return Err(errors.swap_remove(0));
    }
    errors.into_iter().for_each(warn);
    Ok(valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_scheme_and_an_address() {
        for (text, scheme, address) in [
            (" a:1/", None, "a:1"),
            (":1", None, "localhost:1"),
            ("dns:///a:1", None, "a:1"),
            ("HTTPS://[::1]:1/v3?x", Some("https"), "[::1]:1"),
            ("http://:1", Some("http"), "localhost:1"),
        ] {
            assert_eq!(target(text), (scheme.map(str::to_owned), address.to_owned()), "{text}");
        }
    }

    #[test]
    fn only_the_password_of_a_url_is_hidden() {
        for (url, shown) in [
            ("http://u:secret@h:1/t", "http://u:(hidden)@h:1/t"),
            ("http://u:a:b/c@d@h/t", "http://u:(hidden)@h/t"),
            ("u:secret@h:1", "u:(hidden)@h:1"),
            ("http://u@h:1/t", "http://u@h:1/t"),
            ("http://h:1/t", "http://h:1/t"),
        ] {
            assert_eq!(without_password(url), shown);
        }
    }

    #[test]
    fn a_list_needs_one_valid_endpoint() {
        let ports = |text: &str| {
            let mut skipped = Vec::new();
            let port = |text: &str| split(text).map(|(_, port)| port).ok_or(text.to_owned());
            endpoints(&[text.to_owned()], port, |entry| skipped.push(entry))
                .map(|ports| (ports, skipped.join(" ")))
        };
        assert_eq!(ports("[a:1,b:2,c:3]"), Ok((vec![2], "[a:1 c:3]".to_owned())));
        assert_eq!(ports("\"a:1\", b:2,"), Ok((vec![1, 2], String::new())));
        assert_eq!(ports(""), Ok((vec![], String::new())));
        assert_eq!(ports("a,b"), Err("a".to_owned()));
    }
}
