//! Metrics of the process itself.

use std::fmt::Write;

/// Renders the standard Prometheus process metrics for memory, CPU time and open files.
pub(crate) fn page() -> String {
    let mut page = String::new();
    let mut add = |name: &str, kind: &str, help: &str, value: f64| {
        let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
    };
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip past the program's name, which is in parentheses and may contain spaces.
    let fields: Vec<f64> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .map(|field| field.parse().unwrap_or(0.0))
        .collect();
    if let [_, _, _, _, _, _, _, _, _, _, _, user, system, ..] = fields[..] {
        // Linux reports these times in hundredths of a second.
        let seconds = (user + system) / 100.0;
        add(
            "process_cpu_seconds_total",
            "counter",
            "Total user and system CPU time spent in seconds.",
            seconds,
        );
    }
    if let Some(pages) = fields.get(21)
        && let Ok(Some(page_bytes)) = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)
    {
        add(
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory size in bytes.",
            pages * page_bytes as f64,
        );
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        add("process_open_fds", "gauge", "Number of open file descriptors.", files.count() as f64);
    }
    page
}
