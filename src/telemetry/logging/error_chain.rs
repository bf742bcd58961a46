//! Formats an error with its chain of causes.

use std::error::Error;

/// Returns the message of `error`, followed by the message of each cause that it does not already
/// contain.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(thiserror::Error, Debug)]
    enum Outer {
        #[error("cannot start")]
        Silent(#[source] io::Error),
        #[error("cannot start: {0}; try again")]
        Telling(#[source] io::Error),
    }

    #[test]
    fn each_cause_stands_in_the_text_once() {
        let cause = || io::Error::other("no space");
        assert_eq!(with_causes(&cause()), "no space");
        assert_eq!(with_causes(&Outer::Silent(cause())), "cannot start: no space");
        assert_eq!(with_causes(&Outer::Telling(cause())), "cannot start: no space; try again");
    }
}
