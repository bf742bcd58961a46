//! `quorate config`: checks a configuration file, or prints the settings that it gives.

use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use quorate_backup::store::Location;
use quorate_config::flags::{FLAGS, Flag, Group};
use quorate_config::{Config, Loaded, Surroundings};
use quorate_flags::amount::counted;
use quorate_flags::command::{prepare, with_rules};

use crate::daemon::preflight::{self, Fault};

const BESIDE: &str = "Quorate's own flags and QUORATE_ variables count as they do at a start.";

fn own_flags() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().filter(|flag| flag.group == Group::Own)
}

/// The definition of the command line.
pub fn command() -> Command {
    let with_file = |name| {
        let flags = own_flags().map(|flag| {
            let arg = Arg::new(flag.name).long(flag.name).hide(true);
            let is_switch = (flag.slot)(&mut Config::default()).is_bool();
            if is_switch { arg.action(ArgAction::SetTrue) } else { arg }
        });
        let file = Arg::new("FILE").required(true).value_hint(ValueHint::FilePath);
        Command::new(name).arg(file.help("The member's configuration file")).args(flags)
    };
    let check = with_file("check")
        .about("Lists all that a start would refuse or warn of")
        .long_about(format!(
            "Lists all that a start would refuse or warn of, and then exits with 1.\n\n\
             Run it on the member's machine, as the member's user and with its environment. It \
             changes nothing, and the member may be running. {BESIDE}"
        ))
        .arg(Arg::new("allow-warnings").long("allow-warnings").action(ArgAction::SetTrue).help(
            "Exit with 0 if there are only warnings, which stop neither a start nor a reload",
        ));
    let show = with_file("show")
        .about("Prints the settings in force, as a configuration file")
        .long_about(format!(
            "Prints the settings in force, as a configuration file.\n\n\
             Each given setting has its source, and all others are comments. Secrets are masked. \
             {BESIDE}"
        ));
    let root =
        Command::new("quorate config").about("Checks and explains a member's configuration file");
    with_rules(
        root.subcommands([check, show]).subcommand_required(true).arg_required_else_help(true),
    )
}

/// Runs the command with the arguments that follow `config`.
pub(crate) fn run(args: &[String]) -> ExitCode {
    let root = command().no_binary_name(true).bin_name("quorate config");
    let words = prepare(&root, args).1;
    let matches = match root.try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) => {
            error.print().ok();
            return ExitCode::from(u8::from(error.use_stderr()));
        }
    };
    let (name, given) = matches.subcommand().expect("a subcommand is required");
    let file: &String = given.get_one("FILE").expect("it is required");
    if file.is_empty() {
        eprintln!("error: FILE is empty: name the configuration file");
        return ExitCode::FAILURE;
    }
    let args = member_args(file, given);
    // The clients of object stores and of the tracer are made for a runtime.
    let (text, has_passed) = actix::System::new().block_on(async {
        match name {
            "check" => check(file, &args, given.get_one("allow-warnings") == Some(&true)),
            _ => show(&args),
        }
    });
    let is_written = std::io::stdout().write_all(text.as_bytes()).is_ok();
    ExitCode::from(u8::from(!(has_passed && is_written)))
}

/// The arguments of a start with the same file and flags.
fn member_args(file: &str, given: &ArgMatches) -> Vec<String> {
    let is_given = |flag: &&Flag| {
        given.value_source(flag.name) == Some(clap::parser::ValueSource::CommandLine)
    };
    let flags = own_flags().filter(is_given).filter_map(|flag| {
        let value = given.get_raw(flag.name)?.next_back()?;
        Some(format!("--{}={}", flag.name, value.display()))
    });
    flags.chain([format!("--config-file={file}")]).collect()
}

fn line(fault: &Fault) -> String {
    format!("{}: {fault}\n", if fault.is_error { "error" } else { "warning" })
}

fn check(file: &str, args: &[String], allows_warnings: bool) -> (String, bool) {
    let (_, faults) = preflight::examine(args, &Surroundings::of_process());
    let errors = faults.iter().filter(|fault| fault.is_error).count() as u64;
    let warnings = faults.len() as u64 - errors;
    let verdict = match faults.is_empty() {
        true => format!("{file} is valid\n"),
        false => format!(
            "{file} has {} and {}\n",
            counted(errors, "error"),
            counted(warnings, "warning")
        ),
    };
    let text = faults.iter().map(line).chain([verdict]).collect();
    (text, errors == 0 && (warnings == 0 || allows_warnings))
}

fn show(args: &[String]) -> (String, bool) {
    let (mut loaded, errors) = quorate_config::examine(args, &Surroundings::of_process());
    if !errors.is_empty() {
        errors.into_iter().for_each(|error| eprint!("{}", line(&error.into())));
        return (String::new(), false);
    }
    fill_in(&mut loaded);
    // A start refuses these settings if they hold a secret.
    let (to, key) = (&loaded.config.backup.to, &loaded.config.backup.public_key);
    let masked = [
        to.parse::<Location>().is_err().then_some("backup-to"),
        quorate_backup::keys::PublicKey::of_setting(key).is_err().then_some("backup-public-key"),
    ];
    (loaded.show(&Vec::from_iter(masked.into_iter().flatten())), true)
}

/// Puts what the member would choose in the place of settings that leave the choice to it.
fn fill_in(Loaded { config, origins, .. }: &mut Loaded) {
    if !origins.contains_key("engine")
        && let Ok(engine) = preflight::engine_of(config)
    {
        config.given.engine = engine.name().to_owned();
    }
    if !origins.contains_key("data-dir") {
        config.given.data_dir = config.member.data_dir.clone();
    }
    config.enable_console = config.console();
}
