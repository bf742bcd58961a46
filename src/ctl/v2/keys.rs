//! `get`, `ls`, `mk`, `mkdir`, `rm`, `rmdir`, `set`, `setdir`, `update` and `updatedir`.

use std::io::{ErrorKind, Read};
use std::time::Duration;

use quorate_client::v2::{Delete, Exists, Node, Response, Write};

use super::exit::{BAD_ARGS, CommandExit};
use super::flags::ParsedArgs;
use super::session::Session;
use crate::output::{listed, print};

/// Returns the key, which is the first argument.
pub fn key(args: &ParsedArgs) -> Result<&str, CommandExit> {
    match args.words.first() {
        Some(key) => Ok(key),
        None => Err(CommandExit::error(BAD_ARGS, "key required")),
    }
}

/// Returns the value: the second argument, or else all of standard input.
fn value(args: &ParsedArgs) -> Result<String, CommandExit> {
    if let Some(value) = args.words.get(1) {
        return Ok(value.clone());
    }
    let mut text = String::new();
    match std::io::stdin().read_to_string(&mut text) {
        Ok(length) if length > 0 => Ok(text),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(no_text("standard input")),
        _ => Err(CommandExit::error(BAD_ARGS, "value required")),
    }
}

/// Returns the failure for bytes that are not UTF-8, which a server's JSON would replace.
pub fn no_text(what: impl std::fmt::Display) -> CommandExit {
    let why = "is not UTF-8, and the v2 API holds only text: encode it, or use the v3 API";
    CommandExit::error(BAD_ARGS, format_args!("{what} {why}"))
}

fn ttl(args: &ParsedArgs) -> Option<Duration> {
    let seconds = u64::try_from(args.number("ttl")).ok()?;
    Some(Duration::from_secs(seconds)).filter(|ttl| !ttl.is_zero())
}

/// Prints a response in the format of `--output`.
pub fn show(response: &Response, format: &str) -> Result<(), CommandExit> {
    let unknown =
        || CommandExit::with(BAD_ARGS, format_args!("Unsupported output format: {format}"));
    Ok(print(rendered(response, format).ok_or_else(unknown)?.as_bytes())?)
}

/// Formats a response as etcdctl does. Returns `None` if `format` is unknown.
fn rendered(response: &Response, format: &str) -> Option<String> {
    let none = Node::default();
    let node = response.node.as_ref().unwrap_or(&none);
    let previous = response.prev_node.as_ref();
    let is_delete = response.action == "delete";
    Some(match format {
        "simple" if is_delete => {
            format!("PrevNode.Value: {}\n", previous.map_or("", |node| &node.value))
        }
        "simple" => format!("{}\n", node.value),
        "extended" => {
            let Node { key, value, created_index, modified_index, ttl, .. } = node;
            let key = listed(key);
            let previous = previous.map(|node| format!("PrevNode.Value: {}\n", node.value));
            let value = if is_delete { String::new() } else { format!("\n{value}\n") };
            format!(
                "Key: {key}\nCreated-Index: {created_index}\nModified-Index: {modified_index}\n{}TTL: {ttl}\n\
                 Index: {}\n{value}",
                previous.unwrap_or_default(),
                response.index
            )
        }
        "json" => {
            let json = serde_json::to_string(response).expect("a response is JSON");
            // Go escapes these characters in JSON strings.
            let escaped =
                json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
            escaped + "\n"
        }
        _ => return None,
    })
}

pub async fn get(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let keys = session.keys();
    let call = keys.get_with(key(args)?, false, args.is("sort"), args.is("quorum"));
    let response = session.call(call).await?;
    match &response.node {
        Some(node) if node.dir => {
            Err(CommandExit::with(BAD_ARGS, format_args!("{}: is a directory", node.key)))
        }
        _ => show(&response, &session.format),
    }
}

pub async fn ls(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let key = args.words.first().map_or("/", String::as_str);
    let keys = session.keys();
    let call = keys.get_with(key, args.is("recursive"), args.is("sort"), args.is("quorum"));
    let response = session.call(call).await?;
    if session.format != "simple" {
        return show(&response, &session.format);
    }
    let node = response.node.unwrap_or_default();
    let mut text = String::new();
    if !node.dir {
        text = format!("{}\n", listed(&node.key));
    }
    for child in node.nodes.iter().flatten() {
        list(child, args.is("p"), &mut text);
    }
    print(text.as_bytes())?;
    Ok(())
}

/// Appends the names of a node and of all nodes below it, a line each.
fn list(node: &Node, marks_directories: bool, text: &mut String) {
    let mark = if node.dir && marks_directories { "/" } else { "" };
    text.push_str(&format!("{}{mark}\n", listed(&node.key)));
    for child in node.nodes.iter().flatten() {
        list(child, marks_directories, text);
    }
}

pub async fn mk(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let (key, value) = (key(args)?, value(args)?);
    if args.is("in-order") {
        let created = session.call(session.keys().create_in_order(key, &value, ttl(args))).await?;
        return show(&created, &session.format);
    }
    let write = Write { value, ttl: ttl(args), exists: Exists::No, ..Write::default() };
    let created = session.call(session.keys().write(key, &write)).await?;
    show(&created, &session.format)
}

pub async fn set(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let key = key(args)?;
    let write = Write {
        value: value(args)?,
        ttl: ttl(args),
        prev_value: args.text("swap-with-value").to_owned(),
        prev_index: args.number("swap-with-index") as u64,
        ..Write::default()
    };
    show(&session.call(session.keys().write(key, &write)).await?, &session.format)
}

pub async fn update(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let key = key(args)?;
    let value = value(args)?;
    let write = Write { value, ttl: ttl(args), exists: Exists::Yes, ..Write::default() };
    show(&session.call(session.keys().write(key, &write)).await?, &session.format)
}

/// `mkdir`, `setdir` and `updatedir`.
pub async fn directory(
    session: &Session,
    args: &ParsedArgs,
    exists: Exists,
) -> Result<(), CommandExit> {
    let write = Write { dir: true, ttl: ttl(args), exists, ..Write::default() };
    let key = key(args)?;
    let response = session.call(session.keys().write(key, &write)).await?;
    if session.format == "simple" { Ok(()) } else { show(&response, &session.format) }
}

/// `rm` and `rmdir`.
pub async fn remove(
    session: &Session,
    args: &ParsedArgs,
    is_rmdir: bool,
) -> Result<(), CommandExit> {
    let delete = Delete {
        dir: is_rmdir || args.is("dir"),
        recursive: args.is("recursive"),
        prev_value: args.text("with-value").to_owned(),
        prev_index: args.number("with-index") as u64,
    };
    let key = key(args)?;
    let response = session.call(session.keys().delete(key, &delete)).await?;
    let is_dir = response.node.as_ref().is_some_and(|node| node.dir);
    if is_dir && session.format == "simple" { Ok(()) } else { show(&response, &session.format) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of etcdctl 3.4.23 for the same responses.
    #[test]
    fn responses_look_as_in_etcdctl() {
        let read = |json: &str| -> Response { serde_json::from_str(json).unwrap() };
        let set = read(
            r#"{"action":"set","node":{"key":"/a","value":"w","expiration":"2026-12-20T22:24:43.3Z","ttl":100,"modifiedIndex":6,"createdIndex":6},"prevNode":{"key":"/a","value":"-5","modifiedIndex":5,"createdIndex":5}}"#,
        );
        let set = Response { index: 6, ..set };
        assert_eq!(rendered(&set, "simple").unwrap(), "w\n");
        assert_eq!(
            rendered(&set, "extended").unwrap(),
            "Key: /a\nCreated-Index: 6\nModified-Index: 6\nPrevNode.Value: -5\nTTL: 100\nIndex: 6\n\nw\n"
        );
        let made = read(
            r#"{"action":"create","node":{"key":"/<d>","dir":true,"modifiedIndex":8,"createdIndex":8}}"#,
        );
        assert_eq!(
            rendered(&made, "json").unwrap(),
            concat!(
                r#"{"action":"create","node":{"key":"/\u003cd\u003e","dir":true,"value":"","nodes":null,"#,
                r#""createdIndex":8,"modifiedIndex":8},"prevNode":null}"#,
                "\n"
            )
        );
        let deleted = read(r#"{"action":"delete","node":{"key":"/a"},"prevNode":{"value":"w"}}"#);
        assert_eq!(rendered(&deleted, "simple").unwrap(), "PrevNode.Value: w\n");
        assert_eq!(rendered(&deleted, "xml"), None);
    }
}
