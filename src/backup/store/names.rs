//! Sanitises the names of other programs' objects in a listing. `object_store` fails the entire
//! listing if it cannot parse one name.

use std::borrow::Cow;

use object_store::path::Path;
use quick_xml::escape::{escape, unescape};

/// The replacement for the invalid parts of a name. Quorate's own object names never contain this
/// character, so Quorate ignores an object with a sanitised name.
pub(crate) const UNREADABLE: &str = "\u{fffd}";

/// Converts a path segment to a form that the library accepts.
pub(super) fn readable(part: &str) -> String {
    match part {
        "" | "." | ".." => format!("{UNREADABLE}{part}"),
        _ => part.replace(|char: char| char.is_ascii_control(), UNREADABLE),
    }
}

/// Rewrites the XML of an S3 or Azure listing so that all names are [`readable`].
pub(super) fn readable_listing(xml: &[u8]) -> String {
    let xml = String::from_utf8_lossy(xml);
    let pieces = xml.split('<').map(|piece| {
        let Some((tag @ ("Key" | "Prefix" | "Name"), text)) = piece.split_once('>') else {
            return Cow::Borrowed(piece);
        };
        let name = match unescape(text) {
            Ok(name) if Path::parse(&name).is_ok() => return Cow::Borrowed(piece),
            Ok(name) => name,
            Err(_) => text.replace('&', UNREADABLE).into(),
        };
        let parts: Vec<String> = name.split_terminator('/').map(readable).collect();
        format!("{tag}>{}", escape(parts.join("/"))).into()
    });
    pieces.collect::<Vec<_>>().join("<")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_the_library_refuses_are_changed() {
        for (name, listed) in [
            ("a/log/1", "a/log/1"),
            ("a &amp; b/", "a &amp; b/"),
            ("", ""),
            ("a//", "a/?"),
            ("a//1", "a/?/1"),
            ("a/../1", "a/?../1"),
            ("a/Icon&#xD;&lt;", "a/Icon?&lt;"),
            ("a/&#x0;", "a/?#x0;"),
        ] {
            let xml = |name: &str| format!("<C><Key>{name}</Key><Token>a//</Token></C>");
            let expected = xml(&listed.replace('?', UNREADABLE));
            assert_eq!(readable_listing(xml(name).as_bytes()), expected);
        }
    }
}
