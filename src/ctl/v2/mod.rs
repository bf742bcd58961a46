//! The commands for the v2 API (`ETCDCTL_API=2`), as etcdctl 3.4 has them: the same arguments,
//! output and exit codes.

mod accounts;
mod cluster;
mod commands;
mod exit;
mod flags;
mod keys;
mod session;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use quorate_client::v2::Exists;

use crate::output::{print, write_text};
use crate::values::at_most;
use accounts::{Access, nothing, single};
use commands::{COMMANDS, Command, GLOBALS};
use exit::{BAD_ARGS, CommandExit, INTERRUPTED, NO_TOPIC};
use flags::ParsedArgs;
use session::Session;

/// Runs the command that `args` name.
pub fn run(args: &[OsString]) -> ExitCode {
    match start(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandExit { code, message }) => {
            // If this fails, there is no place left to report it.
            write_text(std::io::stderr(), message.as_bytes()).ok();
            ExitCode::from(code)
        }
    }
}

fn start(args: &[OsString]) -> Result<(), CommandExit> {
    let args = args.iter().cloned().map(OsString::into_string).collect::<Result<Vec<_>, _>>();
    let args = args.map_err(|arg| keys::no_text(format_args!("the argument {arg:?}")))?;
    let explain = |text: String| Ok::<_, CommandExit>(print(text.as_bytes())?);
    let globals = match flags::parse(GLOBALS, &args) {
        Ok(globals) => globals,
        Err(why) => {
            explain(format!("Incorrect Usage. {why}\n\n{}", commands::overview()))?;
            return Err(CommandExit::with(BAD_ARGS, why));
        }
    };
    if globals.is("version") {
        let version = commands::VERSION;
        return explain(format!("etcdctl version: {version}\nAPI version: 2\n"));
    }
    let (mut path, mut rest) = (String::new(), &globals.words[..]);
    let mut is_help = globals.is("help");
    if let Some((_, topic)) = rest.split_first().filter(|(word, _)| *word == "help" || *word == "h")
    {
        (is_help, rest) = (true, topic);
    }
    let mut found: Option<&Command> = None;
    while let Some((name, behind)) = rest.split_first() {
        let commands = found.map_or(COMMANDS, |group| group.below);
        if commands.is_empty() || name.starts_with('-') {
            break;
        }
        let Some(command) = commands.iter().find(|command| command.name == name) else {
            return Err(CommandExit::with(NO_TOPIC, format_args!("No help topic for '{name}'")));
        };
        path = format!("{path} {name}").trim_start().to_owned();
        (found, rest) = (Some(command), behind);
    }
    let Some(command) = found else { return explain(commands::overview()) };
    let behind = rest.iter().take_while(|arg| *arg != "--");
    let asks = |arg: &String| matches!(&**arg, "--help" | "-help" | "-h" | "--h");
    if is_help || !command.below.is_empty() || behind.into_iter().any(asks) {
        return explain(commands::explain(&path, command));
    }
    let args = match flags::parse_anywhere(command.flags, rest) {
        Ok(args) => args,
        Err(why) => {
            let help = commands::explain(&path, command);
            explain(format!("Incorrect Usage: {why}\n\n{help}"))?;
            return Err(CommandExit::with(BAD_ARGS, why));
        }
    };

    // The commands of groups count their arguments themselves, with etcdctl's messages.
    if !path.contains(' ') {
        at_most(command.words_max(), &args.words)
            .map_err(|failure| CommandExit::error(BAD_ARGS, failure))?;
    }
    let runs_on = matches!(&*path, "watch" | "exec-watch") || args.is("forever");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| CommandExit::with(BAD_ARGS, format_args!("cannot start: {error}")))?;
    let done = runtime.block_on(async {
        tokio::select! {
            done = dispatch(&path, &globals, &args) => done,
            // Ctrl-C is the normal way to end a watch. Any other command is left unfinished.
            _ = tokio::signal::ctrl_c() => match runs_on {
                true => Ok(()),
                false => Err(CommandExit::with(INTERRUPTED, "interrupted")),
            },
        }
    });
    runtime.shutdown_background();
    done
}

async fn dispatch(path: &str, globals: &ParsedArgs, args: &ParsedArgs) -> Result<(), CommandExit> {
    let open = || Session::open(globals, true);
    let refused = |text: &str| Err(CommandExit::with(BAD_ARGS, text));
    match path {
        "backup" => refused(
            "not supported: backup, which copies the data directory of an etcd with the v2 API. Stop the member and copy its \
             directory, or use `etcdctl backup` of etcd 3.4; `quorate ctl snapshot save` saves the keys of the v3 API",
        ),
        "cluster-health" => cluster::health(&Session::open(globals, false).await?, args).await,
        "get" => keys::get(&open().await?, args).await,
        "ls" => keys::ls(&open().await?, args).await,
        "mk" => keys::mk(&open().await?, args).await,
        "mkdir" => keys::directory(&open().await?, args, Exists::No).await,
        "setdir" => keys::directory(&open().await?, args, Exists::Either).await,
        "updatedir" => keys::directory(&open().await?, args, Exists::Yes).await,
        "rm" => keys::remove(&open().await?, args, false).await,
        "rmdir" => keys::remove(&open().await?, args, true).await,
        "set" => keys::set(&open().await?, args).await,
        "update" => keys::update(&open().await?, args).await,
        "watch" => watch::watch(&open().await?, args).await,
        "exec-watch" => watch::exec(&open().await?, args).await,
        "member list" => {
            nothing(args)?;
            cluster::list(&open().await?).await
        }
        "member add" => match &args.words[..] {
            [name, url] => cluster::add(&open().await?, name, url).await,
            _ => refused("Provide a name and a single member peerURL"),
        },
        "member remove" => match &args.words[..] {
            [id] => cluster::remove(&open().await?, id).await,
            _ => refused("Provide a single member ID"),
        },
        "member update" => match &args.words[..] {
            [id, urls] => cluster::update(&open().await?, id, urls).await,
            _ => refused(
                "Provide an ID and a list of comma separated peerURL (0xabcd http://example.com,http://example1.com)",
            ),
        },
        "auth enable" | "auth disable" => {
            nothing(args)?;
            accounts::switch(&open().await?, path == "auth enable").await
        }
        "user list" => {
            nothing(args)?;
            accounts::list(&open().await?, "users", "user").await
        }
        "role list" => {
            nothing(args)?;
            accounts::list(&open().await?, "roles", "role").await
        }
        "user grant" | "user revoke" => {
            let (roles, user) = (accounts::roles(args)?, single(args, "username")?);
            accounts::change_roles(&open().await?, user, &roles, path == "user grant").await
        }
        "role grant" | "role revoke" => {
            let (access, role) = (Access::of(args)?, single(args, "role name")?);
            accounts::change_role(&open().await?, role, &access, path == "role grant").await
        }
        "user add" => {
            let user = single(args, "username")?;
            accounts::add_user(&open().await?, user).await
        }
        "user get" => {
            let user = single(args, "username")?;
            accounts::user(&open().await?, user).await
        }
        "user remove" => {
            let user = single(args, "username")?;
            accounts::remove(&open().await?, "users", user).await
        }
        "user passwd" => {
            let user = single(args, "username")?;
            accounts::set_password(&open().await?, user).await
        }
        "role add" => {
            let role = single(args, "role name")?;
            accounts::add_role(&open().await?, role).await
        }
        "role get" => {
            let role = single(args, "role name")?;
            accounts::role(&open().await?, role).await
        }
        "role remove" => {
            let role = single(args, "role name")?;
            accounts::remove(&open().await?, "roles", role).await
        }
        other => unreachable!("{other} is in the table of commands, and has no function"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that no command reaches the `unreachable!` in `dispatch`. This needs no server.
    #[test]
    fn every_command_has_a_function() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        // An invalid endpoint makes each command fail before it contacts a server.
        let args = ["--endpoints", "ftp://x"].map(str::to_owned);
        let globals = flags::parse(GLOBALS, &args).unwrap();
        let leaves = COMMANDS.iter().flat_map(|command| match command.below {
            [] => vec![command.name.to_owned()],
            below => below.iter().map(|it| format!("{} {}", command.name, it.name)).collect(),
        });
        for path in leaves {
            let ended = runtime.block_on(dispatch(&path, &globals, &ParsedArgs::default()));
            assert_eq!(ended.unwrap_err().code, BAD_ARGS, "{path}");
        }
    }
}
