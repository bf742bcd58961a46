//! Dispatches the command line to one of the binary's programs, and determines the exit code.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use quorate_config::flags::shown_args;
use quorate_config::{Config, ConfigError, Notice, Reload, Surroundings, Telling, help};
use quorate_telemetry::logging::{self, LogError, Logging};

pub use quorate_core::cluster::membership::{ETCD_VERSION, server_version};

/// The program that the command line selects.
#[derive(PartialEq, Eq, Debug)]
pub enum Program<'a> {
    /// A member, with these flags.
    Serve(&'a [String]),
    /// The check of a configuration file, with these arguments.
    Config(&'a [String]),
    /// The writer of a secure cluster's files, with these arguments.
    Init(&'a [String]),
    /// The issuer of certificates, with these arguments.
    Cert(&'a [String]),
    /// The web console for any cluster, with these arguments.
    Console(&'a [String]),
    /// The rehearsal of the move from etcd, with these arguments.
    Rehearse(&'a [String]),
    /// The benchmark, with these arguments.
    Bench(&'a [String]),
    /// A cluster on this machine, with these arguments.
    LocalCluster(&'a [String]),
    /// The list of engines, with these arguments.
    Engines(&'a [String]),
    /// The API client (`ctl`), with these arguments.
    Ctl(&'a [String]),
    /// A proxy (`gateway` or `grpc-proxy`), with its name and arguments.
    Proxy(&'a [String]),
    /// The tools for data directories and backups, with these arguments.
    Utl(&'a [String]),
    /// An etcd tool that the binary was invoked as through a link, with the tool's name and
    /// arguments.
    Linked(&'a str, &'a [String]),
    /// A word that looks like a subcommand, but exists only as a flag: `proxy`.
    Other(&'a str),
}

/// Returns the program that `args` select. `args` exclude the binary's own name. If they do not
/// start with a program name, they are the flags of a member.
pub fn program(args: &[String]) -> Program<'_> {
    match args.first().map(String::as_str) {
        Some("serve") => Program::Serve(&args[1..]),
        Some("config") => Program::Config(&args[1..]),
        Some("init") => Program::Init(&args[1..]),
        Some("cert") => Program::Cert(&args[1..]),
        Some("console") => Program::Console(&args[1..]),
        Some("rehearse") => Program::Rehearse(&args[1..]),
        Some("bench") => Program::Bench(&args[1..]),
        Some("local-cluster") => Program::LocalCluster(&args[1..]),
        Some("engines") => Program::Engines(&args[1..]),
        Some("ctl") => Program::Ctl(&args[1..]),
        Some("utl") => Program::Utl(&args[1..]),
        Some("gateway" | "grpc-proxy") => Program::Proxy(args),
        Some(name @ "proxy") => Program::Other(name),
        // As in etcd, any other word is a misplaced argument of the member.
        _ => Program::Serve(args),
    }
}

/// Runs the API client if `args` select it: with `ctl` or `console`, or through a link named
/// `etcdctl`. Takes `OsString`s because keys and values need not be UTF-8. `args` start with the
/// binary's own name.
pub fn run_ctl(args: &[OsString]) -> Option<ExitCode> {
    let (own, rest) = args.split_first()?;
    let name = Path::new(own).file_name()?;
    let is_link = name == "etcdctl" || name.to_str().is_some_and(quorate_utl::is_link);
    if !is_link && let Some(code) = crate::completion::run(rest) {
        return Some(code);
    }
    let (program, rest) = match rest {
        _ if name == "etcdctl" => ("etcdctl", rest),
        [first, rest @ ..] if first == "console" && !is_link => {
            end_by_signals();
            return Some(quorate_ctl::run_console(rest));
        }
        [first, rest @ ..] if first == "ctl" => ("quorate ctl", rest),
        _ => return None,
    };
    end_by_signals();
    let utl: quorate_ctl::Utl = match program {
        "etcdctl" => |args| quorate_utl::run_as("etcdctl", args),
        _ => quorate_utl::run,
    };
    Some(quorate_ctl::run(program, rest.to_vec(), utl))
}

/// Returns the program that the full command line selects: an etcd tool if the binary was invoked
/// through a link with that name, and otherwise the result of [`program`].
pub fn called(args: &[String]) -> Program<'_> {
    let (own, rest) = args.split_first().map_or(("", args), |(own, rest)| (&**own, rest));
    let name = own.rsplit('/').next().unwrap_or(own);
    if quorate_utl::is_link(name) { Program::Linked(name, rest) } else { program(rest) }
}

/// Runs the program that `args` select. `args` start with the binary's own name. `serve` runs a
/// member until it exits.
///
/// Exit codes are etcd's: 2 for a command line that cannot be parsed, 1 for an invalid
/// configuration, and otherwise the exit code of `serve`.
pub fn run(args: &[String], serve: fn(Config, Logging) -> ExitCode) -> ExitCode {
    run_raw(&Vec::from_iter(args.iter().map(OsString::from)), serve)
}

/// As [`run`], for arguments that need not be UTF-8. The programs that take keys get these bytes,
/// and the others refuse them.
#[doc(hidden)]
pub fn run_raw(raw: &[OsString], serve: fn(Config, Logging) -> ExitCode) -> ExitCode {
    end_by_signals();
    let args = &Vec::from_iter(raw.iter().map(|arg| arg.to_string_lossy().into_owned()));
    let program = called(args);
    if !matches!(program, Program::Proxy(_))
        && let Some(at) = raw.iter().skip(1).position(|arg| arg.to_str().is_none())
    {
        // The argument is not shown, since it may be a password.
        let text = format!("argument {} is not UTF-8: rename what it names\n", at + 1);
        say(std::io::stderr(), &text);
        return ExitCode::from(2);
    }
    match program {
        Program::Console(args) => {
            quorate_ctl::run_console(&Vec::from_iter(args.iter().map(OsString::from)))
        }
        Program::Rehearse(args) => quorate_rehearse::run(args, crate::daemon::DRY_RUN),
        Program::Config(args) => crate::config_command::run(args),
        Program::Init(args) => quorate_init::run_init(args),
        Program::Cert(args) => quorate_init::run_cert(args),
        Program::Serve(flags) => {
            answer_first_word(args, serve).unwrap_or_else(|| start(args, flags, serve))
        }
        Program::Bench(args) => quorate_bench::run(args.iter().map(Into::into)),
        Program::LocalCluster(args) => crate::local_cluster::run(args),
        Program::Engines(args) => engine_built_in::list::run(args),
        Program::Ctl(args) => {
            let args = args.iter().map(OsString::from).collect();
            quorate_ctl::run("quorate ctl", args, quorate_utl::run)
        }
        Program::Utl(args) => quorate_utl::run(args),
        Program::Proxy(_) => proxy(args, raw),
        Program::Linked(name, args) => quorate_utl::run_as(name, args),
        Program::Other(name) => {
            let text = format!("there is no program {name}: use quorate --proxy=on\n");
            say(std::io::stderr(), &text);
            ExitCode::from(1)
        }
    }
}

/// Handles `help` and `version`, and prints a hint for a command that lacks its `ctl` or `utl`
/// prefix.
fn answer_first_word(args: &[String], serve: fn(Config, Logging) -> ExitCode) -> Option<ExitCode> {
    let [own, word, rest @ ..] = args else { return None };
    if is_called_etcd(args) || word.starts_with('-') {
        return None;
    }
    match word.as_str() {
        "serve" => None,
        "help" => {
            // Flags are not passed on: one could consume `--help` as its value, and the program
            // would run.
            let topic = rest.first().filter(|topic| !topic.starts_with('-'));
            let words = [own].into_iter().chain(topic).cloned().chain(["--help".to_owned()]);
            Some(run(&Vec::from_iter(words), serve))
        }
        "version" => {
            say(std::io::stdout(), &versions());
            Some(ExitCode::SUCCESS)
        }
        _ => {
            let tools = [("ctl", quorate_ctl::command()), ("utl", quorate_utl::command())];
            let meant: Vec<_> = tools
                .iter()
                .filter(|(_, commands)| commands.find_subcommand(word).is_some())
                .map(|(tool, _)| format!("`quorate {tool} {word}`"))
                .collect();
            if meant.is_empty() {
                return None;
            }
            let text = format!("quorate has no command {word:?}: use {}\n", meant.join(" or "));
            say(std::io::stderr(), &text);
            Some(ExitCode::FAILURE)
        }
    }
}

/// Makes signals terminate this process from the start, even if it is PID 1.
fn end_by_signals() {
    // Even if this fails, the process can still be killed.
    crate::signals::end_first_process().ok();
}

fn start(args: &[String], flags: &[String], serve: fn(Config, Logging) -> ExitCode) -> ExitCode {
    let (loaded, faults) = quorate_config::examine(flags, &Surroundings::of_process());
    let (mut config, notices) = (loaded.config.clone(), loaded.notices.clone());
    if let Some(error) = faults.first() {
        return refuse(args, error, &notices);
    }
    if config.given.help {
        say(std::io::stderr(), help::USAGE);
        say(std::io::stdout(), &help::help());
        return ExitCode::SUCCESS;
    }
    if config.given.version {
        say(std::io::stdout(), &versions());
        return ExitCode::SUCCESS;
    }
    config.is_called_etcd = is_called_etcd(args);
    if loaded.file().is_some() {
        config.reload = Some(Reload { args: flags.to_vec(), loaded }.into());
    }
    let logging = match install_log(args, &config) {
        Ok(logging) => logging,
        Err(error) => {
            say(std::io::stderr(), &format!("{error}\n"));
            return ExitCode::from(1);
        }
    };
    notices.iter().for_each(Notice::log);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    log_args(args);
    serve(config, logging)
}

/// Runs a proxy. It logs to stderr in a member's format, and ignores log settings in the
/// environment.
fn proxy(args: &[String], raw: &[OsString]) -> ExitCode {
    let program = match quorate_proxy::Program::parse(raw) {
        Ok(program) => program,
        Err(refusal) if refusal.is_help => {
            say(std::io::stdout(), &refusal.text);
            return ExitCode::SUCCESS;
        }
        Err(refusal) => {
            say(std::io::stderr(), &refusal.text);
            return ExitCode::FAILURE;
        }
    };
    let mut log = Config::default().log;
    if program.is_verbose() {
        log.level = quorate_config::LogLevel::Debug;
    }
    let greeting = format!(
        "Point clients to {} (Quorate {} {})\n",
        program.address(),
        args.get(1).map_or("", String::as_str),
        env!("CARGO_PKG_VERSION"),
    );
    let installed = match is_called_etcd(args) {
        true => Logging::install(&log),
        false => Logging::install_for_people(&log, &greeting),
    };
    if let Err(error) = installed {
        say(std::io::stderr(), &format!("{error}\n"));
        return ExitCode::FAILURE;
    }
    log_args(args);
    program.run(crate::daemon::notify_ready)
}

/// Installs the logger. Output to a terminal is human-readable, unless the configuration sets a
/// format.
fn install_log(args: &[String], config: &Config) -> Result<Logging, LogError> {
    if is_called_etcd(args) || !config.given.log_format.is_empty() {
        return Logging::install(&config.log);
    }
    let mut greeting = format!(
        "Point clients to {} (Quorate {}, data in {})\n",
        quorate_config::url::join(&config.cluster.advertise_client_urls),
        env!("CARGO_PKG_VERSION"),
        config.member.data_dir.display()
    );
    if let Some(url) =
        console_url(config).filter(|_| config.proxy.mode == quorate_config::ProxyMode::Off)
    {
        greeting += &format!("The console is at {url}\n");
    }
    Logging::install_for_people(&config.log, &greeting)
}

/// Returns the console's URL for a browser on this machine, or `None` if the console is disabled or
/// listens only on Unix sockets.
fn console_url(config: &Config) -> Option<String> {
    let listen = &config.listen;
    let urls =
        [&listen.client_http_urls, &listen.client_urls].into_iter().find(|it| !it.is_empty())?;
    let url = urls.iter().find(|url| !url.scheme().is_unix()).filter(|_| config.console())?;
    let scheme = if url.scheme().is_tls() { "https" } else { "http" };
    Some(match url.ip() {
        Some(ip) if ip.is_unspecified() => format!("{scheme}://localhost:{}/console/", url.port()),
        _ => format!("{scheme}://{}/console/", url.host()),
    })
}

/// Whether the binary was invoked as `etcd`, in which case its output has to look like etcd's.
fn is_called_etcd(args: &[String]) -> bool {
    args.first().is_some_and(|path| Path::new(path).file_name() == Some("etcd".as_ref()))
}

fn log_args(args: &[String]) {
    tracing::info!(args = logging::list(shown_args(args)).value(), "Running: ");
}

/// Reports why a configuration is rejected, and returns the exit code.
fn refuse(args: &[String], error: &ConfigError, notices: &[Notice]) -> ExitCode {
    match error.telling() {
        Telling::Usage => say(std::io::stderr(), &format!("{error}\n{}", help::USAGE)),
        Telling::Plain => say(std::io::stderr(), &format!("{error}\n")),
        Telling::Fatal | Telling::Verify | Telling::Panic => {
            // The log settings themselves may be wrong, so the default log is used.
            let log = Config::default().log;
            let installed = match is_called_etcd(args) {
                true => Logging::install(&log),
                false => Logging::install_for_people(&log, ""),
            };
            if let Err(error) = installed {
                say(std::io::stderr(), &format!("{error}\n"));
            }
            notices.iter().for_each(Notice::log);
            match error {
                ConfigError::Shadowed(variable) => {
                    quorate_telemetry::fatal!(
                        { "environment-variable" = variable },
                        "conflicting environment variable is shadowed by corresponding \
                         command-line flag (either unset environment variable or disable flag)"
                    );
                }
                _ if error.telling() == Telling::Panic => {
                    tracing::error!(target: logging::PANIC, %error, "failed to set up logging");
                }
                _ => {
                    log_args(args);
                    tracing::warn!(%error, "failed to verify flags");
                }
            }
        }
    }
    ExitCode::from(error.exit_code())
}

/// Returns the output of `--version`. The first line matches etcd's, because scripts parse the
/// version from it.
pub fn versions() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nquorate Version: {}\netcd API Version: {ETCD_VERSION}\n\
         Rust Version: {} or newer\nOS/Arch: {}/{}\nGit SHA: {}\n",
        env!("CARGO_PKG_VERSION"),
        env!("CARGO_PKG_RUST_VERSION"),
        std::env::consts::OS,
        std::env::consts::ARCH,
        env!("BUILD_COMMIT"),
    )
}

/// Writes to a standard stream, ignoring errors such as a closed pipe.
fn say(mut stream: impl Write, text: &str) {
    let _ = stream.write_all(text.as_bytes());
    let _ = stream.flush();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_word_names_the_program() {
        let args = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
        let flags = args(&["--name", "a"]);
        assert_eq!(program(&flags), Program::Serve(&flags));
        let words = args(&["serve", "--name", "a"]);
        assert_eq!(program(&words), Program::Serve(&flags));
        assert_eq!(program(&[]), Program::Serve(&[]));
        let words = args(&["gateway", "start"]);
        assert_eq!(program(&words), Program::Proxy(&words));
        let words = args(&["local-cluster", "--name", "a"]);
        assert_eq!(program(&words), Program::LocalCluster(&flags));
        let words = args(&["utl", "--name", "a"]);
        assert_eq!(program(&words), Program::Utl(&flags));
        assert_eq!(program(&args(&["engines"])), Program::Engines(&[]));
        let words = args(&["ctl", "--name", "a"]);
        assert_eq!(program(&words), Program::Ctl(&flags));
        let words = args(&["--name", "serve"]);
        assert_eq!(program(&words), Program::Serve(&words));
    }

    #[test]
    fn a_link_names_the_program_too() {
        let args = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
        let words = args(&["/usr/bin/etcdutl", "version"]);
        assert_eq!(called(&words), Program::Linked("etcdutl", &words[1..]));
        let words = args(&["etcd-dump-db"]);
        assert_eq!(called(&words), Program::Linked("etcd-dump-db", &[]));
        let words = args(&["./etcd", "utl", "version"]);
        assert_eq!(called(&words), Program::Utl(&words[2..]));
        assert_eq!(called(&[]), Program::Serve(&[]));
    }

    #[test]
    fn the_version_of_etcd_is_found_where_scripts_look() {
        let text = versions();
        // grep Version | head -n 1 | cut -d " " -f 3
        let first = text.lines().find(|line| line.contains("Version")).unwrap();
        assert_eq!(first.split(' ').nth(2), Some("3.7.5"));
        assert!(text.starts_with("etcd Version: 3.7.5\n"));
        for name in ["quorate Version", "etcd API Version", "Rust Version", "OS/Arch"] {
            assert!(text.contains(&format!("\n{name}: ")), "{name}");
        }
    }
}
