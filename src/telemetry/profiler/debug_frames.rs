//! Unwinds the functions of musl in a static program. They have no `.eh_frame`, so a stack would
//! end at each system call. The packages keep their `.debug_frame` instead, which is not loaded.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

use addr2line::gimli::{BaseAddresses, CieOrFde, DebugFrame, NativeEndian, UnwindSection};
use framehop::{ExplicitModuleSectionInfo, UnwinderNative};
use object::{Object, ObjectSection, ReadCache};

pub type DebugUnwinder = UnwinderNative<Vec<u8>>;

/// The `.debug_frame` of one loaded file.
pub struct DebugFrames {
    /// The addresses in memory of the functions that it describes, in ascending order.
    functions: Vec<Range<u64>>,
    unwinder: DebugUnwinder,
}

impl DebugFrames {
    /// Reads the section of `file`, whose addresses lie at `base` in memory, within `range`.
    pub fn read(file: &Path, base: u64, range: Range<u64>) -> Option<Self> {
        let content = ReadCache::new(File::open(file).ok()?);
        let elf = object::read::elf::ElfFile64::<object::Endianness, _>::parse(&content).ok()?;
        let data = elf.section_by_name(".debug_frame")?.data().ok()?.to_vec();
        let (section, bases) = (DebugFrame::new(&data, NativeEndian), BaseAddresses::default());
        let (mut entries, mut functions) = (section.entries(&bases), Vec::new());
        while let Some(entry) = entries.next().ok()? {
            // The linker gives the address 0 to the functions that it has removed.
            if let CieOrFde::Fde(partial) = entry
                && let Ok(function) = partial.parse(DebugFrame::cie_from_offset)
                && function.initial_address() > 0
            {
                let start = base.wrapping_add(function.initial_address());
                functions.push(start..start.saturating_add(function.len()));
            }
        }
        functions.sort_by_key(|function| function.start);
        let sections = ExplicitModuleSectionInfo { debug_frame: Some(data), ..Default::default() };
        let mut unwinder = DebugUnwinder::new();
        unwinder.add_module(framehop::Module::new(String::new(), range, base, sections));
        Some(DebugFrames { functions, unwinder })
    }

    /// Returns the unwinder, if it knows the function at `address`.
    pub fn unwinder_for(&self, address: u64) -> Option<&DebugUnwinder> {
        let after = self.functions.partition_point(|function| function.start <= address);
        self.functions[..after].last()?.contains(&address).then_some(&self.unwinder)
    }
}
