//! Writes and reads the folder of a cluster. Each new folder appears whole or not at all.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rcgen::KeyPair;

use crate::authority::{Authority, Subject};
use crate::cluster::{Cluster, Member};
use crate::{Error, texts};

const RECORD: &str = "ca/cluster.json";
const PROMETHEUS: &str = "prometheus";

/// Paths below a folder, and their contents.
type Files = Vec<(String, String)>;

pub struct Folder {
    /// As it was typed.
    pub path: PathBuf,
    absolute: String,
    pub cluster: Cluster,
    ca: Authority,
    peer_ca: Authority,
    days: u32,
}

/// A certificate and its key.
struct Leaf {
    /// The path below the folder, without `.crt` or `.key`.
    stem: String,
    subject: Subject,
    is_peer: bool,
}

fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File { path: path.clone(), source }
}

fn read(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(at(path))
}

fn absolute(path: &Path) -> Result<String, Error> {
    let path = std::path::absolute(path).map_err(at(path))?;
    Ok(PathBuf::from_iter(path.components()).display().to_string())
}

/// Writes `files` beside `target`, and then renames them. That fails unless `target` is new or
/// empty.
fn write_new(target: &Path, files: Files) -> Result<(), Error> {
    if fs::read_dir(target).is_ok_and(|mut entries| entries.next().is_some()) {
        let target = target.display();
        return Err(Error::Refused(format!(
            "{target} is not empty, and nothing is overwritten: move it away first"
        )));
    }
    let mut dirs = DirBuilder::new();
    dirs.recursive(true).mode(0o700);
    // An existing folder may be a mount point or the working directory, so it is filled in place.
    let exists = target.is_dir();
    let parent = target.parent().filter(|_| !exists).unwrap_or(target);
    dirs.create(parent).map_err(at(parent))?;
    let scratch =
        tempfile::Builder::new().prefix(".quorate-").tempdir_in(parent).map_err(at(parent))?;
    let new = scratch.path().join("new");
    for (name, text) in files {
        let path = new.join(&name);
        dirs.create(path.parent().unwrap_or(&new)).map_err(at(&path))?;
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path);
        file.and_then(|mut it| it.write_all(text.as_bytes()).and(it.sync_all()))
            .map_err(at(&path))?;
    }
    if !exists {
        return fs::rename(&new, target).map_err(at(target));
    }
    for entry in fs::read_dir(&new).map_err(at(&new))? {
        let name = entry.map_err(at(&new))?.file_name();
        fs::rename(new.join(&name), target.join(&name)).map_err(at(target))?;
    }
    Ok(())
}

/// Replaces a file at once, and keeps its permissions. A running member may be reading it.
fn replace(path: &Path, text: &str) -> Result<(), Error> {
    let new = path.with_extension("new");
    let write = || {
        let mut file = File::create(&new)?;
        if let Ok(old) = path.metadata() {
            file.set_permissions(old.permissions())?;
        }
        file.write_all(text.as_bytes()).and(file.sync_all())?;
        fs::rename(&new, path)
    };
    write().map_err(at(path))
}

fn record(cluster: &Cluster) -> String {
    serde_json::to_string_pretty(cluster).expect("texts and numbers are JSON") + "\n"
}

impl Folder {
    pub fn create(path: &Path, cluster: Cluster, days: u32) -> Result<Self, Error> {
        let (ca, key) = Authority::create(&cluster.token, "ca")?;
        let (peer_ca, peer_key) = Authority::create(&cluster.token, "peer-ca")?;
        let folder =
            Folder { path: path.to_owned(), absolute: absolute(path)?, cluster, ca, peer_ca, days };
        let mut files = vec![
            (RECORD.to_owned(), record(&folder.cluster)),
            ("ca/ca.crt".to_owned(), folder.ca.pem.clone()),
            ("ca/ca.key".to_owned(), key),
            ("ca/peer-ca.crt".to_owned(), folder.peer_ca.pem.clone()),
            ("ca/peer-ca.key".to_owned(), peer_key),
        ];
        let mut add = |dir: &str, more: Files| {
            files.extend(more.into_iter().map(|(name, text)| (format!("{dir}/{name}"), text)));
        };
        for member in &folder.cluster.members {
            add(&format!("members/{}", member.name), folder.member_files(member, false)?);
        }
        add("clients/root", folder.client_files("root")?);
        let texts = [
            ("prometheus.yml", texts::prometheus(&folder.cluster)),
            ("quorate.rules.yml", texts::RULES.to_owned()),
        ];
        add(PROMETHEUS, folder.files([client_leaf(None)], texts)?);
        write_new(Path::new(&folder.absolute), files).map(|()| folder)
    }

    pub fn open(path: &Path, days: u32) -> Result<Self, Error> {
        let record = path.join(RECORD);
        if !record.exists() {
            let what = format!(
                "there is no {}: give --dir the folder that quorate init has written",
                record.display()
            );
            return Err(Error::Refused(what));
        }
        let invalid = |path: &Path, why| Error::Refused(format!("{}: {why}", path.display()));
        let cluster = serde_json::from_str(&read(&record)?);
        let cluster = cluster.map_err(|error| invalid(&record, error.to_string()))?;
        let authority = |name| {
            let [pem, key] = ["crt", "key"].map(|end| path.join(format!("ca/{name}.{end}")));
            Authority::of(read(&pem)?, &read(&key)?).map_err(|why| invalid(&pem, why))
        };
        let (ca, peer_ca) = (authority("ca")?, authority("peer-ca")?);
        Ok(Folder { path: path.to_owned(), absolute: absolute(path)?, cluster, ca, peer_ca, days })
    }

    pub fn add_client(&self, name: &str) -> Result<(), Error> {
        write_new(&self.path.join("clients").join(name), self.client_files(name)?)
    }

    /// Returns the member of the same name that the record had.
    pub fn add_member(&mut self, member: &Member) -> Result<Option<Member>, Error> {
        let earlier = self.cluster.members.extract_if(.., |it| it.name == member.name).last();
        self.cluster.members.push(member.clone());
        let record_path = self.path.join(RECORD);
        self.cluster.check().map_err(|error| {
            let path = record_path.display();
            Error::Refused(format!(
                "{error}. If a member has left the cluster, delete it in {path}"
            ))
        })?;
        write_new(&self.home_of(member), self.member_files(member, true)?)?;
        replace(&record_path, &record(&self.cluster)).map(|()| earlier)
    }

    fn home_of(&self, member: &Member) -> PathBuf {
        self.path.join("members").join(&member.name)
    }

    /// The members whose folders are gone, and with them the keys that a renewal needs.
    pub fn absent(&self) -> impl Iterator<Item = &Member> {
        self.cluster.members.iter().filter(|it| !self.home_of(it).is_dir())
    }

    /// Renews the certificates of `names`, or all. Returns their paths. Nothing is replaced unless
    /// all can be signed.
    pub fn renew(&self, names: &[String]) -> Result<Vec<PathBuf>, Error> {
        let mut all = vec![(PROMETHEUS.to_owned(), self.path.join(PROMETHEUS), client_leaf(None))];
        for member in &self.cluster.members {
            let dir = self.home_of(member);
            all.extend(
                self.member_leaves(member).map(|leaf| (member.name.clone(), dir.clone(), leaf)),
            );
        }
        for entry in fs::read_dir(self.path.join("clients")).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            all.push((name.clone(), entry.path(), client_leaf(Some(name))));
        }
        all.retain(|(name, dir, _)| dir.is_dir() && (names.is_empty() || names.contains(name)));
        all.sort_by(|a, b| a.1.cmp(&b.1));
        if let Some(unknown) = names.iter().find(|name| all.iter().all(|it| it.0 != **name)) {
            let path = self.path.display();
            return Err(Error::Refused(format!(
                "{path} has no member or client named {unknown:?}"
            )));
        }
        let sign = |(_, dir, leaf): (String, PathBuf, Leaf)| {
            let [path, key] = ["crt", "key"].map(|end| dir.join(format!("{}.{end}", leaf.stem)));
            let unreadable = |error| Error::Refused(format!("{}: {error}", key.display()));
            Ok((path, self.sign(&leaf, &KeyPair::from_pem(&read(&key)?).map_err(unreadable)?)?))
        };
        let signed = all.into_iter().map(sign).collect::<Result<Vec<_>, Error>>()?;
        signed.into_iter().map(|(path, pem)| replace(&path, &pem).map(|()| path)).collect()
    }

    /// The folder in which a member's file expects its certificates, and its data directory.
    pub fn homes(&self, member: &Member) -> (String, String) {
        let name = &member.name;
        if member.is_local() {
            let home = format!("{}/members/{name}", self.absolute);
            return (home.clone(), format!("{home}/data"));
        }
        texts::installed(&self.cluster, member)
    }

    fn sign(&self, leaf: &Leaf, key: &KeyPair) -> Result<String, Error> {
        if leaf.is_peer { &self.peer_ca } else { &self.ca }.sign(&leaf.subject, key, self.days)
    }

    /// Returns the files of a folder: new certificates and keys, the clients' CA, and `texts`.
    fn files(
        &self,
        leaves: impl IntoIterator<Item = Leaf>,
        texts: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Files, Error> {
        let texts = texts.into_iter().chain([("ca.crt", self.ca.pem.clone())]);
        let mut files = Files::from_iter(texts.map(|(name, text)| (name.to_owned(), text)));
        for leaf in leaves {
            let key = KeyPair::generate()?;
            files.push((format!("{}.crt", leaf.stem), self.sign(&leaf, &key)?));
            files.push((format!("{}.key", leaf.stem), key.serialize_pem()));
        }
        Ok(files)
    }

    fn member_leaves(&self, member: &Member) -> [Leaf; 2] {
        let leaf = |stem: &str, common_name: Option<String>, more: &[String]| {
            // Members on one machine dial each other from a loopback address.
            let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
            let mut hosts = [std::slice::from_ref(&member.host), more, &local].concat();
            hosts.sort();
            hosts.dedup();
            let is_peer = common_name.is_some();
            let subject = Subject { unit: member.name.clone(), common_name, hosts };
            Leaf { stem: stem.to_owned(), subject, is_peer }
        };
        // A common name in the server's certificate would make its holder a user.
        let peer = leaf("peer", Some(format!("{}-peer", member.name)), &[]);
        [leaf("server", None, &self.cluster.client_hosts), peer]
    }

    fn member_files(&self, member: &Member, joins: bool) -> Result<Files, Error> {
        let file = texts::member(&self.cluster, member, &self.homes(member), joins);
        let texts = [("quorate.yml", file), ("peer-ca.crt", self.peer_ca.pem.clone())];
        self.files(self.member_leaves(member), texts)
    }

    fn client_files(&self, name: &str) -> Result<Files, Error> {
        let variables =
            texts::variables(&self.cluster, &format!("{}/clients/{name}", self.absolute));
        self.files([client_leaf(Some(name.to_owned()))], [("ctl.env", variables)])
    }
}

/// Prometheus is no user, so its certificate has no common name.
fn client_leaf(user: Option<String>) -> Leaf {
    let unit = if user.is_some() { "clients" } else { PROMETHEUS }.to_owned();
    let subject = Subject { unit, common_name: user, hosts: Vec::new() };
    Leaf { stem: "client".to_owned(), subject, is_peer: false }
}
