//! `watch`

mod lines;
mod reply;
pub mod stream;

use std::ffi::OsString;

use clap::Args;
use http::HeaderValue;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;

use crate::child;
use crate::failure::{Cause, Exit, Failure};
use crate::globals::Globals;
use crate::kv::prefix_range;
use crate::output::{self, Printer, quoted, tell};
use crate::session::{Session, Wait};
use crate::values::{argument, at_most, bytes};
use reply::event_name;
use stream::{Watch, WatchMessage};

#[derive(Args, Debug, Default)]
pub struct WatchArgs {
    range: Vec<OsString>,
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Whether `--` ends the command line, so that no command follows it.
    #[arg(skip)]
    is_bare: bool,
    /// Read commands from standard input: "watch [flags] <key> [range_end] [-- command]" or
    /// "progress"
    #[arg(short, long)]
    interactive: bool,
    /// All keys that begin with <key>
    #[arg(long)]
    prefix: bool,
    /// Revision to start watching from; 0 for the next revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    /// Also print the previous key and value
    #[arg(long)]
    prev_kv: bool,
    /// Print periodic progress notifications from the server
    #[arg(long)]
    progress_notify: bool,
}

/// The range from `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`, which replaces the arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preset(Vec<OsString>);

impl Preset {
    fn read() -> Result<Preset, Failure> {
        let value = |name| std::env::var_os(name).filter(|value: &OsString| !value.is_empty());
        let (key, end) = (value("ETCDCTL_WATCH_KEY"), value("ETCDCTL_WATCH_RANGE_END"));
        if let (None, Some(end)) = (&key, &end) {
            let message =
                format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}");
            return Err(Failure::arguments(message));
        }
        Ok(Preset(key.into_iter().chain(end).collect()))
    }
}

impl WatchArgs {
    /// Detects a trailing `--` in the original `words`, because the parser drops a `--` that has
    /// nothing after it.
    pub fn with_words(self, words: &[OsString]) -> Self {
        let is_bare = self.command.is_empty() && words.last().is_some_and(|last| last == "--");
        WatchArgs { is_bare, ..self }
    }

    /// Builds the watch request from the arguments.
    fn request(&self, preset: &Preset) -> Result<pb::WatchCreateRequest, Failure> {
        if self.is_bare {
            let why = "bad number of arguments (found separator --, but no commands)";
            return Err(Failure::arguments(why));
        }
        let range = match (at_most(2, &self.range)?, &preset.0[..]) {
            ([], []) => {
                return Err(Failure::arguments("bad number of arguments")
                    .hint("name a key; --prefix '' watches all keys"));
            }
            (range, []) | ([], range) => range,
            _ => {
                let why = "bad number of arguments (found conflicting environment key)";
                return Err(Failure::arguments(why).hint("unset ETCDCTL_WATCH_KEY, or name no key"));
            }
        };
        let key = bytes(&range[0]);
        let (key, range_end) = match range {
            [_, _] if self.prefix => {
                let why = "`range_end` and `--prefix` are mutually exclusive";
                return Err(Failure::arguments(why).cause(Cause::Conflict));
            }
            [_, end] => (key, bytes(end)),
            _ if self.prefix => prefix_range(key),
            _ => (key, Default::default()),
        };
        Ok(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        })
    }
}

/// Opens a session for watches. It requires a leader, so that a member without one cancels the
/// watches.
pub fn open(globals: &Globals) -> Result<(Session, Printer), Failure> {
    let printer = globals.printer()?;
    let mut access = globals.access()?;
    access.options.headers.insert("hasleader", HeaderValue::from_static("true"));
    Ok((access.session(&globals.endpoints()?, Wait::Forever)?, printer))
}

pub async fn run(args: WatchArgs, globals: &Globals) -> Result<(), Failure> {
    let preset = Preset::read()?;
    if args.interactive {
        at_most(0, &[args.range, args.command].concat()).map_err(|failure| {
            failure.hint("with --interactive, each line of standard input has its own arguments")
        })?;
        let (session, printer) = open(globals)?;
        return lines::run(session, printer, &preset).await;
    }
    let request = args.request(&preset)?;
    let (session, printer) = open(globals)?;
    let mut watch = Watch::new(session, request);
    while print(watch.next().await, printer, &args.command).await? {}
    Err(Failure::new(Exit::Interrupted, "watch is canceled by the server"))
}

/// Prints a watch response, and runs the command for each event. Returns `false` if the watch has
/// ended.
async fn print(
    heard: Result<WatchMessage, Failure>,
    printer: Printer,
    command: &[OsString],
) -> Result<bool, Failure> {
    let (response, goes_on) = match heard {
        Ok(WatchMessage::News(response)) => (response, true),
        Ok(WatchMessage::End(response, reason)) => {
            tell(format_args!("watch was canceled ({reason})"));
            (response, false)
        }
        // The login was refused.
        Err(failure) if failure.code == Exit::Connection as u8 => return Err(failure),
        Err(failure) => {
            tell(format_args!("watch was canceled ({failure})"));
            (pb::WatchResponse { canceled: true, ..Default::default() }, false)
        }
    };
    let revision = response.header.map_or(0, |header| header.revision);
    if goes_on && response.events.is_empty() && revision != 0 {
        output::line(format_args!("progress notify: {revision}"))?;
    }
    printer.show(&response)?;
    if command.is_empty() {
        return Ok(goes_on);
    }
    for event in &response.events {
        let pair = event.kv.as_ref().and_then(|pair| pair.parse().ok()).unwrap_or_default();
        run_for(command, revision, event_name(event.r#type), &pair).await?;
    }
    Ok(goes_on)
}

async fn run_for(
    command: &[OsString],
    revision: i64,
    event: &str,
    pair: &KeyValue,
) -> Result<(), Failure> {
    let text = |bytes: &[u8]| argument(quoted(bytes).into_bytes());
    let variables = vec![
        ("ETCD_WATCH_REVISION", revision.to_string().into()),
        ("ETCD_WATCH_EVENT_TYPE", text(event.as_bytes())),
        ("ETCD_WATCH_KEY", text(&pair.key)),
        ("ETCD_WATCH_VALUE", text(&pair.value)),
    ];
    let why = match child::run(command, variables).await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => child::describe_exit(status),
        Err(failure) => failure.message,
    };
    let words: Vec<String> = command
        .iter()
        .map(|word| quoted(std::os::unix::ffi::OsStrExt::as_bytes(&**word)))
        .collect();
    tell(format_args!("command [{}] error ({why})", words.join(" ")));
    Err(Failure::silent(Exit::Error as u8))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(
        range: &[&str],
        prefix: bool,
        preset: &[&str],
    ) -> Result<(Vec<u8>, Vec<u8>), String> {
        let words = |words: &[&str]| words.iter().map(OsString::from).collect::<Vec<_>>();
        let args = WatchArgs { range: words(range), prefix, ..Default::default() };
        let request = args.request(&Preset(words(preset)));
        request.map(|it| (it.key.into(), it.range_end.into())).map_err(|failure| failure.message)
    }

    #[test]
    fn the_range_comes_from_arguments_or_the_environment() {
        let range = |key: &str, end: &str| Ok((key.into(), end.into()));
        assert_eq!(request(&["a"], false, &[]), range("a", ""));
        assert_eq!(request(&["a", "c"], false, &[]), range("a", "c"));
        assert_eq!(request(&["a"], true, &[]), range("a", "b"));
        assert_eq!(request(&[""], true, &[]), range("\0", "\0"));
        assert_eq!(request(&[], false, &["a", "c"]), range("a", "c"));
        let refused = |result: Result<_, String>| result.unwrap_err();
        assert_eq!(refused(request(&[], false, &[])), "bad number of arguments");
        assert!(refused(request(&["a"], false, &["a"])).contains("conflicting environment key"));
        assert!(refused(request(&["a", "b"], true, &[])).contains("mutually exclusive"));
    }

    #[test]
    fn a_separator_needs_a_command() {
        let words = |words: &[&str]| words.iter().map(OsString::from).collect::<Vec<_>>();
        let is_bare = |line: &[&str], command: &[&str]| {
            let args = WatchArgs { command: words(command), ..Default::default() };
            args.with_words(&words(line)).is_bare
        };
        assert!(is_bare(&["watch", "a", "--"], &[]));
        assert!(!is_bare(&["watch", "a", "--", "--"], &["--"]));
        assert!(!is_bare(&["watch", "a"], &[]));
    }
}
