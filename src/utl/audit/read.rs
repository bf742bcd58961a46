//! Reads the lines of an audit log, plain or gzipped, and skips torn lines.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;

use super::entry::Entry;

/// A line length limit far above the longest line that a member writes.
const LINE_MAX: u64 = 1 << 20;
/// The start of every audit line. It cannot occur inside a line, because quotes in strings are
/// escaped.
const LINE_START: &str = r#"{"time":"#;
const GZIP: &[u8] = b"\x1f\x8b";
/// The magic bytes of formats that have to be converted first, each with a description and the
/// command that converts it.
const UNREADABLE: [(&[u8], &str, &str); 5] = [
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstdcat"),
    (b"\xfd7zXZ", "compressed with xz", "xzcat"),
    (b"BZh", "compressed with bzip2", "bzcat"),
    (b"\xff\xfe", "UTF-16", "iconv -f UTF-16 -t UTF-8"),
    (b"\xfe\xff", "UTF-16", "iconv -f UTF-16 -t UTF-8"),
];

/// The lines that were skipped because they are not complete audit lines.
pub struct Skipped {
    pub count: u64,
    /// The line number of the first one, counted from 1.
    pub first: u64,
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut input: Box<dyn BufRead> = if path == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        Box::new(BufReader::new(File::open(path)?))
    };
    if input.fill_buf()?.starts_with(GZIP) {
        input = Box::new(BufReader::new(MultiGzDecoder::new(input)));
    }
    let start = input.fill_buf()?;
    match UNREADABLE.iter().find(|(magic, ..)| start.starts_with(magic)) {
        Some((_, what, program)) => {
            Err(io::Error::other(format!("it is {what}; give it as <({program} FILE)")))
        }
        None => Ok(input),
    }
}

/// Parses the audit line at the end of `bytes`, and also returns whether a torn line precedes it.
/// Other leading bytes are harmless: a BOM, zeros from a truncation, or a journal's prefix.
fn parse(bytes: &[u8]) -> Option<(Entry, &str, bool)> {
    let text = bytes.utf8_chunks().last()?.valid();
    let line = &text[text.rfind(LINE_START).or_else(|| text.find('{'))?..];
    let before = &bytes[..bytes.len() - line.len()];
    Some((
        serde_json::from_str::<Entry>(line).ok()?.with_stored_keys(),
        line,
        before.contains(&b'{'),
    ))
}

/// Calls `each` with every audit line of the file at `path`, both parsed and raw.
pub fn entries(path: &Path, mut each: impl FnMut(&Entry, &str)) -> io::Result<Option<Skipped>> {
    let (mut input, mut buffer) = (open(path)?, Vec::new());
    let (mut number, mut skipped, mut has_entries, mut has_foreign) = (1, None, false, false);
    while input.by_ref().take(LINE_MAX).read_until(b'\n', &mut buffer)? > 0 {
        let bytes = buffer.trim_ascii();
        let is_skipped = if let Some((entry, line, follows_torn)) = parse(bytes) {
            each(&entry, line);
            has_entries = true;
            follows_torn
        } else {
            let is_start = bytes.iter().zip(LINE_START.as_bytes()).all(|(a, b)| a == b);
            has_foreign |= !is_start;
            !bytes.is_empty()
        };
        if is_skipped {
            skipped.get_or_insert(Skipped { count: 0, first: number }).count += 1;
        }
        number += u64::from(buffer.ends_with(b"\n"));
        buffer.clear();
    }
    if has_foreign && !has_entries {
        return Err(io::Error::other("it has no audit line; give the file of --audit-log"));
    }
    Ok(skipped)
}
