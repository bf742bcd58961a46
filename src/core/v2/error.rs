//! The errors of the v2 API, with etcd's codes and texts.

use super::json;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $status:literal, $message:literal;)*) => {
        /// The reason for a refusal. Clients identify it by its number.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Code {
            $($(#[$doc])* $name = $number),*
        }

        impl Code {
            /// The status of the HTTP response.
            pub const fn status(self) -> u16 {
                match self {
                    $(Code::$name => $status),*
                }
            }

            /// etcd's text for the code.
            pub const fn message(self) -> &'static str {
                match self {
                    $(Code::$name => $message),*
                }
            }
        }
    };
}

codes! {
    KeyNotFound = 100, 404, "Key not found";
    CompareFailed = 101, 412, "Compare failed";
    NotAFile = 102, 403, "Not a file";
    NotADirectory = 104, 400, "Not a directory";
    KeyExists = 105, 412, "Key already exists";
    RootIsReadOnly = 107, 400, "Root is read only";
    DirectoryNotEmpty = 108, 403, "Directory not empty";
    Unauthorized = 110, 401, "The request requires user authentication";
    PrevValueRequired = 201, 400, "PrevValue is Required in POST form";
    TtlNotANumber = 202, 400, "The given TTL in POST form is not a number";
    IndexNotANumber = 203, 400, "The given index in POST form is not a number";
    InvalidField = 209, 400, "Invalid field";
    InvalidForm = 210, 400, "Invalid POST form";
    RefreshValue = 211, 400, "Value provided on refresh";
    RefreshTtlRequired = 212, 400, "A TTL must be provided on refresh";
    /// The request was not applied, or it is not known whether it was.
    RaftInternal = 300, 500, "Raft Internal Error";
    EventIndexCleared = 401, 400, "The event in requested index is outdated and cleared";
}

/// A refusal. It changes nothing in the tree, and is the same on all members.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("{} ({cause})", code.message())]
pub struct Error {
    pub code: Code,
    /// The path or comparison that caused the error; empty if there is none.
    pub cause: String,
    /// The tree's index when the request was refused; 0 if it never reached the tree.
    pub index: u64,
}

impl Error {
    /// Creates the error for a request that is refused before it reaches the tree.
    pub fn of_request(code: Code, cause: impl Into<String>) -> Self {
        Error { code, cause: cause.into(), index: 0 }
    }

    /// Returns the body of the HTTP response. Paths omit the `/1` prefix of client keys.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = vec![b'{'];
        json::number(&mut out, "errorCode", self.code as u16);
        json::text(&mut out, "message", self.code.message().as_bytes());
        let cause = self.cause.strip_prefix("/1").unwrap_or(&self.cause);
        if !cause.is_empty() {
            // Invalid UTF-8 has already been replaced by U+FFFD. etcd writes invalid bytes as an
            // escape sequence, so turn each U+FFFD back into an invalid byte.
            let parts: Vec<&[u8]> = cause.split('\u{fffd}').map(str::as_bytes).collect();
            json::text(&mut out, "cause", &parts.join(&0xff));
        }
        json::number(&mut out, "index", self.index);
        json::close(&mut out, b'}');
        out.push(b'\n');
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_as_clients_see_them() {
        let error = Error { code: Code::KeyNotFound, cause: "/1/nope".to_owned(), index: 7 };
        let body =
            "{\"errorCode\":100,\"message\":\"Key not found\",\"cause\":\"/nope\",\"index\":7}\n";
        assert_eq!(String::from_utf8(error.to_json()).unwrap(), body);
        assert_eq!(error.to_string(), "Key not found (/1/nope)");
        assert_eq!(error.code.status(), 404);
        let unreadable = Error { code: Code::CompareFailed, cause: "[a\u{fffd}]".into(), index: 1 };
        assert!(String::from_utf8(unreadable.to_json()).unwrap().contains(r#""[a\ufffd]""#));
        let root = Error { code: Code::NotAFile, cause: "/1".to_owned(), index: 0 };
        let body = "{\"errorCode\":102,\"message\":\"Not a file\",\"index\":0}\n";
        assert_eq!(String::from_utf8(root.to_json()).unwrap(), body);
    }
}
