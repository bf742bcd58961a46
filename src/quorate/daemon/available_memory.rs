//! Determines how much memory this process can use, from the machine's memory and its cgroup
//! limits.

use std::fs;
use std::path::{Path, PathBuf};

/// The file layout of the memory controller in one cgroup version.
struct Controller {
    /// Its name in `/proc/self/cgroup`.
    name: &'static str,
    mount: &'static str,
    /// The files that hold a limit above which the kernel reclaims pages.
    limits: &'static [&'static str],
    /// The field of `memory.stat` with the lowest limit of all ancestors, even those that a
    /// container cannot see.
    inherited_limit: Option<&'static str>,
    /// The field of `memory.stat` for anonymous memory. A cgroup's total usage would also count its
    /// page cache.
    anonymous: &'static str,
}

const V1: Controller = Controller {
    name: "memory",
    mount: "sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    inherited_limit: Some("hierarchical_memory_limit"),
    anonymous: "total_rss",
};

const V2: Controller = Controller {
    name: "",
    mount: "sys/fs/cgroup",
    limits: &["memory.max", "memory.high"],
    inherited_limit: None,
    anonymous: "anon",
};

/// Returns the available memory in bytes. The page cache counts as available.
pub(super) fn bytes() -> u64 {
    // systemd's `ProcSubset=pid` hides `/proc/meminfo`.
    let free = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_unused());
    bytes_below(Path::new("/"), free)
}

/// Computes the available memory from the files under `root`. `free` is the fallback if
/// `/proc/meminfo` is missing.
fn bytes_below(root: &Path, free: u64) -> u64 {
    let machine = field(&root.join("proc/meminfo"), "MemAvailable:").map_or(free, |kib| kib << 10);
    let left = |controller: &Controller| {
        let used = |cgroup: &Path| field(&cgroup.join("memory.stat"), controller.anonymous);
        let limits = controller.limits(root).into_iter();
        limits.map(|(cgroup, limit)| limit.saturating_sub(used(&cgroup).unwrap_or(0))).min()
    };
    [V1, V2].iter().filter_map(left).fold(machine, u64::min)
}

/// Returns the total memory limit of this process in bytes.
pub(super) fn limit() -> u64 {
    let machine = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total());
    limit_below(Path::new("/"), machine)
}

fn limit_below(root: &Path, machine: u64) -> u64 {
    let limits = [V1, V2].into_iter().flat_map(|controller| controller.limits(root));
    limits.map(|(_, limit)| limit).fold(machine, u64::min)
}

impl Controller {
    /// Returns the directory and limit of this process's cgroup and of each ancestor, skipping
    /// those without a limit.
    fn limits(&self, root: &Path) -> Vec<(PathBuf, u64)> {
        let cgroups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
        let own = cgroups.lines().find_map(|line| {
            let (names, path) = line.split_once(':')?.1.split_once(":/")?;
            names.split(',').any(|name| name == self.name).then_some(Path::new(path))
        });
        let with_limit = |path: &Path| {
            let cgroup = root.join(self.mount).join(path);
            let number = |file| fs::read_to_string(cgroup.join(file)).ok()?.trim().parse().ok();
            let inherited =
                self.inherited_limit.and_then(|name| field(&cgroup.join("memory.stat"), name));
            let limit: u64 = self.limits.iter().filter_map(number).chain(inherited).min()?;
            Some((cgroup, limit))
        };
        // A container may see the host's cgroup path although its own cgroup is mounted at the
        // root. The last ancestor covers that case.
        own.into_iter().flat_map(Path::ancestors).filter_map(with_limit).collect()
    }
}

/// Returns the number that follows the word `name` in a file.
fn field(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.split_ascii_whitespace().skip_while(|word| *word != name).nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("proc/meminfo", "MemFree:   1 kB\nMemAvailable:   8 kB\n");
    const FREE: u64 = 1024;

    fn root_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn available(files: &[(&str, &str)]) -> u64 {
        bytes_below(root_with(files).path(), FREE)
    }

    #[test]
    fn without_cgroups_the_machine_decides() {
        assert_eq!(available(&[MEMINFO]), 8192);
        assert_eq!(available(&[]), FREE);
    }

    #[test]
    fn the_tightest_limit_of_a_cgroup_and_its_ancestors_counts() {
        for (max, high, parent, left) in [
            ("max\n", "max\n", "max\n", 8192),
            ("99999\n", "max\n", "max\n", 8192),
            ("5000\n", "max\n", "9000\n", 4000),
            ("5000\n", "4000\n", "max\n", 3000),
            ("5000\n", "max\n", "5000\n", 2000),
            ("max\n", "500\n", "max\n", 0),
        ] {
            let files = [
                MEMINFO,
                ("proc/self/cgroup", "0::/pod/cri:member\n"),
                ("sys/fs/cgroup/pod/cri:member/memory.max", max),
                ("sys/fs/cgroup/pod/cri:member/memory.high", high),
                ("sys/fs/cgroup/pod/cri:member/memory.stat", "anon_thp 7\nanon 1000\nfile 900\n"),
                ("sys/fs/cgroup/pod/memory.max", parent),
                ("sys/fs/cgroup/pod/memory.stat", "anon 3000\n"),
            ];
            assert_eq!(available(&files), left, "{max:?} {high:?} {parent:?}");
        }
    }

    #[test]
    fn a_container_finds_its_limit_at_the_root_of_the_mount() {
        let v2 = [MEMINFO, ("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "5000\n")];
        assert_eq!(available(&v2), 5000);
        let v1 = [
            MEMINFO,
            ("proc/self/cgroup", "5:cpu,cpuacct:/\n4:memory:/docker/1f\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
            ("sys/fs/cgroup/memory/memory.stat", "rss 10\ntotal_rss 1000\n"),
        ];
        assert_eq!(available(&v1), 4000);
        for files in [&v1[..], &v2] {
            assert_eq!(limit_below(root_with(files).path(), 9000), 5000);
            assert_eq!(limit_below(root_with(files).path(), 3000), 3000);
        }
    }

    #[test]
    fn the_limit_of_a_hidden_ancestor_counts_in_v1() {
        let files = [
            MEMINFO,
            ("proc/self/cgroup", "4:memory:/ecs/task/container\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "sys/fs/cgroup/memory/memory.stat",
                "hierarchical_memory_limit 5000\ntotal_rss 1000\n",
            ),
        ];
        assert_eq!(available(&files), 4000);
        assert_eq!(limit_below(root_with(&files).path(), 9000), 5000);
    }
}
