//! What an import reads from a file, and what it refuses.

use quorate_proto::KeyValue;

use super::read::read;
use super::{Format, ImportRequest, Imported};

const EXPORT: &str = r#"{"export":{"version":1,"prefix":"/a/","revision":"7"}}
{"key":"/a/é😀","value":"x\r\n"}
{"key_base64":"L2Ev/w==","value_base64":"AA==","lease":"5"}
{"end":true}
"#;
const ETCDCTL: &str = r#"{"header":{"revision":3},"kvs":[{"key":"L2EvMQ==","version":1},
{"key":"L2I=","create_revision":2,"mod_revision":2,"value":"eA==","lease":9}],"count":2}"#;

fn pairs(file: &[u8], request: &ImportRequest) -> Result<Vec<KeyValue>, String> {
    let mut all = Vec::new();
    read(file, request, 0xc1, |batch| {
        all.extend(batch.pairs);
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
    assert!(EXPORT.contains(&wanted.iter().map(|it| Format::Lines.entry(it)).collect::<String>()));
    let ends = ["\n", "\r\n", "\r", " \n\n\t", ""].map(|end| EXPORT.replace('\n', end));
    for text in ends.into_iter().chain([format!("\u{feff}{EXPORT}"), EXPORT.replace(',', ",\n ")]) {
        assert_eq!(plain(&text).unwrap(), wanted, "{text}");
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let wide = |text: &str| plain(Vec::from_iter(text.encode_utf16().flat_map(unit)));
            assert_eq!(wide(&format!("\u{feff}{text}")).unwrap(), wanted);
            assert!(wide(EXPORT).unwrap_err().contains("UTF-16 without a byte-order mark"));
        }
    }
    assert_eq!(plain(ETCDCTL).unwrap(), [pair(b"/a/1", b"", 0), pair(b"/b", b"x", 9)]);
}

fn found(file: &str, request: &ImportRequest) -> Result<Imported, String> {
    read(file.as_bytes(), request, 0xc1, |_| Ok(())).map(|content| content.found)
}

const FORMATS: [Format; 3] = [Format::Lines, Format::Yaml, Format::Json];

fn exported(format: Format, pairs: &[KeyValue]) -> String {
    let header = r#"{"version":1,"prefix":"","revision":"7","cluster":"c1"}"#;
    let entries = String::from_iter(pairs.iter().map(|pair| format.entry(pair)));
    format.beginning(header) + &entries + format.end()
}

#[test]
fn every_pair_of_bytes_survives() {
    let all = (0..=u16::MAX).map(|n| pair(&n.to_be_bytes(), &n.to_le_bytes(), 0));
    let all = Vec::from_iter(all);
    for format in FORMATS {
        assert!(plain(exported(format, &all)).unwrap() == all, "{format:?}");
    }
}

#[test]
fn texts_that_mean_something_in_yaml_survive() {
    let parts =
        ["", "\n", " ", "\t", "a", "#", ": ", "- ", "...", "---", "\u{a0}", "\u{ffff}", "é"];
    let mut texts = vec![String::new()];
    for _ in 0..4 {
        texts = texts.iter().flat_map(|text| parts.map(|part| text.clone() + part)).collect();
    }
    texts.extend(["key", "value", "no", "~", "<<"].map(str::to_owned));
    texts.extend([999, 1000, 1001, 1025, 5000].map(|len| "k".repeat(len) + "\nb\n\n c\n"));
    texts.sort();
    texts.dedup();
    let all = Vec::from_iter(texts[1..].iter().map(|it| pair(it.as_bytes(), it.as_bytes(), 0)));
    for format in FORMATS {
        let read = plain(exported(format, &all)).unwrap();
        assert_eq!(read.iter().zip(&all).find(|(a, b)| a != b), None, "{format:?}");
        assert_eq!(read.len(), all.len());
    }
    assert_eq!(Format::Yaml.entry(&pair(b"/a", b"x\n\n y\n", 0)), "/a: |\n  x\n\n   y\n");
}

#[test]
fn values_of_a_map_stay_the_text_that_was_typed() {
    let values = ["1.10", "true", "null", "1e3", "-0", "é\n"];
    let wanted =
        Vec::from_iter(values.iter().zip(b'a'..).map(|(it, key)| pair(&[key], it.as_bytes(), 0)));
    let yaml = "# note\na: 1.10\n\nb: true # note\nc: null\nd: 1e3\ne: -0\nf: |\n  é\n";
    let json =
        "{\n\"a\": 1.10,\n\"b\": true, \"c\": null, \"d\": 1e3, \"e\": -0,\n\"f\": \"é\\n\"}\n";
    for file in [yaml, json] {
        let ends = ["\n", "\r\n", "\r"].map(|end| file.replace('\n', end));
        for text in ends.into_iter().chain([format!("\u{feff}{file}")]) {
            assert_eq!(plain(&text).unwrap(), wanted, "{text}");
            let wide = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            let wide = Vec::from_iter(wide.encode_utf16().flat_map(u16::to_le_bytes));
            assert_eq!(plain(wide).unwrap(), wanted, "{text}");
        }
    }
    let wanted = [pair(b"007", b"no", 0), pair(b"b", b"no", 0), pair(b"c", b"007", 0)];
    assert_eq!(plain("007: &x no\nb: *x\nc: 007").unwrap(), wanted);
}

#[test]
fn consul_exports_are_decoded() {
    let export =
        r#"[{"key":"app/","flags":0,"value":""},{"key":"app/a","flags":3,"value":"MQ=="}]"#;
    assert_eq!(plain(export).unwrap(), [pair(b"app/", b"", 0), pair(b"app/a", b"1", 0)]);
    assert_eq!(found(export, &ImportRequest::default()).unwrap().flagged, 1);
    let reply = r#"[{"LockIndex":1,"Key":"l","Flags":0,"Value":null,"Session":"a-b","CreateIndex":1,"ModifyIndex":2}]"#;
    assert_eq!(plain(reply).unwrap(), [pair(b"l", b"", -1)]);
    // An export has no sessions. These are the flags of a lock and of a semaphore.
    for flags in ["3304740253564472344", "16210313421097356768"] {
        let held = format!(r#"[{{"key":"l","flags":{flags},"value":""}}]"#);
        assert_eq!(plain(held).unwrap(), [pair(b"l", b"", -1)]);
    }
}

#[test]
fn a_bad_map_or_list_is_refused_with_its_line() {
    let large = format!("a: &x {}\nb: *x\n", "v".repeat(1 << 20));
    let repeated = (0..64).fold(large, |file, n| file + &format!("k{n}: *x\n"));
    assert!(plain(repeated).unwrap_err().contains("line 66: aliases repeat more than 64 MiB"));
    let (deep, deep_json) = ("[".repeat(1 << 20), format!("{{\n\"a\":{}", "[".repeat(1 << 20)));
    for (bad, words) in [
        (&b"a: 1\nb:\n  c: 2\n"[..], "\"b\" is a map or a list"),
        (b"a: 1\nb: &b [*b, *b]\n", "\"b\" is a map or a list"),
        (format!("a: 1\nb: {deep}").as_bytes(), ""),
        (b"&all\na: *all\n", "an alias has to stand for text"),
        (b"a: 1\ncolor: #fff\n", "\"color\" has no value"),
        (b"a: 1\nb: !vault x\n", "a tag has no meaning"),
        (b"a: 1\nb: !!binary ?x\n", "want base64"),
        (b"a: 1\na: 2\n", "line 1 has the same key"),
        (b"a: 1\nb: \xe9\n", "not UTF-8"),
        (b"a: 1\nb: 2\0\0", "zero byte"),
        (b"\na=1\nb=2\n", "want one map"),
        (b"\n- a\n", "want one map"),
        (b"# note\n{\"key\":\"a\",\"value\":\"b\"}", "add --format yaml"),
        (b"{\"kye\":\"a\",\n\"value\":\"b\"\n}", "add --format json"),
        (b"{\"count\":1,\n\"a\":\"b\"}", "add --format json"),
        (b"{\"a\":1,\n\"b\":{\"value\":\"c\"}\n}", "\"b\" is a map or a list"),
        (b"{\"a\":1,\n\"a\":2\n}", "line 1 has the same key"),
        (b"{\n\"a\":{\"key_base64\":\"/w==\",\"value\":\"\"}}", "change both or neither"),
        (b"{\"a\":1}\n{\"b\":2}", "goes on behind the end"),
        (deep_json.as_bytes(), "cut off"),
        (b"[\n{\"key\":\"a\",\"value\":\"text\"}]", "missing field `flags`"),
        (b"[\n{\"key\":\"a\",\"flags\":0}]", "missing field `value`"),
    ] {
        let error = plain(bad).unwrap_err();
        assert!(error.starts_with("line 2") && error.contains(words), "{words}: {error}");
    }
    let named = ImportRequest { format: Some(Format::Json), ..Default::default() };
    assert_eq!(pairs(br#"{"key":"a","value":"b"}"#, &named).unwrap().len(), 2);
}

#[test]
fn a_slip_in_yaml_is_refused_with_its_key_and_the_cure() {
    let (block, quote, text) = ("has no lines: indent", "does not close: close", "single quotes");
    for (slip, cure) in [
        ("|\nrps: 10\n...\n", block),
        (">-\n\nrps: 10\n", block),
        ("|\n...\n", block),
        ("|\n", block),
        ("|", block),
        (">5\n/c: 1\n", block),
        ("\"1\n/c: 2\n/size: 27\"\n...\n", quote),
        ("'tis\n/c: the dogs'\n", quote),
        ("\"1\n...\n", quote),
        ("\"1", quote),
        ("*.example.org\n", text),
        ("*/5 * * * *\n", text),
        ("@daily\n", text),
        ("`date`\n", text),
        ("%d\n", text),
        ("Note: hi\n", text),
        ("- x\n", text),
        (", x\n", text),
        ("!important\n", "begins with #, & or !"),
        ("> 5\n", text),
        ("\"C:\\dir\"\n", text),
        ("\"a\" or \"b\"\n", text),
        ("'it's'\n", text),
    ] {
        let error = plain(format!("/a: 1\n/b: {slip}")).expect_err(slip);
        let is_placed = error.starts_with("line 2: ") && error.contains("\"/b\"");
        assert!(is_placed && error.contains(cure), "{slip}: {error}");
    }
    for file in ["/a: 1\n /b: 2\n", "/a: 1\n/b:2\n/c: 3\n", "/a: 1\n\t/b: 2\n"] {
        assert!(plain(file).unwrap_err().contains("`KEY: VALUE`"), "{file}");
    }
    assert!(plain("{/a: b}").unwrap_err().ends_with("add --format yaml"));
    assert!(plain("{// note\n\"/a\": 1}").unwrap_err().ends_with("add --format json"));
}

#[test]
fn valid_yaml_that_resembles_a_slip_is_read() {
    let request = ImportRequest { format: Some(Format::Yaml), ..Default::default() };
    for (file, value) in [
        ("/a: \"1\n /b: 2\"\n", "1 /b: 2"),
        ("/a: 'x\n\n  y\n\n  '\n", "x\ny\n"),
        ("/a: \"x\\\n  y\"\n", "xy"),
        ("/a: |2+\n\n...\n", "\n"),
        ("/a: '*/5 * * * *'\n", "*/5 * * * *"),
        ("{\n/a: \"x\ny\"\n}\n", "x y"),
    ] {
        let read = pairs(file.as_bytes(), &request);
        assert_eq!(read, Ok(vec![pair(b"/a", value.as_bytes(), 0)]), "{file}");
    }
}

#[test]
fn a_cut_off_file_never_shows_an_end() {
    let all = [pair(b"a", b"1\n...\n2", 0), pair(b"b", b"...", 0)];
    let consul = r#"[{"key":"a","flags":0,"value":""},{"key":"b","flags":0,"value":""}]"#;
    let own =
        ["a: 1\nb: 2\n...", "{\"key\":\"a\",\"value\":\"\"}\n{\"end\":true}", consul, ETCDCTL];
    for file in FORMATS.map(|it| exported(it, &all)).into_iter().chain(own.map(str::to_owned)) {
        let has_end =
            |len| found(&file[..len], &ImportRequest::default()).is_ok_and(|it| it.has_end);
        let len = file.trim_end().len();
        assert_eq!((0..=len).find(|len| has_end(*len)), Some(len), "{file}");
    }
    assert!(!found("a: 1\n...\nb: 2\n", &ImportRequest::default()).unwrap().has_end);
}

#[test]
fn only_a_prefix_that_the_file_covers_is_pruned() {
    let pruned = |file: &str, prefix: Option<&'static str>, dest: Option<&'static str>| {
        let (prefix, dest_prefix) = (prefix.map(Into::into), dest.map(Into::into));
        let request = ImportRequest { prefix, dest_prefix, prune: true, ..Default::default() };
        found(file, &request).map(|found| found.subject.unwrap().prefix)
    };
    assert_eq!(pruned(EXPORT, None, None).unwrap(), "/a/");
    assert_eq!(pruned(EXPORT, Some("/"), None).unwrap(), "/a/");
    assert_eq!(pruned(EXPORT, Some("/"), Some("/new/")).unwrap(), "/new/a/");
    assert_eq!(pruned(EXPORT, Some("/a/é"), None).unwrap(), "/a/é");
    assert_eq!(pruned("x: 1", Some(""), Some("/new/")).unwrap(), "/new/");
    let yaml = exported(Format::Yaml, &[]);
    let empty = "{\"export\":{\"version\":1,\"prefix\":\"/b/\"}}{\"end\":true}";
    for (file, prefix, words) in [
        ("x: 1", None, "no prefix to prune"),
        (
            &format!("# note\n{yaml}\u{feff}{}", yaml.replace("\"\"", "\"b\"")),
            None,
            "several prefixes",
        ),
        (&format!("# note\n{}", yaml.replace("...", "a: 1")), None, "begins in line 2 is cut off"),
        (empty, Some("/a/"), "outside the export"),
        (&format!("{EXPORT}{empty}"), None, "several prefixes"),
        (&EXPORT.replace("\"7\"", "\"7\",\"restricted\":true"), None, "permissions"),
        (&ETCDCTL.replace("\"count\"", "\"more\":true,\"count\""), Some("/"), "--limit"),
    ] {
        assert!(pruned(file, prefix, None).unwrap_err().contains(words), "{words}");
    }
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
    let found = |file: &str| found(file, &ImportRequest::default()).unwrap();
    assert!(found(r#"{"key":"L3E=","value":"MQ=="}"#).looks_encoded);
    for file in [EXPORT, ETCDCTL, r#"{"key":"test","value":"true"}"#] {
        assert!(!found(file).looks_encoded, "{file}");
    }
}
