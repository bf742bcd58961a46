//! Re-executes this program in the same process. That stops every thread and closes every damaged
//! file, whatever their state, and a supervisor sees no exit.
//!
//! The main thread performs the restart, so it must not read the engine of a serving member.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, OnceLock};

use engine_built_in::BuiltIn;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use quorate_core::repair::{DamageKind, Finding};
use serde::{Deserialize, Serialize};

use super::ports::{Socket, socket_of};
use crate::signals;

/// The environment variable that holds a [`Handoff`] as JSON.
const VARIABLE: &str = "_QUORATE_HANDOFF";
/// The maximum number of characters of the damage cause to hand off, because the kernel limits the
/// size of an environment variable.
const CAUSE_MAX: usize = 4096;

/// Set if this process may execute itself.
static MAIN_THREAD: OnceLock<MainThread> = OnceLock::new();
static INHERITED: Mutex<Option<Inherited>> = Mutex::new(None);

/// Attributes of the main thread that an exec from another thread would lose.
struct MainThread {
    name: CString,
    parent_death: Option<Signal>,
    /// The descriptors that the process was started with, such as those of its log.
    given: Vec<RawFd>,
}

#[derive(Serialize, Deserialize)]
struct Handoff {
    pid: u32,
    name: CString,
    execs: u32,
    engine: String,
    kind: String,
    cause: String,
    sockets: Vec<(String, RawFd)>,
}

/// The state that was handed over across the exec.
#[derive(Default)]
pub(super) struct Inherited {
    /// The number of execs since the member was last ready.
    pub(super) execs: u32,
    pub(super) engine: Option<&'static BuiltIn>,
    pub(super) finding: Option<Finding>,
    /// The listening sockets, by their addresses.
    pub(super) sockets: Vec<(String, OwnedFd)>,
}

/// Lets a damaged member re-execute this program with the same arguments to repair itself. Without
/// this call, the member exits with code 1, and is repaired at its next start.
///
/// # Safety
/// Call this first in `main`, before any thread starts or any file is opened: it changes the
/// environment and takes ownership of file descriptors.
pub unsafe fn enable_reexec() {
    let handoff =
        std::env::var(VARIABLE).ok().and_then(|json| serde_json::from_str::<Handoff>(&json).ok());
    if let Some(handoff) = handoff.filter(|handoff| handoff.pid == std::process::id()) {
        // SAFETY: there is no other thread.
        unsafe { std::env::remove_var(VARIABLE) };
        // Errors are ignored, because the member works even if these calls fail.
        prctl::set_name(&handoff.name).ok();
        signals::end_first_process().ok();
        stop_signals().thread_unblock().ok();
        let adopt = |(address, fd): (String, RawFd)| {
            // SAFETY: the call fails unless the descriptor is open, and nothing else owns it.
            unsafe {
                (libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) == 0)
                    .then(|| (address, OwnedFd::from_raw_fd(fd)))
            }
        };
        let kind = DamageKind::ALL.into_iter().find(|kind| kind.name() == handoff.kind);
        *INHERITED.lock().expect("a panic aborts") = Some(Inherited {
            execs: handoff.execs,
            engine: engine_built_in::find(&handoff.engine),
            finding: kind.map(|kind| Finding::decode(kind, &handoff.cause)),
            sockets: handoff.sockets.into_iter().filter_map(adopt).collect(),
        });
    }
    MAIN_THREAD.get_or_init(|| MainThread {
        name: prctl::get_name().unwrap_or_default(),
        parent_death: prctl::get_pdeathsig().unwrap_or_default(),
        given: open_across_exec(),
    });
}

/// Returns the descriptors that an exec would leave open, as far as /proc shows them.
fn open_across_exec() -> Vec<RawFd> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // SAFETY: the call takes only integers, and fails for a descriptor that is closed.
    open.filter(|fd| unsafe { libc::fcntl(*fd, libc::F_GETFD) } == 0).collect()
}

/// Returns the inherited state, which is empty unless a member re-executed this program.
pub(super) fn take_inherited() -> Inherited {
    INHERITED.lock().expect("a panic aborts").take().unwrap_or_default()
}

/// Re-executes this program, and returns only on failure. The new program inherits the calling
/// thread's priority and signal mask.
pub(super) fn exec(
    finding: Option<&Finding>,
    engine: &BuiltIn,
    sockets: &[Socket],
    execs: u32,
) -> io::Error {
    let Some(main) = MAIN_THREAD.get() else {
        return io::Error::other("the member is part of another program");
    };
    // LMDB opens its file without close-on-exec, and deleting an open file frees no space.
    for fd in open_across_exec().into_iter().filter(|fd| *fd > 2 && !main.given.contains(fd)) {
        // SAFETY: the call takes only integers, and changes nothing before the exec.
        unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    // A socket that cannot be inherited is bound again after the exec.
    let kept = sockets
        .iter()
        .filter(|socket| fcntl(&socket.bound, FcntlArg::F_SETFD(FdFlag::empty())).is_ok());
    let handoff = Handoff {
        pid: std::process::id(),
        name: main.name.clone(),
        execs,
        engine: engine.name().to_owned(),
        kind: finding.map_or("", |it| it.kind.name()).to_owned(),
        cause: finding.map_or("", |it| &it.cause).chars().take(CAUSE_MAX).collect(),
        sockets: kept
            .map(|socket| (socket_of(&socket.urls[0]), socket.bound.as_fd().as_raw_fd()))
            .collect(),
    };
    prctl::set_pdeathsig(main.parent_death).ok();
    // Block the stop signals. PID 1 would otherwise lose a signal that arrives before the new
    // program has installed its handlers.
    stop_signals().thread_block().ok();
    // SAFETY: an ignored signal runs no handler. The new program reads the file anyway.
    unsafe { nix::sys::signal::signal(Signal::SIGHUP, nix::sys::signal::SigHandler::SigIgn).ok() };
    let mut args = std::env::args_os();
    Command::new(own_binary())
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .env(VARIABLE, serde_json::to_string(&handoff).expect("texts and numbers are JSON"))
        .exec()
}

fn stop_signals() -> SigSet {
    Signal::SIGINT | Signal::SIGTERM
}

/// Returns a path to the running binary, even if its file was replaced, so that a repair never
/// upgrades the member. Without /proc, falls back to the path of the last exec.
fn own_binary() -> &'static Path {
    let running = Path::new("/proc/self/exe");
    // SAFETY: the call takes only an integer.
    let path = unsafe { libc::getauxval(libc::AT_EXECFN) } as *const libc::c_char;
    if running.exists() || path.is_null() {
        return running;
    }
    // SAFETY: the kernel put this string on the initial stack, where it stays for the life of the
    // process.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()))
}
