//! The comparisons of a transaction: `mod("key") > "0"`.

use std::ffi::OsString;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::words::{quoted_len, unquote};
use crate::failure::{Exit, Failure};
use crate::values::{argument, signed};

/// Parses the quoted string at the start of `text`. Returns its bytes and the remaining input. A
/// backquoted string has no escapes.
fn text(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if let Some(raw) = text.strip_prefix(b"`") {
        let len = raw.iter().position(|&byte| byte == b'`')?;
        return Some((raw[..len].to_vec(), &raw[len + 1..]));
    }
    let len = quoted_len(text).filter(|_| text.starts_with(b"\""))?;
    Some((unquote(&text[..len]).ok()?, &text[len..]))
}

/// Splits a comparison into its target, key, operator and value.
fn parts(line: &[u8]) -> Option<(&[u8], Vec<u8>, &[u8], Vec<u8>)> {
    let open = line.iter().position(|&byte| byte == b'(')?;
    let (key, rest) = text(&line[open + 1..])?;
    let rest = rest.strip_prefix(b")")?.trim_ascii_start();
    let end = rest.iter().position(|byte| byte.is_ascii_whitespace() || *byte == b'"')?;
    let (value, surplus) = text(rest[end..].trim_ascii_start())?;
    surplus.trim_ascii().is_empty().then_some((&line[..open], key, &rest[..end], value))
}

/// Parses a comparison.
pub fn parse(line: &[u8]) -> Result<pb::Compare, Failure> {
    let shown = String::from_utf8_lossy(line);
    let wrong = |why: String| Failure::new(Exit::Input, why);
    let Some((target, key, operator, value)) = parts(line) else {
        return Err(wrong(format!("malformed comparison: {shown}"))
            .hint(r#"want something like mod("key") > "0", one in each line"#));
    };
    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b">" => CompareResult::Greater,
        b"<" => CompareResult::Less,
        _ => {
            return Err(wrong(format!("malformed comparison: {shown} (unknown operator)"))
                .hint("the operators are =, !=, < and >"));
        }
    };
    let value: OsString = argument(value);
    let number = |radix| {
        signed(&value, radix)
            .map_err(|error| wrong(format!("invalid txn compare request: {shown}")).hint(error))
    };
    let (target, union) = match target {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        b"val" | b"value" => {
            (CompareTarget::Value, TargetUnion::Value(crate::values::bytes(&value)))
        }
        b"lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => {
            let target = String::from_utf8_lossy(other);
            let why = format!("malformed comparison: {shown} (unknown target {target})");
            return Err(wrong(why).hint("the targets are val, ver, create, mod and lease"));
        }
    };
    Ok(pb::Compare {
        result: result.into(),
        target: target.into(),
        key: Bytes::from(key),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_has_target_key_operator_and_value() {
        let parsed = |line: &str| {
            let compare = parse(line.as_bytes()).unwrap();
            (compare.target, compare.result, compare.key, compare.target_union.unwrap())
        };
        let (key, mods) = (Bytes::from_static(b"a b"), CompareTarget::Mod as i32);
        let greater = CompareResult::Greater as i32;
        let wanted = (mods, greater, key, TargetUnion::ModRevision(7));
        assert_eq!(parsed(r#"mod("a b") > "7""#), wanted);
        assert_eq!(parsed(r#"m("a b")   >   "7""#), wanted);
        let (_, result, key, union) = parsed(r#"val("\xff(\"") != "\x00 = \"""#);
        assert_eq!((result, &key[..]), (CompareResult::NotEqual as i32, &b"\xff(\""[..]));
        assert_eq!(union, TargetUnion::Value(Bytes::from_static(b"\0 = \"")));
        assert_eq!(parsed(r#"lease("a") = "1f""#).3, TargetUnion::Lease(31));
        let (_, _, key, union) = parsed(r#"val(`a"\n`) = `{"x": 1}`"#);
        assert_eq!(&key[..], br#"a"\n"#);
        assert_eq!(union, TargetUnion::Value(Bytes::from_static(br#"{"x": 1}"#)));
    }

    #[test]
    fn a_wrong_comparison_is_explained() {
        for (line, message) in [
            ("nonsense", "malformed comparison: nonsense"),
            (r#"mod(a) > "7""#, r#"malformed comparison: mod(a) > "7""#),
            (r#"mod("a") > 7"#, r#"malformed comparison: mod("a") > 7"#),
            (r#"mod("a") > "x""#, r#"invalid txn compare request: mod("a") > "x""#),
            (r#"foo("a") > "1""#, r#"malformed comparison: foo("a") > "1" (unknown target foo)"#),
            (r#"mod("a") >= "1""#, r#"malformed comparison: mod("a") >= "1" (unknown operator)"#),
        ] {
            let failure = parse(line.as_bytes()).unwrap_err();
            assert_eq!((failure.code, &*failure.message), (3, message));
            assert!(failure.hint.is_some(), "{line}");
        }
    }
}
