//! Fuzzes the decoding of continuous backup objects, their names, and point-in-time arguments.

use bytes::Bytes;
use prost::Message;
use quorate_backup::catalog::segments;
use quorate_backup::frame::{Encoder, Frame};
use quorate_backup::payload::{Entries, Rows};
use quorate_backup::time;
use quorate_core::backup::layout::{HistoryId, LogName, Name};

use super::heap::bounded;

/// Reads the bytes as a name, as an object, and as a header and a payload with a line break between
/// them.
pub fn backup_frames(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Some(name) = Name::parse(&text) {
        assert_eq!(name.to_string(), text);
    }
    let mut halves = data.splitn(2, |byte| *byte == b'\n');
    let [header, payload] = [(); 2].map(|()| halves.next().unwrap_or_default());
    let numbers = [1, header.len() as u32, payload.len() as u32].map(u32::to_be_bytes);
    let mut sound = [&b"QUORATEB"[..], numbers.as_flattened(), header, payload].concat();
    sound.extend(crc32c::crc32c(&sound).to_be_bytes());
    let history = HistoryId::new(0, 1);
    for object in [Bytes::copy_from_slice(data), sound.into()] {
        let read = bounded(data, 16, || Frame::all(&history, "name", object.clone()));
        let log = segments(&history, LogName::segment(1), object.clone());
        assert!(read.is_ok() || log.is_err());
        let Ok(frames) = read else { continue };
        assert_eq!(frames.iter().map(Frame::size).sum::<usize>(), object.len());
        for frame in frames {
            // Not bounded: it is compressed.
            let Ok(payload) = frame.payload("name", &[]) else { continue };
            Entries::decode(payload.clone()).ok();
            Rows::decode(payload.clone()).ok();
            let encoder = Encoder { history: history.clone(), key: None };
            let again = encoder.frame(frame.content.clone(), &payload);
            let again = Frame::all(&history, "name", again.into()).expect("it was just written");
            assert_eq!(again[0].content, frame.content);
            assert_eq!(again[0].payload("name", &[]).expect("it was just written"), payload);
        }
    }
}

/// A time that is understood is printed in a form that means the same.
pub fn backup_time(data: &[u8]) {
    /// From 1980 to 2200. Zones had offsets with seconds before.
    const USUAL: std::ops::Range<i64> = 315_532_800_000..7_258_118_400_000;
    let Ok(moment) = time::parse(&String::from_utf8_lossy(data)) else { return };
    for printed in [time::local(moment), time::rfc3339(moment)] {
        let again = time::parse(&printed);
        assert!(again == Ok(moment) || !USUAL.contains(&moment), "{printed}: {again:?}");
    }
}
