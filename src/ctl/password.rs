//! Passwords from the terminal or from standard input.

use std::io::{self, IsTerminal};

use console::Term;

use crate::failure::{Exit, Failure};
use crate::output;

/// Prompts for a password. On a terminal, the input is not echoed.
///
/// # Errors
/// If nothing can be read.
pub fn ask(prompt: &str) -> Result<String, Failure> {
    let cannot =
        |error: io::Error| Failure::new(Exit::Error, format!("failed to ask password: {error}"));
    let terminal = Term::stderr();
    if io::stdin().is_terminal() && terminal.is_term() {
        // The prompt goes to standard error, because standard output may be redirected to a file.
        terminal.write_str(prompt).map_err(cannot)?;
        return terminal.read_secure_line().map_err(cannot);
    }
    // A program that drives etcdctl may wait for the prompt.
    output::line(prompt)?;
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(cannot)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts twice for a user's new password.
///
/// # Errors
/// If the password is empty, or the two entries differ.
pub fn ask_new(user: &str) -> Result<String, Failure> {
    let wrong = |failure: Failure| failure.exit(Exit::Arguments);
    let password = ask(&format!("Password of {user}: ")).map_err(wrong)?;
    if password.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    let again = ask(&format!("Type password of {user} again for confirmation: ")).map_err(wrong)?;
    if password != again {
        return Err(Failure::arguments("given passwords are different"));
    }
    Ok(password)
}

/// Reads a line from standard input and returns its only word.
pub fn read_word() -> Result<String, Failure> {
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .map_err(|error| Failure::new(Exit::Error, format!("cannot read the password: {error}")))?;
    if line.split_whitespace().nth(1).is_some() {
        return Err(Failure::arguments("with --interactive=false, a password has no spaces")
            .hint("without that flag, give the password in two lines"));
    }
    Ok(line.trim().to_owned())
}
