//! Reads `NAME=value` lines, as systemd's `EnvironmentFile=` does. Nothing is expanded.

use super::Invocation;
use crate::report::{Stop, failed};

pub fn add(text: &str, invocation: &mut Invocation) -> Result<(), Stop> {
    let mut lines = text.lines().map(str::trim).zip(1..);
    while let Some((line, number)) = lines.next() {
        if line.is_empty() || line.starts_with(['#', ';', '[']) {
            continue;
        }
        let mut line = line.strip_prefix("export ").unwrap_or(line).to_owned();
        while line.ends_with('\\') {
            line.pop();
            line += lines.next().map_or("", |(next, _)| next);
        }
        // The line itself may hold a secret.
        let wrong = |what| failed(format!("line {number} {what}"));
        let (name, value) = line.split_once('=').ok_or_else(|| wrong("is not NAME=value"))?;
        let (name, mut value) = (name.trim(), value.trim());
        if name.is_empty() || !name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_') {
            return Err(wrong("is not NAME=value"));
        }
        if matches!(name, "Environment" | "ExecStart") {
            return Err(wrong("belongs to a systemd unit: give the unit's flags after --"));
        }
        let quote = value.chars().next().filter(|it| matches!(it, '"' | '\''));
        if let Some(quote) = quote {
            value = value[1..].rsplit_once(quote).ok_or_else(|| wrong("lacks a closing quote"))?.0;
        }
        let value = if quote == Some('"') { value.replace("\\\"", "\"") } else { value.to_owned() };
        invocation.env.insert(name.to_owned(), value);
    }
    // Debian's unit passes it as flags.
    let flags = invocation.env.remove("DAEMON_ARGS").unwrap_or_default();
    invocation.flags.extend(flags.split_whitespace().map(str::to_owned));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_as_people_write_them() {
        let text = "#[Member] \\\r\n\r\nexport A=\"x y\" # why\r\n B = 'z'\nC=a=1,\\\n  b=2\n\
                    DAEMON_ARGS=\"--name n\"";
        let mut read = Invocation::default();
        add(text, &mut read).unwrap();
        assert_eq!(format!("{:?}", read.env), r#"{"A": "x y", "B": "z", "C": "a=1,b=2"}"#);
        assert_eq!(read.flags, ["--name", "n"]);
        for wrong in ["\nname: x", "\nA=\"", "\ncluster: a=b", "[Service]\nEnvironment=A=1"] {
            assert!(add(wrong, &mut read).unwrap_err().reason.starts_with("line 2 "), "{wrong}");
        }
    }
}
