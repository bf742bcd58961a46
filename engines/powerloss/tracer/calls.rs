//! Handles the system calls that change files: selects the calls to stop at, decodes each call on
//! entry, and records its effect on exit.

use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use libc::{c_int, c_long, pid_t};

use super::{HERE, Mapping, Tracer, identity, of_fd, untraceable};
use crate::log::{Event, Name, Node, ROOT, Scope};
use crate::sys::{self, SyscallFilter};

/// Returns the system calls that change files, and those that could change files without the tracer
/// noticing.
pub(super) fn stops() -> Vec<SyscallFilter> {
    let always = [
        libc::SYS_openat2,
        libc::SYS_write,
        libc::SYS_writev,
        libc::SYS_pwrite64,
        libc::SYS_pwritev,
        libc::SYS_pwritev2,
        libc::SYS_sendfile,
        libc::SYS_splice,
        libc::SYS_copy_file_range,
        libc::SYS_truncate,
        libc::SYS_ftruncate,
        libc::SYS_fallocate,
        libc::SYS_renameat,
        libc::SYS_renameat2,
        libc::SYS_linkat,
        libc::SYS_unlinkat,
        libc::SYS_mkdirat,
        libc::SYS_mknodat,
        libc::SYS_symlinkat,
        libc::SYS_fsync,
        libc::SYS_fdatasync,
        libc::SYS_sync,
        libc::SYS_syncfs,
        libc::SYS_msync,
        libc::SYS_io_uring_setup,
        libc::SYS_io_submit,
        libc::SYS_ioctl,
    ];
    let mut stops: Vec<SyscallFilter> =
        always.map(|number| SyscallFilter { number, bits: None }).into();
    let create = (libc::O_CREAT | libc::O_TRUNC | (libc::O_TMPFILE & !libc::O_DIRECTORY)) as u32;
    stops.push(SyscallFilter { number: libc::SYS_openat, bits: Some((2, create)) });
    stops.push(SyscallFilter { number: libc::SYS_mmap, bits: Some((3, libc::MAP_SHARED as u32)) });
    stops.push(SyscallFilter {
        number: libc::SYS_mprotect,
        bits: Some((2, libc::PROT_WRITE as u32)),
    });
    #[cfg(target_arch = "x86_64")]
    {
        let old = [
            libc::SYS_creat,
            libc::SYS_rename,
            libc::SYS_link,
            libc::SYS_unlink,
            libc::SYS_mkdir,
            libc::SYS_rmdir,
            libc::SYS_mknod,
            libc::SYS_symlink,
        ];
        stops.extend(old.map(|number| SyscallFilter { number, bits: None }));
        stops.push(SyscallFilter { number: libc::SYS_open, bits: Some((1, create)) });
    }
    stops
}

/// A system call in progress, with the data needed to record it on exit.
pub(super) enum Call {
    /// A write at `offset`. `whole`, if set, is the number of bytes written, regardless of the
    /// call's return value.
    Write {
        file: Node,
        offset: u64,
        whole: Option<u64>,
        durable: bool,
        len: u64,
    },
    Resize {
        file: Node,
        from: u64,
    },
    /// Opens a file that may be new.
    Open {
        name: Option<Name>,
        shortened: Option<(Node, u64)>,
        nameless: bool,
    },
    Names(Vec<Name>),
    Sync {
        begin: usize,
    },
    Map {
        file: Node,
        len: u64,
        offset: u64,
        writable: bool,
    },
}

impl Call {
    pub(super) fn changes(&self) -> bool {
        !matches!(self, Call::Sync { .. } | Call::Map { .. })
    }
}

/// How the tracer handles a system call, decided on entry.
pub(super) enum Start {
    /// The call does not affect the traced directory.
    Ignore,
    Follow(Call),
    /// The call must wait until another call that changes files has finished.
    Wait,
}

impl Tracer {
    fn sync(&mut self, scope: Scope) -> io::Result<Start> {
        self.look_at_mappings()?;
        Ok(Start::Follow(Call::Sync { begin: self.push(Event::SyncBegin(scope)) }))
    }

    /// Decodes a system call on entry, and decides how to handle it.
    pub(super) fn start(&mut self, pid: pid_t, number: c_long, a: [u64; 6]) -> io::Result<Start> {
        let fd = |argument: usize| a[argument] as i32;
        let call = match number {
            libc::SYS_fsync | libc::SYS_fdatasync => {
                return match self.node_of_fd(pid, fd(0)) {
                    Some(node) => self.sync(Scope::Node(node)),
                    None => Ok(Start::Ignore),
                };
            }
            libc::SYS_sync | libc::SYS_syncfs => return self.sync(Scope::All),
            libc::SYS_msync => return self.start_msync(a),
            libc::SYS_mmap => {
                let flags = a[3] as c_int;
                let shared = flags & libc::MAP_TYPE != libc::MAP_PRIVATE;
                let file = (shared && flags & libc::MAP_ANONYMOUS == 0)
                    .then(|| self.node_of_fd(pid, fd(4)))
                    .flatten();
                return Ok(match file {
                    Some(file) => Start::Follow(Call::Map {
                        file,
                        len: a[1],
                        offset: a[5],
                        writable: a[2] as c_int & libc::PROT_WRITE != 0,
                    }),
                    None => Start::Ignore,
                });
            }
            libc::SYS_mprotect => {
                let files: Vec<Node> = self
                    .mappings
                    .iter()
                    .filter(|m| a[0] < m.address + m.len && m.address < a[0] + a[1])
                    .map(|mapping| mapping.file)
                    .collect();
                for file in files {
                    self.shadow(file)?;
                }
                return Ok(Start::Ignore);
            }
            libc::SYS_io_uring_setup => return Err(untraceable("io_uring")),
            libc::SYS_io_submit => return Err(untraceable("io_submit")),
            libc::SYS_write if self.is_mark(pid, fd(0))? => {
                self.look_at_mappings()?;
                let mark = sys::read_memory(pid, a[1], a[2] as usize)?;
                self.push(Event::Mark(mark));
                return Ok(Start::Ignore);
            }
            libc::SYS_ioctl => {
                let clones = [libc::FICLONE as u32, libc::FICLONERANGE as u32];
                return match self.node_of_fd(pid, fd(0)) {
                    Some(_) if clones.contains(&(a[1] as u32)) => {
                        Err(untraceable("a clone of a file's blocks"))
                    }
                    _ => Ok(Start::Ignore),
                };
            }
            _ => self.start_change(pid, number, a)?,
        };
        Ok(match call {
            None => Start::Ignore,
            Some(_) if self.changing.is_some() => Start::Wait,
            Some(call) => Start::Follow(call),
        })
    }

    fn is_mark(&self, pid: pid_t, fd: i32) -> io::Result<bool> {
        let marks = identity(&self.marks.metadata()?);
        Ok(fs::metadata(of_fd(pid, fd)).is_ok_and(|metadata| identity(&metadata) == marks))
    }

    fn start_msync(&mut self, a: [u64; 6]) -> io::Result<Start> {
        if a[2] as c_int & libc::MS_SYNC == 0 {
            return Ok(Start::Ignore);
        }
        let found = self
            .mappings
            .iter()
            .rfind(|mapping| (mapping.address..mapping.address + mapping.len).contains(&a[0]));
        let Some(mapping) = found else {
            return Ok(Start::Ignore);
        };
        let from = mapping.offset + (a[0] - mapping.address);
        let scope = Scope::Range { file: mapping.file, from, to: from + a[1] };
        self.sync(scope)
    }

    /// Decodes a call that may change files. Returns `None` if it does not change the traced
    /// directory.
    fn start_change(&self, pid: pid_t, number: c_long, a: [u64; 6]) -> io::Result<Option<Call>> {
        let fd = |argument: usize| a[argument] as i32;
        let names = |places: &[(i32, usize)]| -> io::Result<Option<Call>> {
            let mut names = Vec::new();
            for &(fd, path) in places {
                names.extend(self.name(pid, fd, a[path])?);
            }
            Ok((!names.is_empty()).then_some(Call::Names(names)))
        };
        match number {
            libc::SYS_write | libc::SYS_writev => self.start_write(pid, fd(0), None, 0),
            libc::SYS_pwrite64 | libc::SYS_pwritev => self.start_write(pid, fd(0), Some(a[3]), 0),
            libc::SYS_pwritev2 => {
                // An offset of -1 means the file's current position.
                let offset = (a[3] as i64 != -1).then_some(a[3]);
                self.start_write(pid, fd(0), offset, a[5] as c_int)
            }
            libc::SYS_sendfile => self.start_write(pid, fd(0), None, 0),
            libc::SYS_copy_file_range | libc::SYS_splice => {
                let offset = match a[3] {
                    0 => None,
                    address => {
                        let bytes = sys::read_memory(pid, address, 8)?;
                        let bytes = bytes.try_into().map_err(|_| io::Error::other("an offset"))?;
                        Some(u64::from_ne_bytes(bytes))
                    }
                };
                self.start_write(pid, fd(2), offset, 0)
            }
            libc::SYS_ftruncate => {
                let Some(file) = self.node_of_fd(pid, fd(0)) else {
                    return Ok(None);
                };
                Ok(Some(Call::Resize { file, from: self.len(file)? }))
            }
            libc::SYS_truncate => {
                let Some(name) = self.name(pid, HERE, a[0])? else {
                    return Ok(None);
                };
                let Some(metadata) = self.metadata(&name)? else {
                    return Ok(None);
                };
                let file = self.nodes.get(&identity(&metadata)).copied();
                Ok(file.map(|file| Call::Resize { file, from: metadata.len() }))
            }
            libc::SYS_fallocate => self.start_fallocate(pid, a),
            libc::SYS_openat => self.start_open(pid, fd(0), a[1], a[2] as c_int),
            libc::SYS_openat2 => {
                let flags = sys::read_memory(pid, a[2], 8)?;
                let flags = flags.try_into().map_err(|_| io::Error::other("flags"))?;
                self.start_open(pid, fd(0), a[1], u64::from_ne_bytes(flags) as c_int)
            }
            libc::SYS_renameat | libc::SYS_renameat2 => names(&[(fd(0), 1), (fd(2), 3)]),
            libc::SYS_linkat => names(&[(fd(2), 3)]),
            libc::SYS_unlinkat | libc::SYS_mkdirat | libc::SYS_mknodat => names(&[(fd(0), 1)]),
            libc::SYS_symlinkat => names(&[(fd(1), 2)]),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => self.start_open(pid, HERE, a[0], a[1] as c_int),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_creat => self.start_open(pid, HERE, a[0], libc::O_CREAT | libc::O_TRUNC),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename => names(&[(HERE, 0), (HERE, 1)]),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_link | libc::SYS_symlink => names(&[(HERE, 1)]),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_unlink | libc::SYS_rmdir | libc::SYS_mkdir | libc::SYS_mknod => {
                names(&[(HERE, 0)])
            }
            other => Err(io::Error::other(format!("a stop at system call {other}"))),
        }
    }

    fn start_write(
        &self,
        pid: pid_t,
        fd: i32,
        offset: Option<u64>,
        flags: c_int,
    ) -> io::Result<Option<Call>> {
        let Some(file) = self.node_of_fd(pid, fd) else {
            return Ok(None);
        };
        let about = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}"))?;
        let field = |name: &str| {
            about
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
                .ok_or_else(|| io::Error::other(format!("no {name} of a descriptor")))
        };
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let opened = c_int::from_str_radix(field("flags:")?, 8).map_err(invalid)?;
        let len = self.len(file)?;
        // In append mode, even a write with an explicit offset goes to the end of the file.
        let append = opened & libc::O_APPEND != 0 || flags & libc::RWF_APPEND != 0;
        let offset = match offset {
            _ if append => len,
            Some(offset) => offset,
            None => field("pos:")?.parse().map_err(invalid)?,
        };
        // O_SYNC includes the bit of O_DSYNC
        let durable =
            opened & libc::O_DSYNC != 0 || flags & (libc::RWF_DSYNC | libc::RWF_SYNC) != 0;
        Ok(Some(Call::Write { file, offset, whole: None, durable, len }))
    }

    fn start_fallocate(&self, pid: pid_t, a: [u64; 6]) -> io::Result<Option<Call>> {
        let Some(file) = self.node_of_fd(pid, a[0] as i32) else {
            return Ok(None);
        };
        let len = self.len(file)?;
        let mode = a[1] as c_int;
        let zeroes = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE;
        if mode & !(zeroes | libc::FALLOC_FL_KEEP_SIZE) != 0 {
            return Err(untraceable(&format!("fallocate with mode {mode:#x}")));
        }
        Ok(Some(if mode & zeroes != 0 {
            Call::Write { file, offset: a[2], whole: Some(a[3]), durable: false, len }
        } else {
            Call::Resize { file, from: len }
        }))
    }

    fn start_open(&self, pid: pid_t, fd: i32, path: u64, flags: c_int) -> io::Result<Option<Call>> {
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            return Ok(Some(Call::Open { name: None, shortened: None, nameless: true }));
        }
        let Some(name) = self.name(pid, fd, path)? else {
            return Ok(None);
        };
        let call = match self.metadata(&name)? {
            None if flags & libc::O_CREAT != 0 => {
                Call::Open { name: Some(name), shortened: None, nameless: false }
            }
            Some(metadata) if flags & libc::O_TRUNC != 0 && metadata.len() > 0 => {
                let file = self.nodes.get(&identity(&metadata)).copied();
                let shortened = file.map(|file| (file, metadata.len()));
                Call::Open { name: None, shortened, nameless: false }
            }
            _ => return Ok(None),
        };
        Ok(Some(call))
    }

    /// Records the effect of a call that succeeded with `result`.
    pub(super) fn note(&mut self, pid: pid_t, call: Call, result: u64) -> io::Result<()> {
        match call {
            Call::Write { file, offset, whole, durable, len } => {
                let now = self.len(file)?;
                let end = (offset + whole.unwrap_or(result)).min(now);
                if offset < end {
                    let mut data = vec![0; (end - offset) as usize];
                    self.handle(file).read_exact_at(&mut data, offset)?;
                    self.push(Event::Write { file, offset, data: data.into(), durable });
                }
                // A zeroed range may reach past the end of the file without necessarily extending
                // the file.
                if whole.is_some() && now != len.max(end) {
                    self.push(Event::Resize { file, from: len.max(end), to: now });
                }
                self.follow_shadow(file)?;
            }
            Call::Resize { file, from } => {
                let to = self.len(file)?;
                if from != to {
                    self.push(Event::Resize { file, from, to });
                }
                self.follow_shadow(file)?;
            }
            Call::Open { name, shortened, nameless } => {
                if let Some((file, from)) = shortened {
                    self.push(Event::Resize { file, from, to: 0 });
                    self.follow_shadow(file)?;
                }
                if let Some(name) = name {
                    self.names(vec![name])?;
                }
                if nameless {
                    let path = of_fd(pid, result as i32);
                    let metadata = fs::metadata(&path)?;
                    let ours = self.known[ROOT.0 as usize].handle.metadata()?.dev();
                    if metadata.dev() == ours && !self.nodes.contains_key(&identity(&metadata)) {
                        self.learn(&path)?;
                    }
                }
            }
            Call::Names(names) => self.names(names)?,
            Call::Sync { begin } => {
                self.push(Event::SyncEnd(begin));
            }
            Call::Map { file, len, offset, writable } => {
                self.mappings.push(Mapping { address: result, len, file, offset });
                if writable {
                    self.shadow(file)?;
                }
            }
        }
        Ok(())
    }

    /// Records which node each of `names` currently refers to.
    fn names(&mut self, names: Vec<Name>) -> io::Result<()> {
        let mut now = Vec::with_capacity(names.len());
        for name in names {
            let node = match self.metadata(&name)? {
                None => None,
                Some(metadata) => match self.nodes.get(&identity(&metadata)) {
                    Some(node) => Some(*node),
                    None if metadata.is_file() || metadata.is_dir() => {
                        let path = self.path(&name);
                        let node = self.learn(&path)?;
                        if metadata.is_dir() {
                            self.learn_below(node, &path)?;
                        }
                        Some(node)
                    }
                    None => {
                        return Err(untraceable(&format!("{} is special", name.name.display())));
                    }
                },
            };
            now.push((name, node));
        }
        self.push(Event::Names(now));
        Ok(())
    }
}
