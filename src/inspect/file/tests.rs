//! What an import reads from a file, and what it refuses.

use quorate_proto::KeyValue;

use super::ImportRequest;
use super::export::line;
use super::import::read;

const EXPORT: &str = r#"{"export":{"version":1,"prefix":"/a/","revision":"7"}}
{"key":"/a/é😀","value":"x\r\n"}
{"key_base64":"L2Ev/w==","value_base64":"AA==","lease":"5"}
{"end":true}
"#;
const ETCDCTL: &str = r#"{"header":{"revision":3},"kvs":[{"key":"L2EvMQ==","version":1},
{"key":"L2I=","create_revision":2,"mod_revision":2,"value":"eA==","lease":9}],"count":2}"#;

fn pairs(file: &[u8], request: &ImportRequest) -> Result<Vec<KeyValue>, String> {
    let mut all = Vec::new();
    read(file, request, |batch| {
        all.extend(batch);
        Ok(())
    })?;
    Ok(all)
}

fn plain(file: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, String> {
    pairs(file.as_ref(), &ImportRequest::default())
}

fn pair(key: &[u8], value: &[u8], lease: i64) -> KeyValue {
    KeyValue { key: key.to_vec().into(), value: value.to_vec().into(), lease, ..Default::default() }
}

#[test]
fn a_file_is_read_alike_however_it_was_saved() {
    let wanted = [pair("/a/é😀".as_bytes(), b"x\r\n", 0), pair(b"/a/\xff", b"\0", 5)];
    assert!(EXPORT.contains(&wanted.iter().map(line).collect::<String>()));
    let ends = ["\n", "\r\n", "\r", " \n\n\t", ""].map(|end| EXPORT.replace('\n', end));
    for text in ends.into_iter().chain([format!("\u{feff}{EXPORT}"), EXPORT.replace(',', ",\n ")]) {
        assert_eq!(plain(&text).unwrap(), wanted, "{text}");
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(plain(Vec::from_iter(text.encode_utf16().flat_map(unit))).unwrap(), wanted);
        }
    }
    assert_eq!(plain(ETCDCTL).unwrap(), [pair(b"/a/1", b"", 0), pair(b"/b", b"x", 9)]);
}

#[test]
fn every_pair_of_bytes_survives() {
    let all = (0..=u16::MAX).map(|n| pair(&n.to_be_bytes(), &n.to_le_bytes(), 0));
    let all = Vec::from_iter(all);
    assert!(plain(all.iter().map(line).collect::<String>()).unwrap() == all);
}

#[test]
fn a_file_that_is_cut_anywhere_is_refused() {
    for file in [EXPORT.trim_end(), ETCDCTL] {
        for len in 0..file.len() {
            assert!(plain(&file.as_bytes()[..len]).is_err(), "{len}");
        }
    }
}

#[test]
fn a_bad_line_is_named() {
    for (bad, words) in [
        (&br#"{"key":"b"}"#[..], "missing field `value`"),
        (b"{}", "missing field `key`"),
        (br#"{"key":"b","value":1}"#, "expected a string"),
        (br#"{"key":"b","value":null}"#, "expected a string"),
        (br#"{"key":"b","Value":""}"#, "unknown field `Value`"),
        (br#"{"key":"b","value":"","value_base64":""}"#, "the value is given twice"),
        (br#"{"key":"b","value_base64":"?"}"#, "want base64"),
        (br#"{"key":"","value":""}"#, "is empty"),
        (br#"{"key":"a","value":""}"#, "line 1 has the same key"),
        (br#"{"key":"Yg==","version":1,"value":"Yg=="}"#, "import its whole output"),
        (br#"{"kvs":[{"key":"Yg=="}]}"#, "--keys-only"),
        (br#"{"kvs":[{"key":"Yg=="},{"key":"?"}]}"#, "element 2 of \"kvs\": want base64"),
        (br#"{"export":{"version":2}}"#, "has version 2"),
        (br#"{"key":"b","value":"""#, "expected `,` or `}`"),
        (b"{\"key\":\"\xe9\",\"value\":\"\"}", "not UTF-8"),
        (b"# note", "found '#'"),
    ] {
        let file = [b"{\"key\":\"a\",\"value\":\"\"}\r\n\r\n", bad, b"\n{\"end\":true}"].concat();
        let error = plain(file).unwrap_err();
        assert!(error.contains("line 3: ") && error.contains(words), "{error}");
    }
}

#[test]
fn a_prefix_is_replaced_only_if_it_is_known() {
    let keys = |file: &str, prefix: Option<&'static str>| {
        let (prefix, dest_prefix) = (prefix.map(Into::into), Some("/new/".into()));
        let request = ImportRequest { prefix, dest_prefix, ..Default::default() };
        pairs(file.as_bytes(), &request).map(|all| Vec::from_iter(all.into_iter().map(|it| it.key)))
    };
    assert_eq!(keys(EXPORT, None).unwrap(), ["/new/é😀".as_bytes(), b"/new/\xff"]);
    assert_eq!(keys(ETCDCTL, Some("/a/")).unwrap(), ["/new/1"]);
    assert!(keys(ETCDCTL, None).unwrap_err().contains("names no prefix"));
    assert!(keys(EXPORT, Some("/z")).unwrap_err().contains("no key of the file"));
}

#[test]
fn base64_in_the_fields_for_text_is_noticed() {
    let found = |file: &str| read(file.as_bytes(), &ImportRequest::default(), |_| Ok(())).unwrap();
    assert!(found(r#"{"key":"L3E=","value":"MQ=="}"#).looks_encoded);
    for file in [EXPORT, ETCDCTL, r#"{"key":"test","value":"true"}"#] {
        assert!(!found(file).looks_encoded, "{file}");
    }
}
