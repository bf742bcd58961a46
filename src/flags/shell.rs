//! Quotes the commands that programs print for people to run.

/// Quotes `text` as one word for a POSIX shell, if necessary.
pub fn word(text: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/.:,+@%=_-".contains(it);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Quotes a path as one word.
pub fn path(path: &std::path::Path) -> String {
    word(&path.to_string_lossy())
}

/// A line that a POSIX shell splits into these words.
pub fn line(words: &[impl AsRef<str>]) -> String {
    Vec::from_iter(words.iter().map(|it| word(it.as_ref()))).join(" ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shell_reads_a_printed_command_as_its_words() {
        let line =
            super::line(&["printf", "[%s]", "s3://b?a=1&b=$HOME", "it's", "", "a b", "`id`"]);
        let output = std::process::Command::new("sh").args(["-c", &line]).output().unwrap();
        assert_eq!(output.stdout, b"[s3://b?a=1&b=$HOME][it's][][a b][`id`]");
    }
}
