//! Executes this program again in the same process. That ends every thread and closes every damaged file, whatever state
//! they are in, and a supervisor sees no exit.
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

/// Holds a [`Handoff`] as JSON.
const VARIABLE: &str = "_QUORATE_HANDOFF";
/// Characters of a cause that are handed off. The system limits the length of a variable.
const CAUSE_MAX: usize = 4096;

/// Set if this process may execute itself.
static MAIN_THREAD: OnceLock<MainThread> = OnceLock::new();
static INHERITED: Mutex<Option<Inherited>> = Mutex::new(None);

/// What an exec from another thread would lose.
struct MainThread {
    name: CString,
    parent_death: Option<Signal>,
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

/// What the program before the exec has left.
#[derive(Default)]
pub(super) struct Inherited {
    /// The execs since the member was last ready.
    pub(super) execs: u32,
    pub(super) engine: Option<&'static BuiltIn>,
    pub(super) finding: Option<Finding>,
    /// The listening sockets, by their addresses.
    pub(super) sockets: Vec<(String, OwnedFd)>,
}

/// Lets a damaged member execute this program again, with the same arguments, to repair itself. Otherwise it ends with
/// exit code 1, and its next start repairs it.
///
/// # Safety
/// To be called first in `main`, before any thread starts or any file is opened: it changes the environment and takes
/// over file descriptors.
pub unsafe fn enable_reexec() {
    let handoff =
        std::env::var(VARIABLE).ok().and_then(|json| serde_json::from_str::<Handoff>(&json).ok());
    if let Some(handoff) = handoff.filter(|handoff| handoff.pid == std::process::id()) {
        // SAFETY: there is no other thread.
        unsafe { std::env::remove_var(VARIABLE) };
        // The member works without any of these.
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
    });
}

/// Empty unless this program was executed by a damaged member.
pub(super) fn take_inherited() -> Inherited {
    INHERITED.lock().expect("a panic aborts").take().unwrap_or_default()
}

/// Returns only if the exec fails. The new program gets the calling thread's priority and signal mask.
pub(super) fn exec(
    finding: &Finding,
    engine: &BuiltIn,
    sockets: &[Socket],
    execs: u32,
) -> io::Error {
    let Some(main) = MAIN_THREAD.get() else {
        return io::Error::other("the member is part of another program");
    };
    // A socket that cannot be kept is bound again.
    let kept = sockets
        .iter()
        .filter(|socket| fcntl(&socket.bound, FcntlArg::F_SETFD(FdFlag::empty())).is_ok());
    let handoff = Handoff {
        pid: std::process::id(),
        name: main.name.clone(),
        execs,
        engine: engine.name().to_owned(),
        kind: finding.kind.name().to_owned(),
        cause: finding.cause.chars().take(CAUSE_MAX).collect(),
        sockets: kept
            .map(|socket| (socket_of(&socket.urls[0]), socket.bound.as_fd().as_raw_fd()))
            .collect(),
    };
    prctl::set_pdeathsig(main.parent_death).ok();
    // PID 1 would lose a signal that comes before the new program has its handlers.
    stop_signals().thread_block().ok();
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

/// The running binary, even if its file was replaced: a repair is no upgrade. Without /proc, the path of the last exec.
fn own_binary() -> &'static Path {
    let running = Path::new("/proc/self/exe");
    // SAFETY: the call takes a number alone.
    let path = unsafe { libc::getauxval(libc::AT_EXECFN) } as *const libc::c_char;
    if running.exists() || path.is_null() {
        return running;
    }
    // SAFETY: the kernel has put this string on the first stack, where it stays.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()))
}
