//! The completion script for the whole program. A shell has one script for each program name, so
//! `ctl completion` and `utl completion` both print this one.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgAction, Command, ValueHint};
use quorate_config::Config;
use quorate_config::flags::FLAGS;

/// Prints the script if `args`, which exclude the binary's name, ask for it.
pub(crate) fn run(args: &[OsString]) -> Option<ExitCode> {
    let [tool, word, shell] = args else { return None };
    if (tool != "ctl" && tool != "utl") || word != "completion" {
        return None;
    }
    let script = quorate_ctl::completion(program(), "quorate", shell.to_str()?, &[])?;
    Some(ExitCode::from(u8::from(std::io::stdout().write_all(&script).is_err())))
}

fn program() -> Command {
    let tools = [
        Command::new("serve").args(member_flags()).disable_help_flag(true),
        Command::new("local-cluster").args(flags_in(crate::local_cluster::USAGE)),
        crate::config_command::command().name("config"),
        quorate_init::init_command().name("init"),
        quorate_init::cert_command().name("cert"),
        quorate_rehearse::command().name("rehearse"),
        engine_built_in::list::command().name("engines"),
        quorate_bench::command().name("bench"),
        quorate_ctl::completed_command().name("ctl"),
        quorate_ctl::console_command().name("console"),
        quorate_utl::completed_command().name("utl"),
    ];
    let proxies = quorate_proxy::command();
    let tools = tools.into_iter().chain(proxies.get_subcommands().cloned());
    let version = Arg::new("version").long("version").action(ArgAction::SetTrue);
    let root = Command::new("quorate").args(member_flags()).arg(version);
    // This setting of clap also reaches all subcommands.
    root.subcommands(tools.map(|tool| visible(&tool))).disable_help_subcommand(true)
}

/// The generators would also offer the commands that `--help` hides.
fn visible(command: &Command) -> Command {
    let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
    let has_help = command.get_arguments().any(|arg| arg.get_long() == Some("help"));
    Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .disable_help_flag(has_help || command.is_disable_help_flag_set())
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(subcommands.map(visible))
}

fn member_flags() -> impl Iterator<Item = Arg> {
    let mut config = Config::default();
    let settings = FLAGS.iter().filter(|flag| flag.name != "version");
    settings.map(move |flag| {
        let summary = flag.help.split_terminator(". ").next().unwrap_or_default();
        let arg = Arg::new(flag.name).long(flag.name).help(summary);
        match (flag.slot)(&mut config).value_name() {
            "" => arg.action(ArgAction::SetTrue),
            value if value == "<path>" || flag.name == "config-file" => {
                arg.value_hint(ValueHint::AnyPath)
            }
            _ => arg.value_hint(ValueHint::Other),
        }
    })
}

/// The flags with a value that a help text lists.
fn flags_in(usage: &'static str) -> impl Iterator<Item = Arg> {
    let names = usage.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next());
    names.map(|name| Arg::new(name).long(name))
}
