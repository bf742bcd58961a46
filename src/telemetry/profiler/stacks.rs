//! Unwinds and symbolises the registers and stacks that the sampler has copied.
//!
//! Unwinding uses the same tables as panics and C++ exceptions, which are loaded with the code.
//! Function names and line numbers are read from the binaries on disk.

use std::cell::OnceCell;
use std::ffi::{CStr, c_int, c_void};
use std::ops::Range;
use std::path::PathBuf;

use addr2line::Loader;
use framehop::{
    CacheNative, ExplicitModuleSectionInfo, FrameAddress, UnwindRegsNative, UnwinderNative,
};

use super::debug_frames::DebugFrames;
use super::sampler::StackSample;

/// The maximum number of frames shown per stack. Deeper stacks, such as from recursion, are
/// truncated.
const DEPTH_MAX: usize = 256;
/// The encoding that all current linkers use in `.eh_frame_hdr` for the pointer to `.eh_frame`: a
/// four-byte PC-relative offset.
const RELATIVE_FOUR_BYTES: u8 = 0x1b;

/// A loaded executable or shared library.
pub struct Module {
    pub path: PathBuf,
    /// The path to read symbols from. For the executable it differs from `path`, which may have
    /// been replaced since startup.
    file: PathBuf,
    pub range: Range<u64>,
    /// The offset between the file's addresses and the addresses in memory.
    base: u64,
    /// The symbols, loaded on first use. `None` if the file cannot be read or does not exist, as
    /// for the vDSO.
    names: OnceCell<Option<Loader>>,
}

/// A function and a source location in it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Frame {
    pub function: String,
    pub file: String,
    /// The line in the file. 0 if it is not known.
    pub line: u32,
}

type Bytes = &'static [u8];

/// Unwinds and symbolises stacks, using all modules loaded in this process.
pub struct Stacks {
    modules: Vec<Module>,
    unwinder: UnwinderNative<Bytes>,
    debug_frames: Option<DebugFrames>,
    cache: CacheNative,
}

impl Stacks {
    /// Collects the modules that are currently loaded.
    pub fn new() -> Stacks {
        let mut stacks = Stacks {
            modules: Vec::new(),
            unwinder: UnwinderNative::new(),
            debug_frames: None,
            cache: CacheNative::new(),
        };
        // SAFETY: the callback runs on this thread before the call returns, and `data` has the type
        // that it expects.
        unsafe { libc::dl_iterate_phdr(Some(note_module), (&raw mut stacks).cast()) };
        // The executable comes first.
        let program = stacks.modules.first();
        stacks.debug_frames =
            program.and_then(|it| DebugFrames::read(&it.file, it.base, it.range.clone()));
        stacks
    }

    pub fn modules(&self) -> impl Iterator<Item = &Module> {
        self.modules.iter()
    }

    /// The index in [`Stacks::modules`] of the module that has `address`.
    pub fn module_of(&self, address: u64) -> Option<usize> {
        self.modules.iter().position(|module| module.range.contains(&address))
    }

    /// Returns the code address of each frame, innermost first. A caller's address lies within its
    /// call instruction.
    pub fn unwind(&mut self, copied: &StackSample) -> Vec<u64> {
        #[cfg(target_arch = "x86_64")]
        let mut registers = UnwindRegsNative::new(copied.pc, copied.sp, copied.fp);
        #[cfg(target_arch = "aarch64")]
        let mut registers = UnwindRegsNative::new(copied.lr, copied.sp, copied.fp);
        let mut read = |address| copied.word(address).ok_or(());
        let (mut next, mut addresses) = (Some(FrameAddress::InstructionPointer(copied.pc)), vec![]);
        while let Some(frame) = next
            && addresses.len() < DEPTH_MAX
        {
            let (address, cache) = (frame.address_for_lookup(), &mut self.cache);
            addresses.push(address);
            let caller = match self.debug_frames.as_ref().and_then(|it| it.unwinder_for(address)) {
                Some(unwinder) => unwinder.unwind_frame(frame, &mut registers, cache, &mut read),
                None => self.unwinder.unwind_frame(frame, &mut registers, cache, &mut read),
            };
            // An error means that the copied stack has ended, or that the code has no unwind table.
            next = caller.ok().flatten();
        }
        addresses
    }

    /// Returns the functions at `address`. The last is the enclosing function, and those before it
    /// were inlined into it.
    pub fn frames(&self, address: u64) -> Vec<Frame> {
        let Some(module) = self.module_of(address).map(|at| &self.modules[at]) else {
            return vec![Frame { function: format!("{address:#x}"), ..Frame::default() }];
        };
        let at = address - module.base;
        let names = module.names.get_or_init(|| Loader::new(&module.file).ok());
        let mut frames = names.as_ref().map(|names| symbolize(names, at)).unwrap_or_default();
        if frames.is_empty() {
            let file = module.path.file_name().unwrap_or_default();
            let function = format!("{}+{at:#x}", file.to_string_lossy());
            frames.push(Frame { function, ..Frame::default() });
        }
        frames
    }
}

/// The functions at an address in a file. Lines and inlined functions need debug information.
fn symbolize(file: &Loader, address: u64) -> Vec<Frame> {
    let mut frames = Vec::new();
    if let Ok(mut found) = file.find_frames(address) {
        while let Ok(Some(frame)) = found.next() {
            let Some(Ok(name)) = frame.function.as_ref().map(|it| it.demangle()) else { continue };
            let location = frame.location.as_ref();
            frames.push(Frame {
                function: name.into_owned(),
                file: location.and_then(|it| it.file).unwrap_or_default().to_string(),
                line: location.and_then(|it| it.line).unwrap_or_default(),
            });
        }
    }
    // Without full debug information, only the symbol table has the qualified name of the enclosing
    // function.
    if let Some(symbol) = file.find_symbol(address) {
        let function = addr2line::demangle_auto(symbol.into(), None).into_owned();
        let last = frames.pop().unwrap_or_default();
        frames.push(Frame { function, ..last });
    }
    frames
}

/// Adds a module to the [`Stacks`] behind `data`.
unsafe extern "C" fn note_module(
    info: *mut libc::dl_phdr_info,
    _size: usize,
    data: *mut c_void,
) -> c_int {
    // SAFETY: `Stacks::new` passes its `Stacks` as `data`. The loader passes a valid `info`, with
    // `dlpi_phnum` headers and a name.
    let (stacks, info) = unsafe { (&mut *data.cast::<Stacks>(), &*info) };
    let headers = unsafe { std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into()) };
    let name = unsafe { CStr::from_ptr(info.dlpi_name) };
    let base = info.dlpi_addr;
    let place = |header: &libc::Elf64_Phdr| {
        let start = base.wrapping_add(header.p_vaddr);
        start..start + header.p_memsz
    };
    let loaded = || headers.iter().filter(|header| header.p_type == libc::PT_LOAD).map(place);
    let (Some(start), Some(end)) =
        (loaded().map(|it| it.start).min(), loaded().map(|it| it.end).max())
    else {
        return 0;
    };
    // The main executable has an empty name.
    let file = match name.to_bytes() {
        b"" => PathBuf::from("/proc/self/exe"),
        name => PathBuf::from(String::from_utf8_lossy(name).into_owned()),
    };
    let path = std::fs::read_link(&file).unwrap_or_else(|_| file.clone());
    let index = headers.iter().find(|header| header.p_type == libc::PT_GNU_EH_FRAME).map(place);
    if let Some(index) = index {
        // SAFETY: these ranges are mapped and never written to. They stay mapped, because this
        // process never unloads a library.
        let bytes = |range: &Range<u64>| unsafe {
            let length = (range.end - range.start) as usize;
            std::slice::from_raw_parts(range.start as *const u8, length)
        };
        let header = bytes(&index);
        let offset = header.get(4..8).map(|it| i32::from_le_bytes(it.try_into().expect("four")));
        if let Some(offset) = offset.filter(|_| header[1] == RELATIVE_FOUR_BYTES) {
            let tables = (index.start + 4).wrapping_add_signed(offset.into());
            if let Some(segment) = loaded().find(|segment| segment.contains(&tables)) {
                let tables = tables..segment.end;
                let in_file = |range: &Range<u64>| Some(range.start - base..range.end - base);
                let sections = ExplicitModuleSectionInfo {
                    eh_frame_hdr_svma: in_file(&index),
                    eh_frame_hdr: Some(header),
                    eh_frame_svma: in_file(&tables),
                    eh_frame: Some(bytes(&tables)),
                    ..Default::default()
                };
                let name = path.to_string_lossy().into_owned();
                stacks.unwinder.add_module(framehop::Module::new(name, start..end, base, sections));
            }
        }
    }
    stacks.modules.push(Module { path, file, range: start..end, base, names: OnceCell::new() });
    0
}
