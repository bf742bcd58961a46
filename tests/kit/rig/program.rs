//! Selects the program that the members of a test cluster run.

use crate::kit::process::binary;

/// The program that the members run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Program {
    /// The binary under test.
    Quorate,
    /// The installed etcd, which checks the harness itself.
    Etcd,
}

impl Program {
    /// `QUORATE_TEST_PROGRAM`: `quorate` (also if it is not set) or `etcd`.
    pub fn from_env() -> Program {
        match std::env::var("QUORATE_TEST_PROGRAM").as_deref() {
            Ok("etcd") => Program::Etcd,
            Ok("quorate" | "") | Err(_) => Program::Quorate,
            Ok(other) => panic!("QUORATE_TEST_PROGRAM={other} is neither quorate nor etcd"),
        }
    }

    /// Quorate, and etcd if it is installed.
    pub fn available() -> Vec<Program> {
        let mut programs = vec![Program::Quorate, Program::judge()];
        programs.dedup();
        programs
    }

    /// The other side of a comparison: etcd, or else Quorate. The comparison then counts as
    /// skipped, but the test still checks the values that it spells out.
    pub fn judge() -> Program {
        if needs::Need::Etcd34.is_met() { Program::Etcd } else { Program::Quorate }
    }

    pub fn path(self) -> &'static str {
        match self {
            Program::Quorate => binary(),
            Program::Etcd => "etcd",
        }
    }
}
