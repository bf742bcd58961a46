//! The commands of docs/inspect.md, which etcdctl lacks. `quorate_inspect` does their work.

pub mod diff;
pub mod du;
mod execute;
pub mod export;
pub mod history;
pub mod import;
mod import_checks;
pub mod ls;
mod object_text;
mod plan_text;
pub mod revert;
mod source;
mod text;
pub mod undo;

use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use clap::Args;
use quorate_inspect::{Change, Entry, Error, Inspector, Keys, ListRequest};
use serde::Serialize;

use self::text::{Detail, DiffWriter};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{Format, print, tell};
use crate::values::bytes;

/// How the bytes of keys are typed.
#[derive(Args, Debug)]
pub struct Spelling {
    /// Interpret \xNN and \\ in key arguments as escapes, as used in this command's output
    #[arg(long)]
    escaped: bool,
}

impl Spelling {
    fn read(&self, argument: &OsStr) -> Result<Bytes, Failure> {
        match self.escaped {
            true => text::unescaped(&bytes(argument)),
            false => Ok(bytes(argument)),
        }
    }

    fn read_all(&self, arguments: &[OsString]) -> Result<Vec<Bytes>, Failure> {
        arguments.iter().map(|argument| self.read(argument)).collect()
    }
}

/// What a difference shows of the values.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// Print only the keys that differ
    #[arg(long)]
    keys_only: bool,
    /// Print the values of Kubernetes Secrets; JSON output always includes them
    #[arg(long)]
    show_secrets: bool,
}

impl ShowArgs {
    fn writer(&self, detail: Detail, hex: bool) -> DiffWriter {
        let detail = if self.keys_only { Detail::KeysOnly } else { detail };
        DiffWriter {
            detail,
            hex,
            show_secrets: self.show_secrets,
            coloured: console::colors_enabled(),
        }
    }

    fn for_json(&self, mut change: Change) -> Change {
        if self.keys_only {
            change.before.iter_mut().chain(&mut change.after).for_each(|it| it.value.clear());
        }
        change
    }
}

/// A key or a prefix.
#[derive(Args, Debug)]
pub struct KeyArgs {
    // `key` is the name of a global flag.
    words: Vec<OsString>,
    /// All keys that begin with <key>
    #[arg(long)]
    prefix: bool,
    #[command(flatten)]
    spelling: Spelling,
}

impl KeyArgs {
    fn keys(&self, command: &str) -> Result<Keys, Failure> {
        let [key] = &self.words[..] else {
            return Err(Failure::arguments(format!("{command} command needs one argument as key"))
                .hint(r#"--prefix "" names all keys"#));
        };
        let key = self.spelling.read(key)?;
        match self.prefix {
            true => Ok(Keys::Prefix(key)),
            false if key.is_empty() => {
                Err(Failure::arguments("the key is empty").hint(r#"--prefix "" names all keys"#))
            }
            false => Ok(Keys::Key(key)),
        }
    }

    /// Reports that there is nothing to show, and suggests `--prefix` if it was not given.
    fn tell_nothing(&self, what: impl std::fmt::Display) {
        match self.prefix {
            true => tell(format_args!("{what}.")),
            false => {
                tell(format_args!("{what}. --prefix names all keys that begin with this one."))
            }
        }
    }
}

/// A prefix, seen as a directory.
#[derive(Args, Debug)]
pub struct TreeArgs {
    words: Vec<OsString>,
    /// No effect: the argument is always a prefix
    #[arg(long, hide = true)]
    prefix: bool,
    /// Separator between the directories in a key
    #[arg(long, value_name = "string", default_value = "/")]
    delimiter: OsString,
    /// Revision to read; 0 for the newest
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    #[command(flatten)]
    spelling: Spelling,
}

impl TreeArgs {
    /// Builds the list request for the prefix exactly as it was typed.
    fn level(&self, command: &str) -> Result<ListRequest, Failure> {
        let prefix = match &self.words[..] {
            [] => Bytes::new(),
            [prefix] => self.spelling.read(prefix)?,
            _ => {
                let message = format!("{command} command takes at most one argument as prefix");
                return Err(Failure::arguments(message));
            }
        };
        let delimiter = self.spelling.read(&self.delimiter)?;
        Ok(ListRequest { prefix, delimiter, revision: self.rev, ..Default::default() })
    }
}

/// Appends the delimiter to the prefix (`/registry` becomes `/registry/`) if all matching keys are
/// in that directory.
async fn enter_directory(inspector: &Inspector, level: &mut ListRequest) -> Result<(), Failure> {
    if level.prefix.ends_with(&level.delimiter) {
        return Ok(());
    }
    let first = inspector.list(&ListRequest { limit: 1, ..level.clone() }).await?;
    if let ([Entry::Directory { prefix, .. }], None) = (&first.entries[..], &first.next)
        && prefix.len() == level.prefix.len() + level.delimiter.len()
    {
        level.prefix = prefix.clone();
    }
    level.revision = first.revision;
    Ok(())
}

/// Checks that the output format is text or JSON, and connects to the cluster.
async fn open(globals: &Globals) -> Result<(Format, Inspector), Failure> {
    let (session, printer) = globals.open()?;
    if matches!(printer.format, Format::Fields | Format::Protobuf) {
        let message = format!("{} not supported as output format", globals.write_out);
        return Err(Failure::new(Exit::Unsupported, message));
    }
    let (client, limits) = (session.reached().await?, globals.limits());
    let inspector = Inspector::new(client).with_limits(limits.request_bytes, limits.reply_bytes);
    match globals.user_name() {
        Some(name) => Ok((printer.format, inspector.with_user(name))),
        None => Ok((printer.format, inspector)),
    }
}

fn tell_if_restricted(restricted: bool) {
    if restricted {
        tell("Your roles allow you to read only some of these keys. The others are left out.");
    }
}

/// Returns the `limit` of the next page after `shown` of `limit` rows are printed. A `limit` of 0
/// means unlimited.
fn page_limit(limit: u64, shown: u64) -> u32 {
    if limit == 0 { u32::MAX } else { u32::try_from(limit - shown).unwrap_or(u32::MAX) }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("results have only strings as the keys of maps")
}

/// Prints a JSON object with one array, page by page, so that a long array is never held in memory.
struct JsonList {
    name: &'static str,
    has_items: bool,
}

impl JsonList {
    fn new(name: &'static str) -> Self {
        JsonList { name, has_items: false }
    }

    fn add(&mut self, items: &[impl Serialize]) -> Result<(), Failure> {
        let mut text = String::new();
        for item in items {
            match std::mem::replace(&mut self.has_items, true) {
                true => text.push(','),
                false => text = format!("{{\"{}\":[", self.name),
            }
            text += &json(item);
        }
        print(text.as_bytes())
    }

    /// Closes the array and prints the object's remaining members, which are those of `rest`.
    fn finish(self, rest: &serde_json::Value) -> Result<(), Failure> {
        print((self.end(rest) + "\n").as_bytes())
    }

    /// Returns the text that ends the object.
    fn end(self, rest: &serde_json::Value) -> String {
        let head = if self.has_items { String::new() } else { format!("{{\"{}\":[", self.name) };
        format!("{head}],{}", &json(rest)[1..])
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Call(failed) => Failure::from(*failed),
            Error::Invalid(message) => Failure::arguments(message),
            error => Failure::new(Exit::Error, error.to_string()),
        }
    }
}
