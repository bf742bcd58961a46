//! Reads a process's resource usage: CPU time, context switches, writes and memory.

use std::time::Duration;
use std::{fs, io};

use nix::sys::resource::{UsageWho, getrusage};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

/// Why a process cannot be read.
#[derive(thiserror::Error, Debug)]
pub enum ProcessError {
    #[error("cannot read {path} (is the process still running?): {source}")]
    Read { path: String, source: io::Error },
    #[error("{path} does not hold {what}")]
    Format { path: String, what: &'static str },
}

/// The combined resource usage of several processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// User and system time since the process began.
    pub cpu: Duration,
    /// The context switches of all live threads. The count of a thread that has exited is lost.
    pub switches: u64,
    /// `None` if `/proc` does not reveal them, as for another user's process.
    pub writes: Option<Writes>,
    /// Resident set now.
    pub rss_bytes: u64,
    /// The part of the resident set that is not backed by a file.
    pub anonymous_bytes: u64,
    /// Largest resident set so far.
    pub rss_max_bytes: u64,
}

/// The bytes that a process has written to files, counted when pages become dirty in the page
/// cache.
///
/// Linux counts an entire folio for each change, which can be much more than reaches the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    pub bytes: u64,
    /// Bytes that were counted but never written, because their file was truncated or deleted.
    pub cancelled_bytes: u64,
}

/// The usage of all `pids` together.
///
/// # Errors
/// If a process does not exist, or the system has no /proc.
pub fn usage(pids: &[u32]) -> Result<Usage, ProcessError> {
    let mut sum = Usage { writes: Some(Writes::default()), ..Usage::default() };
    for pid in pids {
        let path = format!("/proc/{pid}/status");
        let status = read(&path)?;
        let field = |name, what| {
            number(&status, name).ok_or_else(|| ProcessError::Format { path: path.clone(), what })
        };
        sum.rss_bytes += field("VmRSS:", "VmRSS")? * 1024;
        sum.anonymous_bytes += field("RssAnon:", "RssAnon")? * 1024;
        sum.rss_max_bytes += field("VmHWM:", "VmHWM")? * 1024;
        let clock = clock_getcpuclockid(Pid::from_raw(pid.cast_signed())).and_then(clock_gettime);
        let gone = |error: nix::Error| ProcessError::Read { path, source: error.into() };
        sum.cpu += Duration::from(clock.map_err(gone)?);
        sum.switches += switches(*pid)?;
        sum.writes = sum.writes.zip(writes(*pid)).map(|(sum, own)| Writes {
            bytes: sum.bytes + own.bytes,
            cancelled_bytes: sum.cancelled_bytes + own.cancelled_bytes,
        });
    }
    Ok(sum)
}

/// Sums the context switches of all live threads.
fn switches(pid: u32) -> Result<u64, ProcessError> {
    let path = format!("/proc/{pid}/task");
    let threads = fs::read_dir(&path).map_err(|source| ProcessError::Read { path, source })?;
    let mut sum = 0;
    for thread in threads.flatten() {
        // A thread may exit in the meantime.
        let status = fs::read(thread.path().join("status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        for name in ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"] {
            sum += number(&status, name).unwrap_or(0);
        }
    }
    Ok(sum)
}

fn writes(pid: u32) -> Option<Writes> {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    Some(Writes {
        bytes: number(&io, "write_bytes:")?,
        cancelled_bytes: number(&io, "cancelled_write_bytes:")?,
    })
}

/// User and system time of this process.
pub fn own_cpu() -> Duration {
    let usage =
        getrusage(UsageWho::RUSAGE_SELF).expect("getrusage of oneself takes no bad argument");
    [usage.user_time(), usage.system_time()]
        .iter()
        .map(|time| {
            Duration::from_secs(time.tv_sec() as u64) + Duration::from_micros(time.tv_usec() as u64)
        })
        .sum()
}

fn read(path: &str) -> Result<String, ProcessError> {
    let bytes =
        fs::read(path).map_err(|source| ProcessError::Read { path: path.into(), source })?;
    // The process name in the file can be in any encoding.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The number in the line that begins with `name`.
fn number(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_found_by_name() {
        let status = "Name:\tetcd\nVmHWM:\t   2048 kB\nVmRSS:\t   1024 kB\n";
        assert_eq!(number(status, "VmRSS:"), Some(1024));
        assert_eq!(number(status, "VmHWM:"), Some(2048));
        assert_eq!(number(status, "VmSwap:"), None);
        let io = "write_bytes: 4096\ncancelled_write_bytes: 7\n";
        assert_eq!(number(io, "write_bytes:"), Some(4096));
        assert_eq!(number(io, "cancelled_write_bytes:"), Some(7));
    }

    #[test]
    fn this_process_can_be_read_and_none_is_missed() {
        let one = usage(&[std::process::id()]).unwrap();
        assert!(one.rss_bytes > 0 && one.rss_max_bytes >= one.rss_bytes, "{one:?}");
        assert!(one.switches > 0, "{one:?}");
        assert!(one.cpu > Duration::ZERO, "{one:?}");
        assert!(one.cpu <= own_cpu() + Duration::from_millis(1), "{one:?}");
        assert!(own_cpu() > Duration::ZERO);
        assert!((1..=one.rss_bytes).contains(&one.anonymous_bytes), "{one:?}");
        // PIDs are at most 2^22.
        let error = usage(&[u32::MAX]).unwrap_err().to_string();
        assert!(error.starts_with("cannot read /proc/4294967295/stat"), "{error}");
    }
}
