//! `watch` and `exec-watch`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_client::v2::{Response, Watcher};

use super::exit::{BAD_ARGS, CommandExit, SERVER_ERROR};
use super::flags::ParsedArgs;
use super::keys::{key, show};
use super::session::Session;
use crate::output::{line, listed, tell};

fn watcher(session: &Session, args: &ParsedArgs, key: &str) -> Watcher {
    let after = u64::try_from(args.number("after-index")).unwrap_or_default();
    session.keys().watch(key, args.is("recursive"), after)
}

/// Returns the next change of a key. Changes of directories are passed to `skip` instead.
async fn next(watch: &mut Watcher, skip: fn(&str)) -> Result<Response, CommandExit> {
    loop {
        let response =
            watch.next().await.map_err(|error| CommandExit::call(SERVER_ERROR, &error))?;
        match response.node.as_ref().filter(|node| node.dir) {
            Some(directory) => skip(&directory.key),
            None => return Ok(response),
        }
    }
}

pub async fn watch(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let mut watch = watcher(session, args, key(args)?);
    loop {
        let response = next(&mut watch, |_| {}).await?;
        if args.is("recursive") {
            let key = response.node.as_ref().map_or("", |node| &node.key);
            line(format_args!("[{}] {}", response.action, listed(key)))?;
        }
        show(&response, &session.format)?;
        if !args.is("forever") {
            return Ok(());
        }
    }
}

/// Splits the arguments of `exec-watch` into the key, which may come first or last, and the
/// command. Unless `--` follows the key, the position of an executable decides. If both or neither
/// of the first two words are executables, leading slashes decide.
fn key_and_command(
    args: &ParsedArgs,
    is_program: fn(&str) -> bool,
) -> Option<(&String, &[String])> {
    let words = &args.words;
    let (first, second, last) = (words.first()?, words.get(1)?, words.last()?);
    let is_last = match (is_program(first), is_program(second)) {
        _ if args.separator == Some(1) => false,
        (true, false) => true,
        (false, true) => false,
        // A key may have the name of a program, such as `reboot`, and must never be run.
        (true, true) => first.starts_with('/'),
        (false, false) => last.starts_with('/') && !first.starts_with('/'),
    };
    if is_last { words.split_last() } else { words.split_first() }
}

fn is_program(name: &str) -> bool {
    let is_executable = |path: &Path| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if name.contains('/') {
        return is_executable(Path::new(name));
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    std::env::split_paths(&path).any(|dir| is_executable(&dir.join(name)))
}

/// Spawns a program for each change, without waiting for it to exit.
pub async fn exec(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let Some((key, [program, arguments @ ..])) = key_and_command(args, is_program) else {
        return Err(CommandExit::error(BAD_ARGS, "key and command to exec required"));
    };
    let mut watch = watcher(session, args, key);
    loop {
        let response =
            next(&mut watch, |key| tell(format_args!("Ignored dir {key} change"))).await?;
        let node = response.node.unwrap_or_default();
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .env("ETCD_WATCH_ACTION", response.action)
            .env("ETCD_WATCH_MODIFIED_INDEX", node.modified_index.to_string())
            .env("ETCD_WATCH_KEY", node.key)
            .env("ETCD_WATCH_VALUE", node.value);
        let started = command.spawn();
        let mut child = started.map_err(|error| {
            CommandExit::with(BAD_ARGS, format_args!("exec: {program:?}: {error}"))
        })?;
        // The child has to be reaped, or it remains a zombie.
        std::thread::spawn(move || child.wait());
    }
}
