//! Simulates a stalled disk by delaying a member's `fsync` and `fdatasync` with strace. Unlike a
//! failpoint, this also works for etcd and for release builds.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::kit::Process;
use crate::kit::rig::wait_for;

/// Whether strace may attach to a process. If not, the calling test is recorded as skipped.
pub fn can_stall() -> bool {
    if !needs::Need::Program("strace").is_met() {
        return false;
    }
    let sleeper = Process::capture(Command::new("sleep").arg("600"));
    let strace = Process::capture(Command::new("strace").arg(format!("-p{}", sleeper.id())));
    let may_attach = strace.wait_line(&["attach"]).contains(" attached");
    if !may_attach {
        needs::forbidden("strace may not attach to a process (kernel.yama.ptrace_scope)");
    }
    may_attach
}

/// Holds the syncs of a process for `length`, counted from the first one.
pub async fn stall(process: u32, length: Duration, log: &Path) {
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=fsync,fdatasync", "-e", "signal=none"]);
    command.args(["-e", "inject=fsync,fdatasync:delay_enter=600s"]).arg(format!("-p{process}"));
    let strace = Process::spawn(command, log);
    wait_for("a sync to be held", || async {
        let trace = strace.log();
        if trace.contains("sync(") { Ok(()) } else { Err(trace) }
    })
    .await;
    tokio::time::sleep(length).await;
    // The kernel lets the held calls go on when their tracer dies.
    drop(strace);
    let trace = fs::read_to_string(log).unwrap();
    assert!(!trace.contains(" = 0"), "a sync has returned during the stall: {trace}");
}
