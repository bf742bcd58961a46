//! Takes the member that a restore makes from its configuration file.

use std::path::PathBuf;

use engine_api::Options;
use engine_built_in::BuiltIn;
use engine_shared::compression;
use quorate_config::{Config, Loaded, Surroundings, Url, examine};

use crate::arguments::{DEFAULT_CLUSTER, DEFAULT_NAME, DEFAULT_TOKEN, MemberArgs};
use crate::error::UtlError;

pub const STORE_VARIABLE: &str = "QUORATE_BACKUP_TO";

pub struct MemberFile {
    path: PathBuf,
    pub config: Box<Config>,
}

impl MemberFile {
    /// Reads `--config-file`, if it is given, as the member's start does.
    pub fn of(given: &MemberArgs) -> Result<Option<Self>, UtlError> {
        let Some(path) = given.config_file.clone() else { return Ok(None) };
        let mut surroundings = Surroundings::of_process();
        surroundings.default_host = &|| Err("a restore needs the URLs in the file".to_owned());
        // A variable must not silently replace the file's store.
        surroundings.env.remove(STORE_VARIABLE);
        let flag = format!("--config-file={}", path.display());
        let refused = |what: String| UtlError::Refused(format!("--config-file: {what}"));
        let (Loaded { config, origins, .. }, faults) = examine(&[flag], &surroundings);
        if let Some(error) = faults.first() {
            return Err(refused(error.to_string()));
        }
        let config = Box::new(config);
        let (path_shown, name) = (path.display(), &config.member.name);
        if !origins.contains_key("name") && !origins.contains_key("data-dir") {
            return Err(refused(format!(
                "{path_shown} has neither `name` nor `data-dir`: give the file with which the member starts"
            )));
        }
        if given.name != DEFAULT_NAME && given.name != *name {
            return Err(refused(format!(
                "{path_shown} is the file of member {name}, and not of {}: run the command on that member's machine, \
                 or name its file",
                given.name
            )));
        }
        Ok(Some(MemberFile { path, config }))
    }

    /// The file's member. `--initial-cluster` and its token outrank the file, because the file of a
    /// member that has joined later may name other members.
    pub fn member(&self, given: &MemberArgs) -> MemberArgs {
        let Config { member, cluster, .. } = &*self.config;
        let initial = cluster.initial.iter().flat_map(|(name, urls)| {
            urls.iter().map(move |url| format!("{name}={}", url.as_str()))
        });
        let urls = Vec::from_iter(cluster.advertise_peer_urls.iter().map(Url::as_str));
        let or = |flag: &String, default, own| if flag == default { own } else { flag.clone() };
        MemberArgs {
            config_file: given.config_file.clone(),
            data_dir: Some(member.data_dir.clone()),
            wal_dir: member.wal_dir.clone(),
            name: member.name.clone(),
            initial_cluster: or(
                &given.initial_cluster,
                DEFAULT_CLUSTER,
                Vec::from_iter(initial).join(","),
            ),
            initial_cluster_token: or(
                &given.initial_cluster_token,
                DEFAULT_TOKEN,
                cluster.token.clone(),
            ),
            initial_advertise_peer_urls: urls.join(","),
        }
    }

    /// The engine that the file names, or that its engine options imply.
    pub fn engine(&self) -> Option<&'static BuiltIn> {
        let Config { given, storage, .. } = &*self.config;
        (!given.engine.is_empty() || !storage.engine_options.is_empty()).then_some(storage.engine)
    }

    /// Returns a note if the lost directory may have had another engine or compression.
    pub fn note(&self, engine: &BuiltIn, options: &Options) -> Option<String> {
        let own = Options::new(engine.about, &self.config.storage.engine_options).ok();
        let has_compression =
            !engine.can_compress() || own.is_some_and(|own| compression::chosen(&own).is_some());
        (self.config.given.engine.is_empty() || !has_compression).then(|| {
            format!(
                "note: the member gets {}. {} does not say both engine and compression, so set them there and restore \
                 again if it had others",
                engine_in_words(engine, options),
                self.path.display()
            )
        })
    }
}

pub fn engine_in_words(engine: &BuiltIn, options: &Options) -> String {
    let with = if engine.compresses_new(options) { "with" } else { "without" };
    format!("the engine {} {with} compression", engine.name())
}
