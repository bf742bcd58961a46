//! Distinguishes data corruption from other engine failures. Repair from a peer does not help with
//! a full disk, a failed write or a bad option.

use std::io::ErrorKind::{InvalidData, UnexpectedEof};

use engine_api::EngineError;
use quorate_core::apply::Fatal;
use quorate_core::bbolt::{BboltError, WriteError};
use quorate_core::event::HistoryError;
use quorate_core::mvcc::ReadError;
use quorate_storage::export::ExportError;
use quorate_storage::install::InstallError;
use quorate_storage::repair::is_read_error;

/// An error of a running member that may come from its engine.
pub trait EngineFailure: std::error::Error {
    /// Whether stored data is wrong or unreadable.
    fn is_damage(&self) -> bool;
}

impl EngineFailure for EngineError {
    fn is_damage(&self) -> bool {
        match self {
            EngineError::Corrupt { .. } => true,
            // Check the operation too: a failed write has the same error numbers, but is not
            // damage.
            EngineError::Io { what, source } => what.starts_with("read") && is_unreadable(source),
            // Corruption found by an engine's background thread is reported only in this text.
            EngineError::Poisoned(cause) => cause.starts_with("corrupt storage at "),
            _ => false,
        }
    }
}

fn is_unreadable(error: &std::io::Error) -> bool {
    is_read_error(error) || matches!(error.kind(), InvalidData | UnexpectedEof)
}

impl EngineFailure for ReadError {
    /// `Superseded` means a missing row here: the caller must have ruled out a compaction.
    fn is_damage(&self) -> bool {
        match self {
            ReadError::Damaged(_) | ReadError::Superseded(_) => true,
            ReadError::Storage(error) => error.is_damage(),
            ReadError::Compacted { .. } | ReadError::Future { .. } | ReadError::NotInMemory => {
                false
            }
        }
    }
}

impl EngineFailure for Fatal {
    fn is_damage(&self) -> bool {
        match self {
            Fatal::Storage(error) => error.is_damage(),
            Fatal::Read(error) => error.is_damage(),
            _ => false,
        }
    }
}

impl EngineFailure for HistoryError {
    fn is_damage(&self) -> bool {
        matches!(self, HistoryError::Storage(error) if error.is_damage())
    }
}

impl EngineFailure for WriteError {
    fn is_damage(&self) -> bool {
        match self {
            WriteError::Source { source, .. } => {
                source.downcast_ref().is_some_and(<EngineError as EngineFailure>::is_damage)
            }
            // A healthy engine view is sorted and immutable.
            WriteError::Order { .. } | WriteError::Changed => true,
            _ => false,
        }
    }
}

impl EngineFailure for ExportError {
    fn is_damage(&self) -> bool {
        match self {
            ExportError::Engine(error) => error.is_damage(),
            ExportError::Write(error) => error.is_damage(),
            _ => false,
        }
    }
}

impl EngineFailure for InstallError {
    fn is_damage(&self) -> bool {
        match self {
            InstallError::Engine(error) => error.is_damage(),
            InstallError::Io(error) => error.is_unreadable(),
            InstallError::Database { source: BboltError::Read { source, .. }, .. } => {
                is_unreadable(source)
            }
            InstallError::Database { .. } | InstallError::Behind { .. } => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_shared::files::failed;

    use super::*;

    #[test]
    fn only_wrong_or_unreadable_data_is_damage() {
        let io =
            |doing, errno| failed(doing, "db".as_ref(), std::io::Error::from_raw_os_error(errno));
        let corrupt = || EngineError::Corrupt { at: "db".into(), what: "checksum".into() };
        for (error, is_damage) in [
            (corrupt(), true),
            (io("read", libc::EIO), true),
            (EngineError::Poisoned(corrupt().to_string()), true),
            (io("read", libc::EMFILE), false),
            (io("write", libc::ENOSPC), false),
            (io("sync", libc::EIO), false),
            (EngineError::Poisoned(io("write", libc::EIO).to_string()), false),
            (EngineError::Unusable("no such option".into()), false),
            (EngineError::Cancelled, false),
        ] {
            let error = WriteError::Source { bucket: Vec::new(), source: Box::new(error) };
            assert_eq!(error.is_damage(), is_damage, "{error}");
        }
    }
}
