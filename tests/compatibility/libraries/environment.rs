//! Installs client libraries under the target directory, and reinstalls them only when their
//! requirements change.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::kit::Process;

/// A registry that takes longer than this to give a few packages is taken to be out of reach.
const INSTALLATION: Duration = Duration::from_secs(600);

/// The directory in which `make` installs the libraries of `recipe`. It is reused if an earlier run
/// has completed the same recipe. `None`, and a recorded skip, if the installation fails.
pub fn installed(
    name: &str,
    recipe: &str,
    make: impl FnOnce(&Path) -> Result<(), String>,
) -> Option<PathBuf> {
    let all = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clients");
    fs::create_dir_all(&all).unwrap();
    // Another run of the same tests may be installing the libraries.
    let lock = File::create(all.join(format!("{name}.lock"))).unwrap();
    lock.lock().unwrap();
    let dir = all.join(name);
    let followed = dir.join("recipe");
    if fs::read_to_string(&followed).is_ok_and(|text| text == recipe) {
        return Some(dir);
    }
    if dir.exists() {
        fs::remove_dir_all(&dir).unwrap();
    }
    fs::create_dir(&dir).unwrap();
    if let Err(reason) = make(&dir) {
        // Not `eprintln!`, whose output the harness hides for a test that passes.
        writeln!(std::io::stderr(), "cannot install {name}: {reason}").ok();
        needs::missing(&format!("the client library {name} cannot be installed, see above"));
        return None;
    }
    fs::write(&followed, recipe).unwrap();
    Some(dir)
}

/// The output of a command.
///
/// # Errors
/// If the command cannot be started, fails, or takes too long. The error has its output.
pub fn output(command: &mut Command, scratch: &Path) -> Result<String, String> {
    let log = scratch.join("output");
    let file = File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
    let errors = file.try_clone().map_err(|error| format!("{}: {error}", log.display()))?;
    command.stdin(Stdio::null()).stdout(file).stderr(errors);
    let mut child = Process::try_start(command).map_err(|error| format!("{command:?}: {error}"))?;
    let ended = child.ended_within(INSTALLATION);
    let said = fs::read_to_string(&log).unwrap_or_default();
    match ended {
        Some(status) if status.success() => Ok(said),
        Some(status) => Err(format!("{command:?}: {status}\n{said}")),
        None => Err(format!("{command:?} takes longer than {INSTALLATION:?}\n{said}")),
    }
}
