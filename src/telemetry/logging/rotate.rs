//! A log file that is rotated when it is full. Rotated files are compressed, and eventually
//! deleted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use engine_shared::replace::{follow_links, own_like};
use parking_lot::Mutex;

use super::Rotation;
use super::timestamp::{file_stamp, is_file_stamp};
use super::{Line, Sink};

/// The current log file, and the retention rules for rotated files.
pub struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    state: Mutex<RotatingState>,
    /// The error from syncing a file that another program has moved, kept until [`Self::sync`]
    /// reports it.
    moved_error: Mutex<Option<io::Error>>,
    /// Whether a thread is compressing and deleting old files.
    tidying: Arc<AtomicBool>,
}

struct RotatingState {
    file: File,
    bytes: u64,
}

impl RotatingFile {
    /// Opens the file, and starts cleaning up old rotated files. If `path` is a symlink, its target
    /// is rotated.
    pub fn open(path: &Path, rotation: &Rotation) -> io::Result<Self> {
        let path = follow_links(path)?;
        let (file, bytes) = Self::open_file(&path)?;
        let rotating = RotatingFile {
            path,
            rotation: rotation.clone(),
            state: Mutex::new(RotatingState { file, bytes }),
            moved_error: Mutex::default(),
            tidying: Arc::default(),
        };
        rotating.tidy();
        Ok(rotating)
    }

    /// Reopens the path if another program has moved or deleted the file. Returns true if the last
    /// bytes written are no longer at the end of the file, which is also the case after a
    /// truncation.
    pub fn follow_path(&self) -> io::Result<bool> {
        let mut state = self.state.lock();
        let open = state.file.metadata()?;
        let named = fs::metadata(&self.path);
        if named.is_ok_and(|named| (named.dev(), named.ino()) == (open.dev(), open.ino())) {
            return Ok(std::mem::replace(&mut state.bytes, open.len()) > open.len());
        }
        let (file, bytes) = Self::open_file(&self.path)?;
        if let Err(error) = state.file.sync_data() {
            *self.moved_error.lock() = Some(error);
        }
        *state = RotatingState { file, bytes };
        Ok(true)
    }

    /// Syncs and rotates the file, unless it has space for `bytes`.
    ///
    /// # Errors
    /// Any I/O error. The file remains writable afterwards.
    pub fn make_room(&self, bytes: usize) -> io::Result<()> {
        let mut state = self.state.lock();
        if !self.is_full(&state, bytes as u64) {
            return Ok(());
        }
        let synced = state.file.sync_data();
        self.rotate(&mut state, SystemTime::now()).and(synced)
    }

    /// Appends `bytes` with a single system call, and returns how many were written. Never rotates.
    pub fn append(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        let written = state.file.write(bytes)?;
        state.bytes += written as u64;
        Ok(written)
    }

    /// Waits until the file's data is on disk.
    pub fn sync(&self) -> io::Result<()> {
        self.state.lock().file.sync_data()?;
        self.moved_error.lock().take().map_or(Ok(()), Err)
    }

    fn is_full(&self, state: &RotatingState, more: u64) -> bool {
        state.bytes > 0 && state.bytes + more > self.bytes_max()
    }

    fn open_file(path: &Path) -> io::Result<(File, u64)> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    }

    fn bytes_max(&self) -> u64 {
        let megabytes = if self.rotation.maxsize == 0 { 100 } else { self.rotation.maxsize };
        megabytes.saturating_mul(1024 * 1024)
    }

    fn rotate(&self, state: &mut RotatingState, now: SystemTime) -> io::Result<()> {
        let (stem, extension) = stem_and_extension(&self.path);
        let name = |time, suffix| {
            let stamp = file_stamp(time, self.rotation.localtime);
            self.path.with_file_name(format!("{stem}-{stamp}{extension}{suffix}"))
        };
        // A second rotation within a millisecond must not replace the file of the first.
        let mut time = now;
        while name(time, "").exists() || name(time, ".gz").exists() {
            time += Duration::from_millis(1);
        }
        let old = name(time, "");
        match fs::rename(&self.path, &old) {
            // Another program has moved the file, or the last rotation failed to open a new one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        let (file, bytes) = Self::open_file(&self.path)?;
        own_like(&file, &old);
        *state = RotatingState { file, bytes };
        self.tidy();
        Ok(())
    }

    /// Compresses and deletes old files on a thread of its own. At most one such thread runs.
    fn tidy(&self) {
        let Rotation { maxage, maxbackups, compress, .. } = self.rotation;
        if maxage == 0 && maxbackups == 0 && !compress {
            return;
        }
        if self.tidying.swap(true, Ordering::AcqRel) {
            return; // The next rotation cleans up the remaining files.
        }
        let (path, rotation, tidying) =
            (self.path.clone(), self.rotation.clone(), Arc::clone(&self.tidying));
        let spawned =
            std::thread::Builder::new().name("log-rotation".to_owned()).spawn(move || {
                if let Err(error) = tidy_files(&path, &rotation, SystemTime::now()) {
                    tracing::warn!(path = %path.display(), %error, "cannot tidy old log files");
                }
                tidying.store(false, Ordering::Release);
            });
        if spawned.is_err() {
            self.tidying.store(false, Ordering::Release);
        }
    }
}

impl Sink for RotatingFile {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        let bytes = line.text.len() as u64;
        let mut state = self.state.lock();
        let full = self.is_full(&state, bytes);
        // If the file cannot be renamed, the line still goes into it: a file that is too large is
        // better than a lost line.
        let rotated = if full { self.rotate(&mut state, SystemTime::now()) } else { Ok(()) };
        state.file.write_all(line.text.as_bytes())?;
        state.bytes += bytes;
        rotated
    }
}

/// Splits a file name into its stem and its extension, including the dot.
fn stem_and_extension(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension = path.extension().map(|extension| extension.to_string_lossy());
    (stem.into_owned(), extension.map_or_else(String::new, |extension| format!(".{extension}")))
}

/// Applies `rotation`: deletes rotated files beyond its count or age limit, and compresses the
/// rest.
fn tidy_files(path: &Path, rotation: &Rotation, now: SystemTime) -> io::Result<()> {
    let (stem, extension) = stem_and_extension(path);
    let directory = match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    };
    // The timestamps of rotated files. A file and its compressed form share a timestamp, which is
    // listed once.
    let mut stamps: Vec<String> = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let Some(name) = name.to_str() else { continue };
        let plain = name.strip_suffix(".gz").unwrap_or(name);
        let stamp = plain
            .strip_prefix(&stem)
            .and_then(|rest| rest.strip_prefix('-'))
            .and_then(|rest| rest.strip_suffix(&extension));
        if let Some(stamp) = stamp.filter(|stamp| is_file_stamp(stamp)) {
            stamps.push(stamp.to_owned());
        }
    }
    stamps.sort_unstable_by(|a, b| b.cmp(a));
    stamps.dedup();
    let oldest = (rotation.maxage > 0).then(|| {
        let age = Duration::from_secs(rotation.maxage.saturating_mul(86_400));
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        file_stamp(UNIX_EPOCH + since_epoch.saturating_sub(age), rotation.localtime)
    });
    // An error for one file must not stop the cleanup of the others.
    let mut done = Ok(());
    let mut kept = Vec::new();
    for (n, stamp) in stamps.iter().enumerate() {
        let old = directory.join(format!("{stem}-{stamp}{extension}"));
        let compressed = directory.join(format!("{stem}-{stamp}{extension}.gz"));
        let too_many = rotation.maxbackups > 0 && n as u64 >= rotation.maxbackups;
        if too_many || oldest.as_ref().is_some_and(|oldest| stamp < oldest) {
            for file in [&old, &compressed] {
                match fs::remove_file(file) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        done = done.and(Err(error));
                    }
                    Err(_) => {}
                    Ok(()) => tracing::info!(path = %file.display(), "deleted an old log file"),
                }
            }
        } else if rotation.compress && old.exists() {
            kept.push((old, compressed));
        }
    }
    // Compression comes last, because on a full disk it needs the space of the deleted files.
    for (old, compressed) in kept {
        done = done.and(compress(&old, &compressed));
    }
    done
}

/// Compresses `old`, and deletes it once the compressed file has been synced.
fn compress(old: &Path, compressed: &Path) -> io::Result<()> {
    let partial = compressed.with_extension("gz.part");
    let written = || -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let level = flate2::Compression::default();
        let file = options.open(&partial)?;
        own_like(&file, old);
        let mut encoder = flate2::write::GzEncoder::new(file, level);
        io::copy(&mut File::open(old)?, &mut encoder)?;
        encoder.finish()?.sync_all()?;
        fs::rename(&partial, compressed)
    };
    if let Err(error) = written() {
        // Free the space, since the disk may be full. If the removal fails, the next attempt
        // overwrites the file.
        let _ = fs::remove_file(&partial);
        return Err(error);
    }
    fs::remove_file(old)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logging::LogLevel;

    #[test]
    fn a_moved_file_is_synced_before_it_is_closed() {
        let directory = tempfile::tempdir().unwrap();
        let log =
            RotatingFile::open(&directory.path().join("q.log"), &Rotation::default()).unwrap();
        // Swapping in a pipe simulates a moved file whose sync fails.
        log.state.lock().file = std::os::fd::OwnedFd::from(io::pipe().unwrap().1).into();
        assert!(log.follow_path().unwrap());
        assert_eq!([log.sync().is_ok(), log.sync().is_ok()], [false, true]);
    }

    #[test]
    fn a_full_file_is_put_aside_and_old_ones_go() {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let path = directory.path().join("q.log");
        let rotation = Rotation { maxsize: 1, maxbackups: 1, compress: true, ..Default::default() };
        for day in ["01", "02"] {
            let name = format!("q-2020-01-{day}T00-00-00.000.log");
            fs::write(directory.path().join(&name), "old").expect("a file of the test");
        }
        fs::write(directory.path().join("q-other.log"), "not ours").expect("a file of the test");
        tidy_files(&path, &rotation, SystemTime::now()).expect("the directory can be read");
        let mut names: Vec<String> = fs::read_dir(directory.path())
            .expect("the directory can be read")
            .map(|entry| entry.expect("it can").file_name().into_string().expect("it is UTF-8"))
            .collect();
        names.sort();
        assert_eq!(names, ["q-2020-01-02T00-00-00.000.log.gz", "q-other.log"]);
        let mut text = String::new();
        let file = File::open(directory.path().join(&names[0])).expect("it is there");
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(file), &mut text)
            .expect("it is gzip");
        assert_eq!(text, "old");

        let rotation = Rotation { maxsize: 1, ..Default::default() };
        let rotating = RotatingFile::open(&path, &rotation).expect("the file can be made");
        let text = "x".repeat(700 * 1024) + "\n";
        let line = Line { text: &text, level: LogLevel::Info, file: "a/b.rs" };
        rotating.write(&line).expect("there is room");
        rotating.write(&line).expect("there is room in the next file");
        assert_eq!(fs::metadata(&path).expect("it is there").len(), text.len() as u64);
        assert_eq!(fs::read_dir(directory.path()).expect("it can be read").count(), 4);

        fs::remove_file(&path).expect("it is there");
        rotating.write(&line).expect("a file that was taken away is made anew");
        assert_eq!(fs::metadata(&path).expect("it is there").len(), text.len() as u64);
    }

    #[test]
    fn old_files_go_even_if_the_others_cannot_be_compressed() {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let rotation = Rotation { maxbackups: 1, compress: true, ..Default::default() };
        let old = ["01", "02"]
            .map(|day| directory.path().join(format!("q-2020-01-{day}T00-00-00.000.log")));
        for file in &old {
            fs::write(file, "old").expect("a file of the test");
        }
        // A directory at the temporary path makes compression fail, as a full disk would.
        fs::create_dir(old[1].with_extension("log.gz.part")).expect("a directory of the test");
        let path = directory.path().join("q.log");
        tidy_files(&path, &rotation, SystemTime::now()).expect_err("one cannot be compressed");
        assert_eq!(old.map(|file| file.exists()), [false, true]);
    }

    #[test]
    fn rotations_at_the_same_moment_keep_both_files() {
        let directory = tempfile::tempdir().unwrap();
        let file = RotatingFile::open(&directory.path().join("q"), &Rotation::default()).unwrap();
        for _ in 0..2 {
            file.rotate(&mut file.state.lock(), UNIX_EPOCH).unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
    }

    #[test]
    fn a_file_that_was_deleted_or_truncated_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("q.log");
        let file = RotatingFile::open(&path, &Rotation::default()).unwrap();
        for change in [|path| fs::remove_file(path), |path| fs::write(path, "")] {
            file.append(b"old").unwrap();
            assert!(!file.follow_path().unwrap());
            change(&path).unwrap();
            assert!(file.follow_path().unwrap());
            file.append(b"new").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new");
        }
    }

    #[test]
    fn a_symlink_and_the_mode_stay() {
        use std::os::unix::fs::{PermissionsExt, symlink};

        let [here, there] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (link, target) = (here.path().join("q.log"), there.path().join("q.log"));
        fs::write(&target, "old").unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
        symlink(&target, &link).unwrap();
        let rotating = RotatingFile::open(&link, &Rotation::default()).unwrap();
        rotating.rotate(&mut rotating.state.lock(), SystemTime::now()).unwrap();
        let compressing = Rotation { compress: true, ..Default::default() };
        tidy_files(&target, &compressing, SystemTime::now()).unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&link).unwrap(), b"");
        let files = fs::read_dir(there.path()).unwrap();
        let modes =
            files.map(|file| file.unwrap().metadata().unwrap().permissions().mode() & 0o777);
        assert_eq!(modes.collect::<Vec<_>>(), [0o640; 2]);
    }
}
