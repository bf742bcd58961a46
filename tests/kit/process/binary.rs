//! Chooses the program under test: Cargo's build, or the one in `QUORATE_TEST_BINARY`.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

const BUILT: &str = env!("CARGO_BIN_EXE_quorate");

/// A link to the given program. Tests put its folder into `PATH`, so it has to be alone there, and
/// named `quorate`.
static GIVEN: LazyLock<Option<String>> = LazyLock::new(|| {
    let given = env::var_os("QUORATE_TEST_BINARY").filter(|path| !path.is_empty())?;
    let given = fs::canonicalize(&given).unwrap_or_else(|error| {
        panic!("QUORATE_TEST_BINARY={}: {error}. Give an absolute path", given.display())
    });
    let mut hash = DefaultHasher::new();
    given.hash(&mut hash);
    let folder = Path::new(BUILT).with_file_name(format!("given-{:x}", hash.finish()));
    fs::create_dir_all(&folder).unwrap();
    let link = folder.join("quorate");
    if let Err(error) = std::os::unix::fs::symlink(given, &link) {
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{}: {error}", link.display());
    }
    Some(link.into_os_string().into_string().unwrap())
});

thread_local! {
    static NEEDS_DEBUG_BUILD: Cell<bool> = const { Cell::new(false) };
}

/// The path of the program under test.
pub fn binary() -> &'static str {
    GIVEN.as_deref().filter(|_| !NEEDS_DEBUG_BUILD.get()).unwrap_or(BUILT)
}

/// Whether [`binary`] is another program than Cargo's build.
pub fn is_given() -> bool {
    binary() != BUILT
}

/// Lets the calling test take Cargo's build in any case, because it needs failpoints or something
/// else that a release lacks.
pub fn use_debug_build() {
    NEEDS_DEBUG_BUILD.set(true);
}
