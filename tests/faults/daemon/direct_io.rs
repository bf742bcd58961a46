//! Tests the effect of `--wal-direct-io` as the kernel reports it.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;

use crate::kit::process::{Daemon, Setup, runtime};

/// For each open WAL segment, whether it has `O_DIRECT`.
fn direct_segments(daemon: &Daemon) -> Vec<bool> {
    let process = format!("/proc/{}", daemon.pid());
    let descriptors = fs::read_dir(format!("{process}/fd")).unwrap().map(Result::unwrap);
    let segments = descriptors.filter(|fd| {
        fs::read_link(fd.path()).is_ok_and(|path| path.extension() == Some("wal".as_ref()))
    });
    let is_direct = |fd: fs::DirEntry| {
        let info =
            fs::read_to_string(format!("{process}/fdinfo/{}", fd.file_name().display())).unwrap();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).unwrap();
        i32::from_str_radix(flags.trim(), 8).unwrap() & libc::O_DIRECT != 0
    };
    segments.map(is_direct).collect()
}

#[test]
fn each_restart_may_switch_direct_io() {
    // This engine stores nothing, so every value comes back from the WAL.
    let mut setup = Setup::on_disk(&["--engine=memory"]);
    let probe = setup.temp.path().join("probe");
    if File::options()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(probe)
        .is_err()
    {
        return needs::forbidden("the file system for temporary files has no direct I/O");
    }
    // Each run ends within a block, which the next run continues.
    let value = |run: usize| vec![b'a' + run as u8; 5001];
    let (on, off) = (Some("--wal-direct-io"), Some("--wal-direct-io=false"));
    for (run, flag) in [None, off, on, off].into_iter().enumerate() {
        // The last flag wins.
        setup.args.extend(flag.map(str::to_owned));
        let daemon = setup.start();
        runtime().block_on(async {
            let client = daemon.client();
            client.put(&run.to_string(), value(run)).await.unwrap();
            for earlier in 0..=run {
                let found =
                    client.get(&earlier.to_string()).await.unwrap().expect("it was acknowledged");
                assert!(found.value == value(earlier), "key {earlier} in run {run}");
            }
        });
        assert_eq!(direct_segments(&daemon), [flag != off], "run {run}");
        daemon.kill();
    }
}
