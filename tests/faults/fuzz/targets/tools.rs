//! Fuzzes the input of `quorate ctl`, `quorate utl` and the failpoint endpoint.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use engine_api::Table;
use quorate_client::Endpoint;
use quorate_flags::{address, command, value};

use super::heap::bounded;
use super::input::Input;

/// The arguments of a tool, a line each. They are only parsed.
pub fn command_line(data: &[u8]) {
    let args: Vec<_> = data.split(|byte| *byte == b'\n').map(OsStr::from_bytes).collect();
    let root = command::with_rules(quorate_utl::command());
    bounded(data, 1024, || {
        drop(command::prepare(&root, &args));
        for text in args.iter().filter_map(|arg| arg.to_str()) {
            drop((
                address::split(text),
                address::target(text),
                text.parse::<Endpoint>(),
                value::size_limit(text),
            ));
            if let Ok(number) = value::parse_int(text) {
                assert_eq!(value::parse_int(&number.to_string()), Ok(number));
            }
        }
    });
}

/// A line of `ctl txn` or `ctl watch -i`. Any bytes can be written as a quoted word.
pub fn ctl_line(data: &[u8]) {
    drop(bounded(data, 64, || {
        (quorate_ctl::fuzzing::words(data), quorate_ctl::fuzzing::comparison(data))
    }));
    // Go has no `\'` between double quotes.
    let quoted = format!("\"{}\"", data.escape_ascii()).replace("\\'", "'");
    assert_eq!(
        quorate_ctl::fuzzing::words(quoted.as_bytes()).expect("a word"),
        [OsStr::from_bytes(data)]
    );
}

/// A key and a value, which `utl dump-db` shows as a row of each table, and `utl dump-logs` as an
/// entry.
pub fn dump(data: &[u8]) {
    let mut input = Input(data);
    let (key, value) = (input.part(), input.0);
    bounded(data, 4096, || {
        for table in Table::ALL {
            assert!(!quorate_utl::fuzzing::row(table.name(), key, value).is_empty());
        }
        if let Some((text, json)) = quorate_utl::fuzzing::entry(value) {
            assert!(!text.contains('\n') && json.is_object(), "{text}");
        }
    });
}

/// An HTTP request that sets a failpoint, and the same bytes as its body. Release builds have no
/// such endpoint.
#[cfg_attr(not(debug_assertions), allow(unused_variables))]
pub fn failpoint_request(data: &[u8]) {
    #[cfg(debug_assertions)]
    bounded(data, 64, || {
        drop(failpoint::fuzzing::terms(data));
        let head = format!("PUT /point HTTP/1.1\r\nContent-Length: {}\r\n\r\n", data.len());
        if let Some(terms) = failpoint::fuzzing::terms(&[head.as_bytes(), data].concat()) {
            assert!(data.starts_with(terms.as_bytes()));
        }
    });
}

/// The page `/metrics` of a member, as the console reads it.
pub fn metrics_page(data: &[u8]) {
    let figures = quorate_health::fuzzing::metrics(&String::from_utf8_lossy(data));
    let figures: serde_json::Value = serde_json::from_str(&figures).expect("the figures are JSON");
    for histogram in figures["histograms"].as_object().expect("a map").values() {
        let bounds = histogram["bounds"].as_array().expect("a list");
        assert!(bounds.is_sorted_by(|a, b| a.as_f64() <= b.as_f64()), "{histogram}");
        assert_eq!(Some(bounds.len()), histogram["counts"].as_array().map(Vec::len));
    }
}
