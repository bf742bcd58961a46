//! Finds the names of functions in an ELF file. The debug information also has lines and inlined functions. Without it,
//! the table of symbols gives the names.
//!
//! Only 64-bit files with the lowest byte first are read, which is this machine's own kind. Other files give no names.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use addr2line::Context;
use addr2line::gimli::{Dwarf, EndianSlice, LittleEndian};
use parking_lot::Mutex;
use rustc_demangle::demangle;

use super::stacks::Frame;

type Bytes = &'static [u8];
type Reader = EndianSlice<'static, LittleEndian>;

const COMPRESSED: u64 = 0x800;
const SECTION_HEADER: usize = 64;
const SYMBOL: usize = 24;
const FUNCTION: u8 = 2;

/// The content of a file with code. The file is mapped once and for good, which takes addresses and no memory.
fn content(path: &Path) -> Option<Bytes> {
    static MAPPED: Mutex<Option<HashMap<PathBuf, Bytes>>> = Mutex::new(None);
    let mut mapped = MAPPED.lock();
    let mapped = mapped.get_or_insert_default();
    if let Some(bytes) = mapped.get(path) {
        return Some(bytes);
    }
    let file = File::open(path).ok()?;
    let length = usize::try_from(file.metadata().ok()?.len()).ok().filter(|length| *length > 0)?;
    // SAFETY: a new mapping that is never taken back. Programs and libraries in use are replaced, not changed.
    let bytes = unsafe {
        let (read, private) = (libc::PROT_READ, libc::MAP_PRIVATE);
        let start = libc::mmap(std::ptr::null_mut(), length, read, private, file.as_raw_fd(), 0);
        if start == libc::MAP_FAILED {
            return None;
        }
        std::slice::from_raw_parts(start.cast::<u8>(), length)
    };
    mapped.insert(path.to_path_buf(), bytes);
    Some(bytes)
}

fn array<const N: usize>(bytes: Bytes, at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn half(bytes: Bytes, at: usize) -> Option<usize> {
    array(bytes, at).map(|it| u16::from_le_bytes(it).into())
}

fn word(bytes: Bytes, at: usize) -> Option<usize> {
    array(bytes, at).map(|it| u32::from_le_bytes(it) as usize)
}

fn long(bytes: Bytes, at: usize) -> Option<u64> {
    array(bytes, at).map(u64::from_le_bytes)
}

fn text(bytes: Bytes, at: usize) -> Option<&'static str> {
    let rest = bytes.get(at..)?;
    let end = rest.iter().position(|byte| *byte == 0)?;
    std::str::from_utf8(&rest[..end]).ok()
}

/// The named parts of a file.
struct Sections(HashMap<&'static str, Bytes>);

impl Sections {
    fn read(file: Bytes) -> Option<Sections> {
        if file.get(..6)? != b"\x7fELF\x02\x01" {
            return None;
        }
        let headers = usize::try_from(long(file, 0x28)?).ok()?;
        let (count, names) = (half(file, 0x3c)?, half(file, 0x3e)?);
        let header = |number: usize| file.get(headers.checked_add(number * SECTION_HEADER)?..);
        let section = |header: Bytes| {
            let (flags, at, length) = (long(header, 8)?, long(header, 24)?, long(header, 32)?);
            let at = usize::try_from(at).ok().filter(|_| flags & COMPRESSED == 0)?;
            file.get(at..)?.get(..usize::try_from(length).ok()?)
        };
        let names = section(header(names)?)?;
        let named = |number| {
            let header = header(number)?;
            Some((text(names, word(header, 0)?)?, section(header)?))
        };
        Some(Sections((0..count).filter_map(named).collect()))
    }

    fn get(&self, name: &str) -> Bytes {
        self.0.get(name).copied().unwrap_or_default()
    }
}

/// The functions of a file.
pub struct Names {
    lines: Option<Context<Reader>>,
    /// The beginning, end and name of each function, sorted by beginning.
    functions: Vec<(u64, u64, &'static str)>,
}

impl Names {
    /// `None` if the file cannot be read.
    pub fn of(path: &Path) -> Option<Names> {
        let sections = Sections::read(content(path)?)?;
        let part = |name: &str| EndianSlice::new(sections.get(name), LittleEndian);
        let dwarf = Dwarf::load(|id| Ok::<_, ()>(part(id.name()))).ok()?;
        let mut functions = Vec::new();
        for (symbols, names) in [(".symtab", ".strtab"), (".dynsym", ".dynstr")] {
            let names = sections.get(names);
            functions.extend(sections.get(symbols).chunks_exact(SYMBOL).filter_map(|symbol| {
                let (start, length) = (long(symbol, 8)?, long(symbol, 16)?);
                let is_here = symbol[4] & 0xf == FUNCTION && length > 0;
                let name = text(names, word(symbol, 0)?).filter(|_| is_here)?;
                Some((start, start.saturating_add(length), name))
            }));
        }
        functions.sort_unstable();
        Some(Names { lines: Context::from_dwarf(dwarf).ok(), functions })
    }

    /// The functions at an address in the file. The last function is compiled as such. The functions before it were
    /// inlined into it.
    pub fn at(&self, address: u64) -> Vec<Frame> {
        let found = self.lines.as_ref().map(|lines| lines.find_frames(address).skip_all_loads());
        let mut frames = Vec::new();
        if let Some(Ok(mut found)) = found {
            while let Ok(Some(frame)) = found.next() {
                let name = frame.function.as_ref().and_then(|function| function.raw_name().ok());
                let Some(name) = name.map(|name| format!("{:#}", demangle(&name))) else {
                    continue;
                };
                let location = frame.location.as_ref();
                frames.push(Frame {
                    function: name,
                    file: location.and_then(|it| it.file).unwrap_or_default().to_string(),
                    line: location.and_then(|it| it.line).unwrap_or_default(),
                });
            }
        }
        // Without full debug information, the last function has no path in its name. The symbol has the path.
        let after = self.functions.partition_point(|(start, ..)| *start <= address);
        let before = after.checked_sub(1).map(|at| self.functions[at]);
        if let Some((_, _, name)) = before.filter(|(_, end, _)| address < *end) {
            if frames.is_empty() {
                frames.push(Frame::default());
            }
            let whole = frames.last_mut().expect("there is one");
            whole.function = format!("{:#}", demangle(name));
        }
        frames
    }
}
