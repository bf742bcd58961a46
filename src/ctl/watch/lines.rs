//! `watch -i`: each line of standard input starts another watch, or requests a progress
//! notification on all watches.

use std::io::BufRead;

use clap::{CommandFactory, FromArgMatches, Parser};
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;

use super::stream::Watch;
use super::{Preset, WatchArgs, print};
use crate::failure::{Cause, Exit, Failure};
use crate::kv::words;
use crate::output::{Printer, tell};
use crate::parser::{explain, with_rules};
use crate::session::Session;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    watch: WatchArgs,
}

/// Reads standard input on a separate thread, and returns a channel of its lines.
fn lines() -> mpsc::UnboundedReceiver<Vec<u8>> {
    let (sender, lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        let mut line = Vec::new();
        while matches!(input.read_until(b'\n', &mut line), Ok(1..)) && line.ends_with(b"\n") {
            line.pop();
            if sender.send(std::mem::take(&mut line)).is_err() {
                return;
            }
        }
    });
    lines
}

fn parse(words: &[std::ffi::OsString]) -> Result<WatchArgs, Failure> {
    let command = with_rules(Line::command());
    let (_, words) = quorate_flags::command::prepare(&command, words);
    let parsed =
        command.try_get_matches_from(words).and_then(|found| Line::from_arg_matches(&found));
    parsed.map(|line| line.watch).map_err(|error| explain(&error, "watch").exit(Exit::Arguments))
}

/// Runs until the end of standard input.
pub async fn run(session: Session, printer: Printer, preset: &Preset) -> Result<(), Failure> {
    let mut lines = lines();
    let mut watches: JoinSet<Result<(), Failure>> = JoinSet::new();
    let (ask, _) = broadcast::channel(16);
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(ended) = watches.join_next() => {
                if let Ok(Err(failure)) = ended {
                    return Err(failure);
                }
                continue;
            }
        };
        let Some(line) = line else {
            return Err(Failure::new(Exit::Input, "error reading watch request line: EOF"));
        };
        let shown = String::from_utf8_lossy(&line).into_owned();
        let words = words::split(&line)?;
        match words.first().and_then(|word| word.to_str()) {
            Some("watch") if words.len() == 1 && *preset == Preset::default() => {
                tell(format_args!("Invalid command {shown} (command type or key is not provided)"));
            }
            Some("watch") => {
                let args = parse(&words)?.with_words(&words);
                let request = match args.request(preset) {
                    Ok(request) => request,
                    // As in etcdctl, a wrong number of arguments is fatal, while other invalid
                    // lines are only reported.
                    Err(failure) if args.command.is_empty() && failure.cause != Cause::Conflict => {
                        return Err(failure);
                    }
                    Err(failure) => {
                        tell(format_args!("Invalid command {shown} ({failure})"));
                        continue;
                    }
                };
                let mut watch = Watch::new(session.clone(), request);
                let mut asked = ask.subscribe();
                watches.spawn(async move {
                    loop {
                        let heard = tokio::select! {
                            heard = watch.next() => heard,
                            _ = asked.recv() => {
                                watch.ask_progress();
                                continue;
                            }
                        };
                        if !print(heard, printer, &args.command).await? {
                            return Ok(());
                        }
                    }
                });
            }
            // Sending fails if there is no watch, and the request is then dropped.
            Some("progress") => drop(ask.send(())),
            Some(_) => tell(format_args!("Invalid command {shown} (only support watch)")),
            None => tell(format_args!("Invalid command: {shown} (watch and progress supported)")),
        }
    }
}
