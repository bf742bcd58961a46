//! Process metrics, read from the operating system at scrape time.

use std::fs;

use metrics::Gauge;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike;

use super::Metrics;
use super::registry::{FloatCounter, Registry};

/// Clock ticks per second in /proc. Linux always reports 100 to user space.
const TICKS_PER_SECOND: f64 = 100.0;

/// File descriptors of this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenFiles {
    pub used: u64,
    /// The soft limit.
    pub limit: u64,
}

impl OpenFiles {
    /// Counts the files that are currently open.
    pub fn count() -> std::io::Result<OpenFiles> {
        // Exclude the descriptor that the directory listing itself uses.
        let used = (fs::read_dir("/proc/self/fd")?.count() as u64).saturating_sub(1);
        let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        Ok(OpenFiles { used, limit })
    }
}

/// Returns the resident memory of this process in bytes, or 0 if /proc does not report it.
pub fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status_field(&status, "VmRSS:").map_or(0, |kib| kib as u64 * 1024)
}

/// Returns the anonymous resident memory (heap and stacks) in bytes, or 0 if /proc does not report
/// it.
pub fn anonymous_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status_field(&status, "RssAnon:").map_or(0, |kib| kib as u64 * 1024)
}

fn set_cpu_seconds(counter: &FloatCounter) {
    if let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) {
        counter.set((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6);
    }
}

/// The metrics page of a proxy: what it registers, and its CPU time, memory and open files.
pub struct ProxyPage {
    pub registry: Registry,
    cpu_seconds: FloatCounter,
    resident_bytes: Gauge,
    open_fds: Gauge,
}

impl Default for ProxyPage {
    fn default() -> Self {
        let registry = Registry::default();
        let gauge = |name, help| registry.register(name, &[], &[], help);
        let cpu_help = "CPU time, user and system.";
        ProxyPage {
            cpu_seconds: registry.register("process_cpu_seconds_total", &[], &[], cpu_help),
            resident_bytes: gauge("process_resident_memory_bytes", "Resident memory (RSS)."),
            open_fds: gauge("process_open_fds", "Open file descriptors."),
            registry,
        }
    }
}

impl ProxyPage {
    /// Returns all samples in Prometheus' text format.
    pub fn render(&self) -> String {
        set_cpu_seconds(&self.cpu_seconds);
        self.resident_bytes.set(resident_bytes() as f64);
        if let Ok(files) = OpenFiles::count() {
            self.open_fds.set(files.used as f64);
        }
        self.registry.render()
    }
}

impl Metrics {
    /// Updates the process metrics. A metric that cannot be read keeps its last value.
    pub(super) fn refresh_process(&self) {
        if let Ok(files) = OpenFiles::count() {
            self.fd_used.set(files.used as f64);
            self.fd_limit.set(files.limit as f64);
            self.process_open_fds.set(files.used as f64);
            self.process_max_fds.set(files.limit as f64);
        }
        if let Ok(cpus) = std::thread::available_parallelism() {
            self.cpus.set(cpus.get() as f64);
        }
        set_cpu_seconds(&self.process_cpu_seconds);
        if let Ok((limit, _)) = getrlimit(Resource::RLIMIT_AS) {
            self.process_virtual_max_bytes.set(limit as f64);
        }
        if let Ok(status) = fs::read_to_string("/proc/self/status") {
            if let Some(kib) = status_field(&status, "VmRSS:") {
                self.process_resident_bytes.set(kib * 1024.0);
            }
            if let Some(kib) = status_field(&status, "VmSize:") {
                self.process_virtual_bytes.set(kib * 1024.0);
            }
            if let Some(threads) = status_field(&status, "Threads:") {
                self.threads.set(threads);
            }
        }
        if let (Ok(own), Ok(system)) =
            (fs::read_to_string("/proc/self/stat"), fs::read_to_string("/proc/stat"))
            && let (Some(ticks), Some(boot)) = (start_ticks(&own), status_field(&system, "btime"))
        {
            self.process_start_time.set(boot + ticks / TICKS_PER_SECOND);
        }
        if let Ok(netstat) = fs::read_to_string("/proc/self/net/netstat") {
            if let Some(bytes) = netstat_field(&netstat, "InOctets") {
                self.process_network_received.set(bytes);
            }
            if let Some(bytes) = netstat_field(&netstat, "OutOctets") {
                self.process_network_sent.set(bytes);
            }
        }
    }
}

/// The number after the word `name` at the start of a line.
fn status_field(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find(|l| l.split_whitespace().next() == Some(name))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the start time, field 22 of /proc/PID/stat. Field 2 is the program's name in
/// parentheses, and may itself contain spaces and parentheses.
fn start_ticks(stat: &str) -> Option<f64> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(22 - 3)?.parse().ok()
}

/// Returns a value from the two `IpExt` lines: the first has the names, and the second the values.
fn netstat_field(text: &str, name: &str) -> Option<f64> {
    let mut lines = text.lines().filter_map(|l| l.strip_prefix("IpExt:"));
    let column = lines.next()?.split_whitespace().position(|n| n == name)?;
    lines.next()?.split_whitespace().nth(column)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_read_by_field() {
        let status = "Name:\tVmRSS: x\nVmSize:\t  8192 kB\nVmRSS:\t    2048 kB\nThreads:\t7\n";
        assert_eq!(status_field(status, "VmRSS:"), Some(2048.0));
        assert_eq!(status_field(status, "Threads:"), Some(7.0));
        assert_eq!(status_field(status, "VmSwap:"), None);
        let stat = "42 (a) b) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20 21";
        assert_eq!(start_ticks(stat), Some(4711.0));
        assert_eq!(start_ticks("42 (short) S 1"), None);
        let netstat =
            "TcpExt: A B\nTcpExt: 1 2\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 10 20\n";
        assert_eq!(netstat_field(netstat, "InOctets"), Some(10.0));
        assert_eq!(netstat_field(netstat, "OutOctets"), Some(20.0));
        assert_eq!(netstat_field("TcpExt: InOctets\nTcpExt: 1\n", "InOctets"), None);
    }

    #[test]
    fn an_open_file_is_counted() {
        let before = OpenFiles::count().expect("proc is mounted");
        let files: Vec<_> = (0..20).map(|_| fs::File::open("/dev/null").expect("opens")).collect();
        let after = OpenFiles::count().expect("proc is mounted");
        // Other tests open and close files meanwhile, but not this many.
        assert!(after.used >= before.used + 10, "{before:?} {after:?}");
        assert!(after.used < after.limit);
        drop(files);
    }
}
