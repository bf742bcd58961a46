//! The tests that every engine has to pass, with kills and simulated power losses.

use std::path::Path;

use engine_api::Options;
use quorate_sqlite::{ABOUT, Sqlite};

fn open(dir: &Path) -> Sqlite {
    Sqlite::open(dir, &Options::defaults(&ABOUT)).unwrap()
}

mod sqlite {
    engine_conformance::suite!(crate::open, buffered_survives_drop: true);
}
