//! Reads the member's settings, and finds out whether Quorate would start with them.

pub mod address;
mod env_file;
mod manifest;
mod membership;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use engine_api::Options;
use quorate_config::{Asked, Config, LogOutput, Notice, Surroundings, yaml};
use quorate_health::{Cluster, Member};
use quorate_storage::FileError;

use crate::Cli;
use crate::context::Context;
use crate::report::{Stop, failed, not_made};

/// The member's flags and variables.
#[derive(Default, Debug)]
pub struct Invocation {
    pub flags: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// Warnings about the files that the settings were read from.
    warnings: Vec<String>,
}

impl Invocation {
    /// Adds a command line, without the program's name if that comes first.
    fn add_flags(&mut self, words: &[String]) {
        let has_program = words.first().is_some_and(|word| !word.starts_with('-'));
        self.flags.extend_from_slice(&words[usize::from(has_program)..]);
    }

    fn add_file(
        &mut self,
        path: &Path,
        add: fn(&str, &mut Self) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let bytes = std::fs::read(path).map_err(FileError::at("read", path))?;
        let added = yaml::decode(&bytes).map_err(Stop::from).and_then(|text| add(&text, self));
        added.map_err(|stop| stop.within(path.display()))
    }
}

/// Where etcd keeps its files.
pub struct Directories {
    pub data: PathBuf,
    pub wal: PathBuf,
}

impl Directories {
    pub fn of(cli: &Cli, settings: Option<&Settings>) -> Option<Self> {
        let member = settings.map(|settings| &settings.config.member);
        let data = cli.data_dir.clone().or(member.map(|member| member.data_dir.clone()))?;
        let wal = member.and_then(|member| member.wal_dir.clone());
        Some(Directories { wal: wal.unwrap_or_else(|| data.join("member/wal")), data })
    }
}

pub struct Settings {
    pub invocation: Invocation,
    pub config: Box<Config>,
    pub warnings: Vec<String>,
    /// Whether the member advertises the address of its default route.
    looks_up_host: bool,
}

impl Settings {
    /// Loads the member's settings. The environment of this process is ignored.
    pub fn load(cli: &Cli) -> Result<Self, Stop> {
        let mut invocation = Invocation::default();
        if let Some(path) = &cli.manifest {
            invocation.add_file(path, manifest::add)?;
        }
        if let Some(path) = &cli.env_file {
            invocation.add_file(path, env_file::add)?;
        }
        invocation.add_flags(&cli.member_flags);
        let config_file = cli.config_file.iter();
        invocation.flags.extend(config_file.map(|it| format!("--config-file={}", it.display())));
        // An environment file with only comments, as Debian ships it, is valid and means the
        // defaults.
        if invocation.flags.is_empty() && cli.env_file.is_none() && cli.manifest.is_none() {
            return Err(not_made(
                "no settings: give the member's flags after --, or --config-file, --env-file or --manifest",
            ));
        }
        let default_host = &|| Err("not looked up in a rehearsal".to_owned());
        let surroundings = Surroundings { env: invocation.env.clone(), default_host };
        let mut notices = Vec::new();
        // The swapped member holds the version, so no warning may recommend a setting that the old
        // etcd would reject.
        let flags = [&["--hold-cluster-version".to_owned()], &invocation.flags[..]].concat();
        let asked = quorate_config::load(&flags, &surroundings, &mut notices);
        let Asked::Serve(config) = asked.map_err(|error| refused(error.into()))? else {
            return Err(failed("these flags ask for the help or the version, and start no member"));
        };
        // A unit may set these two itself, as Debian's does. The rehearsal finds the member by its
        // directory.
        notices.retain(|notice| match notice {
            Notice::DefaultDataDir { .. } => cli.data_dir.is_none(),
            Notice::DefaultName { .. } => cli.env_file.is_none(),
            _ => true,
        });
        let warnings = notices.iter().filter(|notice| notice.is_warning()).map(describe);
        let warnings = invocation.warnings.iter().cloned().chain(warnings);
        let warnings = warnings.chain(config.warnings.iter().cloned()).collect();
        let looks_up_host = notices.iter().any(|it| matches!(it, Notice::NoDefaultHost { .. }));
        Ok(Settings { invocation, config, warnings, looks_up_host })
    }

    /// Checks that Quorate would start with these settings. `running` is the member that they
    /// should belong to, with its cluster.
    pub fn check(
        &self,
        running: Option<(&Member, &Cluster)>,
        scratch: &Path,
        context: &Context,
    ) -> Result<String, Stop> {
        let config = &match running {
            Some((member, _)) => membership::compare(&self.config, self.looks_up_host, member)?,
            None => (*self.config).clone(),
        };
        let bbolt = engine_built_in::etcds().expect("bbolt is built in");
        if !config.given.engine.is_empty() && config.storage.engine != bbolt {
            return Err(refused(failed("etcd's directory has the engine bbolt: drop --engine")));
        }
        Options::new(bbolt.about, &config.storage.engine_options)
            .map_err(|it| refused(it.into()))?;
        let faults = (context.daemon.check)(config, scratch)
            .map_err(|reason| unreadable(config).unwrap_or_else(|| refused(failed(reason))))?;
        if !faults.is_empty() {
            return Err(failed(faults.join("; ")));
        }
        check_log_outputs(config)?;
        if config.cluster.force_new {
            return Err(failed("--force-new-cluster would remove all other members at the swap"));
        }
        let dials =
            running.map(|(_, cluster)| membership::dial_peers(config, cluster, scratch, context));
        let handshakes = dials.transpose()?;
        if config.backup().is_some() || config.audit().is_some() {
            return Err(not_made(
                "the settings are valid, but backup and audit log were not opened",
            ));
        }
        let accepted = "Quorate accepts the settings, certificates and keys";
        Ok(match running.zip(handshakes) {
            None => format!("{accepted}. They were not compared with a running member"),
            Some(((member, _), 0)) => format!("{accepted} of {}", member.called()),
            Some(((member, _), _)) => {
                format!("{accepted} of {}, and each peer URL accepts them", member.called())
            }
        })
    }
}

/// Checks that the directories of log files exist. Relative paths are skipped, because the member's
/// working directory is unknown.
fn check_log_outputs(config: &Config) -> Result<(), Stop> {
    for output in &config.log.outputs {
        if let LogOutput::File(path) = output
            && let Some(dir) = path.parent().filter(|dir| dir.is_absolute())
            && matches!(dir.try_exists(), Ok(false))
        {
            return Err(refused(failed(format!(
                "--log-outputs: there is no directory {}",
                dir.display()
            ))));
        }
    }
    Ok(())
}

/// Reports a TLS file that this process cannot read, but that the member may be able to.
fn unreadable(config: &Config) -> Option<Stop> {
    let mut files = [&config.client_tls, &config.peer_tls].into_iter().flat_map(|tls| {
        [
            &tls.cert_file,
            &tls.key_file,
            &tls.client_cert_file,
            &tls.client_key_file,
            &tls.trusted_ca_file,
            &tls.crl_file,
        ]
    });
    files.find_map(|file| {
        let error = std::fs::File::open(file).err().filter(|_| !file.as_os_str().is_empty())?;
        (error.kind() == ErrorKind::PermissionDenied || file.is_relative()).then(|| {
            let advice = "run the rehearsal as etcd's user, in its working directory";
            not_made(format!("{}: {error}; {advice}", file.display()))
        })
    })
}

fn refused(stop: Stop) -> Stop {
    stop.within("Quorate would not start")
}

/// Formats a notice, adding the key or variable name that a log line would carry in a separate
/// field.
fn describe(notice: &Notice) -> String {
    match notice {
        Notice::KeyUnknown { place, .. } => format!("{}: {notice}", place.key),
        Notice::VariableUnknown { name } => format!("{name}: {notice}"),
        _ => notice.to_string(),
    }
}
