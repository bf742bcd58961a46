//! The errors of this crate.

use quorate_client::ClientError;

/// gRPC status codes.
pub(crate) const INVALID_ARGUMENT: u32 = 3;
pub(crate) const NOT_FOUND: u32 = 5;
pub(crate) const PERMISSION_DENIED: u32 = 7;
pub(crate) const RESOURCE_EXHAUSTED: u32 = 8;
pub(crate) const OUT_OF_RANGE: u32 = 11;
pub(crate) const UNIMPLEMENTED: u32 = 12;
pub(crate) const INTERNAL: u32 = 13;
pub(crate) const UNAVAILABLE: u32 = 14;
pub(crate) const UNAUTHENTICATED: u32 = 16;

#[derive(thiserror::Error, Debug)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    #[error("permission denied: your roles allow you to read none of these keys")]
    Denied,
    #[error(
        "revision {revision} is compacted: the oldest revision is {oldest}, and only a backup has older ones"
    )]
    Compacted { revision: i64, oldest: i64 },
    #[error("revision {revision} is in the future: the newest revision is {newest}")]
    Future { revision: i64, newest: i64 },
    #[error("the result needs more than {max_bytes} bytes of memory: ask for a longer prefix")]
    TooLarge { max_bytes: u64 },
    #[error("a request has {bytes} bytes, and this command's --max-request-bytes allows {limit}")]
    RequestTooLarge { bytes: usize, limit: usize },
    #[error("a reply has {bytes} bytes, and --max-recv-bytes allows {limit}")]
    ReplyTooLarge { bytes: usize, limit: usize },
    #[error("cannot read the history with a watch: {0}")]
    Watch(String),
    #[error("malformed reply: {0}")]
    Malformed(String),
    /// The file to import is invalid.
    #[error("{0}")]
    File(String),
    #[error("cannot keep the plan in a temporary file: {0}; TMPDIR names its directory")]
    Spool(std::io::Error),
    #[error(transparent)]
    Call(Box<ClientError>),
}

impl Error {
    /// Returns the gRPC status code for this error.
    pub fn code(&self) -> u32 {
        match self {
            Error::Invalid(_) | Error::File(_) => INVALID_ARGUMENT,
            Error::Denied => PERMISSION_DENIED,
            Error::Compacted { .. } | Error::Future { .. } => OUT_OF_RANGE,
            Error::TooLarge { .. }
            | Error::RequestTooLarge { .. }
            | Error::ReplyTooLarge { .. } => RESOURCE_EXHAUSTED,
            Error::Watch(_) => UNAVAILABLE,
            Error::Malformed(_) | Error::Spool(_) => INTERNAL,
            Error::Call(failed) => failed.error.code(),
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Error::Call(Box::new(error))
    }
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Self {
        Error::Malformed(error.to_string())
    }
}
