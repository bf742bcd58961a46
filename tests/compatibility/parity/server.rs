//! The servers that the parity suite compares. Each is a column of the results table.

use std::path::PathBuf;
use std::{env, fs};

use super::program::Api;
use crate::kit::peers;
use crate::kit::rig::program::Program;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Server {
    /// A build of Quorate, with the name of its column.
    Quorate(String),
    Etcd,
}

impl Server {
    pub fn named(name: &str) -> Server {
        if name == "etcd" { Server::Etcd } else { Server::Quorate(name.to_owned()) }
    }

    pub fn name(&self) -> &str {
        match self {
            Server::Quorate(name) => name,
            Server::Etcd => "etcd",
        }
    }

    /// The servers that `PARITY_SERVERS` names.
    pub fn selected() -> Vec<Server> {
        let names = super::listed("PARITY_SERVERS");
        let names = names.unwrap_or_else(|| vec!["etcd".into(), "Quorate".into()]);
        names.iter().map(|name| Server::named(name)).collect()
    }

    /// The servers for which this run or an earlier one has saved something in `folder`.
    pub fn with_folders_in(folder: &str) -> Vec<Server> {
        let entries = fs::read_dir(super::folder().join(folder)).into_iter().flatten().flatten();
        let mut servers: Vec<Server> =
            entries.map(|entry| Server::named(&entry.file_name().to_string_lossy())).collect();
        servers.sort();
        servers
    }

    pub fn results(&self) -> PathBuf {
        super::folder().join("results").join(self.name())
    }

    /// `None`, and a recorded skip, if the machine lacks this etcd.
    pub fn binary(&self, api: Api) -> Option<PathBuf> {
        match (self, api) {
            (Server::Quorate(_), _) => {
                let path = env::var_os("PARITY_QUORATE").unwrap_or(Program::Quorate.path().into());
                Some(fs::canonicalize(&path).unwrap_or_else(|error| panic!("{path:?}: {error}")))
            }
            // The followed release has no v2 API.
            (Server::Etcd, Api::V2) => needs::Need::Etcd34.is_met().then(|| needs::path("etcd")),
            (Server::Etcd, _) => peers::followed().map(|folder| folder.join("etcd")),
        }
    }
}
