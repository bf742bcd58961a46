//! Where the lines go: a file that is rotated, or a stream that another program reads.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use quorate_config::{Audit, Rotation};
use quorate_telemetry::logging::RotatingFile;
use quorate_telemetry::logging::rate_limit::Seldom;

pub(super) trait Output: Send {
    /// Appends some of `bytes`, and returns how many.
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Called before each write attempt. Returns whether another program has moved, deleted or
    /// truncated the file, in which case the next write must start at the beginning of a line.
    fn prepare(&mut self) -> io::Result<bool> {
        Ok(false)
    }

    /// Called between two lines, before this many bytes are appended.
    fn make_room(&mut self, _bytes: usize) {}

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn open(settings: &Audit) -> io::Result<Box<dyn Output>> {
    let path = &settings.path;
    // `/dev/stdout` may point to a file, which we must not rotate, or to a socket, which cannot be
    // opened.
    if path == Path::new("stdout") || path == Path::new("/dev/stdout") {
        return Ok(Box::new(Stream(io::stdout().as_fd().try_clone_to_owned()?.into())));
    }
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        // With `read`, opening a FIFO does not wait for a reader, and writes survive a restart of
        // the reader.
        return Ok(Box::new(Stream(OpenOptions::new().read(true).append(true).open(path)?)));
    }
    let never =
        Rotation { maxsize: u64::MAX, maxbackups: 0, maxage: 0, compress: false, localtime: false };
    let file = RotatingFile::open(path, if settings.rotate { &settings.rotation } else { &never })?;
    // The member may have permission to write the file but not to read it.
    let is_torn = ends_within_a_line(path).unwrap_or(false);
    Ok(Box::new(Rotated { file, is_torn, warnings: Seldom::every(Duration::from_secs(60)) }))
}

/// Returns whether the file ends in a partial line, as a crash or a full disk may leave.
fn ends_within_a_line(path: &Path) -> io::Result<bool> {
    let (file, mut last) = (File::open(path)?, *b"\n");
    if let Some(at) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, at)?;
    }
    Ok(last != *b"\n")
}

struct Stream(File);

impl Output for Stream {
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }
}

struct Rotated {
    file: RotatingFile,
    /// Whether an earlier process left a partial line at the end of the file.
    is_torn: bool,
    warnings: Seldom,
}

impl Output for Rotated {
    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.append(bytes)
    }

    fn prepare(&mut self) -> io::Result<bool> {
        let has_restarted = self.file.follow_path()?;
        if self.is_torn && !has_restarted {
            self.file.append(b"\n")?;
        }
        self.is_torn = false;
        Ok(has_restarted)
    }

    fn make_room(&mut self, bytes: usize) {
        // A file that is too large is better than a lost line.
        if let Err(error) = self.file.make_room(bytes)
            && self.warnings.is_due()
        {
            tracing::warn!(%error, "cannot rotate the audit log");
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}
