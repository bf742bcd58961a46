//! Subject alternative names and name constraints, by Go's rules.

use std::net::IpAddr;

use super::der::{Der, SEQUENCE, numbered, numbered_parts};

const EMAIL: u8 = numbered(1);
const DNS: u8 = numbered(2);
const URI: u8 = numbered(6);
const IP: u8 = numbered(7);

/// The alternative names of a certificate. The common name is not among them, because it does not
/// name a host.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Names {
    pub(super) dns: Vec<String>,
    pub(super) ips: Vec<IpAddr>,
    emails: Vec<String>,
    uris: Vec<String>,
}

impl Names {
    /// Reads the extension's value.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let (mut list, mut names) = (whole(value)?, Names::default());
        while !list.is_empty() {
            let name = list.any()?;
            match name.tag {
                EMAIL => names.emails.push(text(name.content)?),
                DNS => names.dns.push(text(name.content)?),
                URI => names.uris.push(text(name.content)?),
                IP => names.ips.push(address(name.content)?),
                // Other kinds, such as directory names, do not identify a host.
                _ => {}
            }
        }
        Some(names)
    }

    /// Whether there is no name of a known kind.
    pub(super) fn is_empty(&self) -> bool {
        *self == Names::default()
    }

    /// Returns whether the certificate is valid for `host`. A string that is not a valid host name,
    /// such as a wildcard, has to match a name literally.
    pub(super) fn cover(&self, host: &str) -> bool {
        let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        if let Ok(ip) = unbracketed.unwrap_or(host).parse::<IpAddr>() {
            let ip = ip.to_canonical();
            return self.ips.iter().any(|own| own.to_canonical() == ip);
        }
        let plain = host.strip_suffix('.').unwrap_or(host);
        let is_host = is_host(plain, false);
        self.dns.iter().any(|own| match is_host && is_host_pattern(own) {
            true => match own.strip_prefix("*.") {
                Some(above) => plain
                    .split_once('.')
                    .is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(above)),
                None => plain.eq_ignore_ascii_case(own),
            },
            false => !matches!(&**own, "" | ".") && own.eq_ignore_ascii_case(host),
        })
    }
}

fn is_host_pattern(name: &str) -> bool {
    is_host(name, true)
}

/// Whether all labels can be labels of a host name. In a pattern, the first label may be `*`.
fn is_host(name: &str, pattern: bool) -> bool {
    let name = match name.strip_prefix("*.") {
        Some(rest) if pattern => rest,
        _ => name,
    };
    name.split('.').all(|label| {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        !label.is_empty() && !label.starts_with('-') && label.bytes().all(allowed)
    })
}

/// A CA's name constraints, which limit the names of the certificates below it.
#[derive(Clone, Default, Debug)]
pub(super) struct Constraints {
    permitted: Subtrees,
    excluded: Subtrees,
    /// Whether all constraints are of a supported kind.
    pub(super) is_understood: bool,
}

/// The permitted or excluded subtrees. Each entry covers a name and all names below it.
#[derive(Clone, Default, Debug)]
struct Subtrees {
    dns: Vec<String>,
    emails: Vec<String>,
    uris: Vec<String>,
    /// An address and its mask.
    ips: Vec<(IpAddr, IpAddr)>,
}

impl Constraints {
    /// Reads the extension's value.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let mut lists = whole(value)?;
        let mut constraints = Constraints { is_understood: true, ..Constraints::default() };
        let understood = &mut constraints.is_understood;
        let (permitted, excluded) = (lists.take(numbered_parts(0)), lists.take(numbered_parts(1)));
        if !lists.is_empty() || (permitted.is_none() && excluded.is_none()) {
            return None;
        }
        constraints.permitted = Subtrees::parse(permitted.unwrap_or_default(), understood)?;
        constraints.excluded = Subtrees::parse(excluded.unwrap_or_default(), understood)?;
        Some(constraints)
    }

    /// Checks `names` against the constraints.
    ///
    /// # Errors
    /// If a name is forbidden. The message gives the first such name and the reason.
    pub(super) fn check(&self, names: &Names) -> Result<(), String> {
        let Constraints { permitted, excluded, .. } = self;
        for ip in &names.ips {
            let holds = |(network, mask): &(IpAddr, IpAddr), _| is_in(*ip, *network, *mask);
            judge("IP address", &ip.to_string(), &permitted.ips, &excluded.ips, holds)?;
        }
        for name in &names.dns {
            if !is_domain(name) {
                return Err(format!("DNS name {name:?} cannot be compared"));
            }
            let holds = |tree: &String, excluded| {
                is_below(name, tree) || excluded && wildcard_meets(name, tree)
            };
            judge("DNS name", name, &permitted.dns, &excluded.dns, holds)?;
        }
        for uri in &names.uris {
            let parsed = uri.parse::<http::Uri>().ok();
            let host = parsed.as_ref().and_then(http::Uri::host).unwrap_or_default();
            if host.is_empty() || host.starts_with('[') || host.parse::<IpAddr>().is_ok() {
                return Err(format!("URI {uri:?} cannot be compared: it names no domain"));
            }
            let holds = |tree: &String, _| is_below(host, tree);
            judge("URI", uri, &permitted.uris, &excluded.uris, holds)?;
        }
        for email in &names.emails {
            let Some((local, domain)) = email.rsplit_once('@').filter(|(_, at)| is_domain(at))
            else {
                return Err(format!("email address {email:?} cannot be compared"));
            };
            let holds = |tree: &String, _| match tree.rsplit_once('@') {
                Some((one, at)) => one == local && at.eq_ignore_ascii_case(domain),
                None => is_below(domain, tree),
            };
            judge("email address", email, &permitted.emails, &excluded.emails, holds)?;
        }
        Ok(())
    }
}

impl Subtrees {
    fn parse(list: &[u8], understood: &mut bool) -> Option<Self> {
        let (mut list, mut trees) = (Der(list), Subtrees::default());
        while !list.is_empty() {
            // The standard allows `minimum` and `maximum` fields after the name, but they are
            // unused.
            let base = Der(list.take(SEQUENCE)?).any()?;
            let domain = |content| text(content).filter(|name| is_tree(name));
            match base.tag {
                DNS => trees.dns.push(domain(base.content)?),
                URI => trees.uris.push(domain(base.content)?),
                EMAIL => trees.emails.push(text(base.content)?),
                IP => {
                    let (network, mask) = base.content.split_at(base.content.len() / 2);
                    trees.ips.push((address(network)?, address(mask)?));
                }
                _ => *understood = false,
            }
        }
        Some(trees)
    }
}

/// Checks that a name is in no excluded subtree and, if there are permitted subtrees of its kind,
/// in one of them.
fn judge<T>(
    kind: &str,
    name: &str,
    permitted: &[T],
    excluded: &[T],
    holds: impl Fn(&T, bool) -> bool,
) -> Result<(), String> {
    if !permitted.is_empty() && !permitted.iter().any(|tree| holds(tree, false)) {
        return Err(format!("{kind} {name:?} is not permitted by any constraint"));
    }
    if excluded.iter().any(|tree| holds(tree, true)) {
        return Err(format!("{kind} {name:?} is excluded by a constraint"));
    }
    Ok(())
}

/// Whether `name` is `tree` or below it. If `tree` begins with a dot, only names below it count.
fn is_below(name: &str, tree: &str) -> bool {
    let (name, tree) = (name.as_bytes(), tree.as_bytes());
    let Some(above) = name.len().checked_sub(tree.len()) else { return false };
    name[above..].eq_ignore_ascii_case(tree)
        && (above == 0 || tree.is_empty() || tree[0] == b'.' || name[above - 1] == b'.')
}

/// Returns whether `name` is a wildcard that matches `tree`.
fn wildcard_meets(name: &str, tree: &str) -> bool {
    match (name.strip_prefix("*."), tree.split_once('.')) {
        (Some(above), Some((_, parent))) => above.eq_ignore_ascii_case(parent),
        _ => false,
    }
}

fn is_in(ip: IpAddr, network: IpAddr, mask: IpAddr) -> bool {
    match (ip, network, mask) {
        (IpAddr::V4(ip), IpAddr::V4(network), IpAddr::V4(mask)) => ip & mask == network & mask,
        (IpAddr::V6(ip), IpAddr::V6(network), IpAddr::V6(mask)) => ip & mask == network & mask,
        _ => false,
    }
}

/// Returns whether a name is well-formed enough to be matched against constraints. An empty name
/// stands for all names.
fn is_domain(name: &str) -> bool {
    name.is_empty()
        || name.bytes().all(|byte| byte.is_ascii_graphic()) && !name.split('.').any(str::is_empty)
}

/// Returns whether a name is a valid subtree, which may start with a dot.
fn is_tree(name: &str) -> bool {
    match name.strip_prefix('.') {
        Some(rest) => !rest.is_empty() && is_domain(rest),
        None => is_domain(name),
    }
}

/// Returns the content of a value that consists of exactly one SEQUENCE.
fn whole(value: &[u8]) -> Option<Der<'_>> {
    let mut value = Der(value);
    value.take(SEQUENCE).filter(|_| value.is_empty()).map(Der)
}

fn text(content: &[u8]) -> Option<String> {
    std::str::from_utf8(content).ok().filter(|text| text.is_ascii()).map(str::to_owned)
}

fn address(content: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(content).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(content).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dns: &[&str], ips: &[&str]) -> Names {
        Names {
            dns: dns.iter().map(ToString::to_string).collect(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..Names::default()
        }
    }

    #[test]
    fn a_certificate_speaks_for_the_hosts_that_go_says() {
        for (own, host, covered) in [
            ("a.example", "A.Example", true),
            ("a.example", "a.example.", true),
            ("a.example.", "a.example.", true),
            ("a.example.", "a.example", false),
            ("a.example", "b.a.example", false),
            ("*.example", "a.example", true),
            ("*.example", "a.b.example", false),
            ("*.example", "example", false),
            ("*.example", "*.example", true),
            ("a*.example", "ab.example", false),
            ("a.*.example", "a.b.example", false),
            ("under_score.example", "under_score.example", true),
            ("no host", "NO host", true),
            ("", "", false),
            ("10.0.0.1", "10.0.0.1", false),
        ] {
            assert_eq!(names(&[own], &[]).cover(host), covered, "{own} {host}");
        }
        let ips = names(&[], &["10.0.0.1", "fd00::1"]);
        for (host, covered) in [
            ("10.0.0.1", true),
            ("::ffff:10.0.0.1", true),
            ("[fd00::1]", true),
            ("10.0.0.2", false),
        ] {
            assert_eq!(ips.cover(host), covered, "{host}");
        }
    }

    #[test]
    fn constraints_hold_as_in_go() {
        let tree = |dns: &str| Subtrees { dns: vec![dns.to_owned()], ..Subtrees::default() };
        let dns = |permitted: Option<&str>, excluded: Option<&str>, name: &str| {
            let constraints = Constraints {
                permitted: permitted.map(tree).unwrap_or_default(),
                excluded: excluded.map(tree).unwrap_or_default(),
                is_understood: true,
            };
            constraints.check(&names(&[name], &[])).is_ok()
        };
        for (permitted, excluded, name, is_ok) in [
            (Some("example"), None, "example", true),
            (Some("example"), None, "a.EXAMPLE", true),
            (Some("example"), None, "anexample", false),
            (Some(".example"), None, "example", false),
            (Some(".example"), None, "a.example", true),
            (Some(""), None, "anything", true),
            (Some("example"), None, "*.example", true),
            (Some("a.example"), None, "*.example", false),
            (None, Some("example"), "a.example", false),
            (None, Some("a.example"), "*.example", false),
            (None, Some("a.b.example"), "*.example", true),
            (None, Some("a.example"), "b.example", true),
            (None, None, "a..example", false),
            (None, None, "a.example.", false),
        ] {
            assert_eq!(dns(permitted, excluded, name), is_ok, "{permitted:?} {excluded:?} {name}");
        }
        let mut constraints = Constraints::default();
        constraints
            .permitted
            .ips
            .push(("10.1.0.0".parse().unwrap(), "255.255.0.0".parse().unwrap()));
        assert!(constraints.check(&names(&["any"], &["10.1.2.3"])).is_ok());
        assert!(constraints.check(&names(&[], &["10.2.2.3"])).is_err());
        assert!(constraints.check(&names(&[], &["fd00::1"])).is_err());
        constraints.permitted.uris.push("mesh.example".to_owned());
        constraints.permitted.emails.extend(["a@b.example".to_owned(), "c.example".to_owned()]);
        for (uri, email, is_ok) in [
            ("spiffe://mesh.example/ns/a", "a@B.example", true),
            ("spiffe://mesh.example:80/", "x@c.example", true),
            ("spiffe://other.example/ns/a", "a@b.example", false),
            ("urn:uuid:1", "a@b.example", false),
            ("spiffe://10.0.0.1/", "a@b.example", false),
            ("spiffe://mesh.example/ns/a", "A@b.example", false),
            ("spiffe://mesh.example/ns/a", "b.example", false),
        ] {
            let named = Names {
                uris: vec![uri.to_owned()],
                emails: vec![email.to_owned()],
                ..Names::default()
            };
            assert_eq!(constraints.check(&named).is_ok(), is_ok, "{uri} {email}");
        }
    }
}
