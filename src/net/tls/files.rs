//! Loads certificates, keys, CAs and revocation lists from files, and detects when the files
//! change.

use std::fmt;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::DistinguishedName;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use sha2::{Digest, Sha256};

use super::TlsError;
use super::certificate::Certificate;
use super::crl::RevocationLists;
use super::der::{Der, SEQUENCE};
use super::multi_prime;
use super::pem::{self, Block};

/// The file size limit. It exceeds any reasonable CA bundle or CRL, and keeps a wrong path, such as
/// a device, from filling the memory.
const FILE_MAX: u64 = 64 << 20;
/// A file that changed less than this long ago can change again without a new timestamp, because
/// file timestamps are coarser than the clock.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

const NO_CERTIFICATE: &str = "no certificate in the file";

/// A file, and the flag that identifies it in error messages.
#[derive(Clone, Debug)]
pub struct Source {
    pub flag: &'static str,
    /// Empty if the flag is not set.
    pub path: PathBuf,
}

impl Source {
    pub(super) fn is_given(&self) -> bool {
        !self.path.as_os_str().is_empty()
    }

    /// Loads the CAs from the file, or the system's CAs if no file is set.
    pub(super) fn ca_certs(&self) -> Result<CaCerts, TlsError> {
        if !self.is_given() {
            return Ok(CaCerts::Fixed(Arc::new(Roots::system())));
        }
        self.open(Roots::parse, None).map(CaCerts::Of)
    }

    /// Loads the revocation lists from the file. As in etcd, all clients are refused while the file
    /// cannot be read.
    pub(super) fn revoked(&self) -> Result<WatchedFiles<RevocationLists>, TlsError> {
        self.open(RevocationLists::parse, Some(RevocationLists::unreadable))
    }

    fn open<T: 'static>(
        &self,
        parse: fn(&[u8]) -> Result<T, String>,
        unreadable: Option<fn(String) -> T>,
    ) -> Result<WatchedFiles<T>, TlsError> {
        let parse = move |files: &[Vec<u8>]| parse(files.first().map_or(&[], Vec::as_slice));
        WatchedFiles::open(vec![self.path.clone()], parse, unreadable)
            .map_err(|error| TlsError::File { flag: self.flag, file: error.to_string() })
    }
}

/// The files of a certificate and its key, and the flag that identifies them in error messages.
#[derive(Clone, Debug)]
pub struct Pair {
    pub flag: &'static str,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Pair {
    /// Returns the certificate's common name, or `None` if it has none or cannot be read.
    pub fn common_name(&self) -> Option<String> {
        common_name_in(&self.certificate)
    }

    /// Checks that the files can be loaded.
    ///
    /// # Errors
    /// If they cannot. The error names the file and the cause.
    pub fn check(&self) -> Result<(), TlsError> {
        self.open().map(|_| ())
    }

    pub(super) fn open(&self) -> Result<WatchedFiles<Identity>, TlsError> {
        self.open_checked(Ok)
    }

    /// Like [`Pair::open`], but refuses a certificate with a common name, also at a renewal.
    pub(super) fn open_nameless(&self) -> Result<WatchedFiles<Identity>, TlsError> {
        let path = self.certificate.clone();
        self.open_checked(move |identity| {
            let Some(name) = super::common_name(&identity.certified.cert[0]) else {
                return Ok(identity);
            };
            tracing::warn!(
                "common-name" = name,
                path = %path.display(),
                "the renewed certificate is not used, because members would take its name for that of \
                 the proxy's clients. Renew it without a Common Name, or restart the proxy"
            );
            Err("the certificate has a Common Name".to_owned())
        })
    }

    fn open_checked(
        &self,
        check: impl Fn(Identity) -> Result<Identity, String> + Send + Sync + 'static,
    ) -> Result<WatchedFiles<Identity>, TlsError> {
        let parse = move |files: &[Vec<u8>]| match files {
            [chain, key] => Identity::parse(chain, key).and_then(&check),
            _ => Err("a certificate and a key are needed".to_owned()),
        };
        WatchedFiles::open(vec![self.certificate.clone(), self.key.clone()], parse, None)
            .map_err(|error| TlsError::File { flag: self.flag, file: error.to_string() })
    }
}

/// Returns the common name of the certificate that a program with this file presents.
pub fn common_name_in(path: &Path) -> Option<String> {
    let file = read_bounded(path).ok()?;
    super::common_name(&pem::blocks(&file).flatten().find(is_certificate)?.der.into())
}

/// The trusted CAs.
pub(super) enum CaCerts {
    Fixed(Arc<Roots>),
    Of(WatchedFiles<Roots>),
}

impl CaCerts {
    pub(super) fn value(&self) -> &Arc<Roots> {
        match self {
            CaCerts::Fixed(roots) => roots,
            CaCerts::Of(watched) => watched.value(),
        }
    }

    /// Returns the CAs if they come from a file, or `None` for the system's CAs.
    pub(super) fn of_file(&self) -> Option<&Roots> {
        match self {
            CaCerts::Fixed(_) => None,
            CaCerts::Of(watched) => Some(watched.value()),
        }
    }

    pub(super) fn look(&mut self) -> FileChange {
        match self {
            CaCerts::Fixed(_) => FileChange::Same,
            CaCerts::Of(watched) => watched.look(),
        }
    }
}

/// A certificate chain and its private key.
pub(super) struct Identity {
    pub(super) certified: Arc<CertifiedKey>,
    /// The end of the certificate's validity, in seconds of Unix time.
    pub(super) not_after_s: i64,
}

impl Identity {
    /// Reads a chain and the key of its first certificate, both PEM.
    pub(super) fn parse(chain: &[u8], key: &[u8]) -> Result<Self, String> {
        let chain = wanted(chain, is_certificate, NO_CERTIFICATE)?;
        let chain = Vec::from_iter(chain.into_iter().map(|block| CertificateDer::from(block.der)));
        let key = &wanted(key, is_key, "no unencrypted private key in the key file")?[0];
        let leaf = &chain[0];
        let leaf = Certificate::parse(leaf).map_err(|error| error.to_string())?;
        leaf.key.check_strength().map_err(|error| error.to_string())?;
        let key = private_key(&key.der)?;
        // Compare the keys here, because rustls's own check cannot parse every certificate that is
        // accepted here.
        if key.public_key().is_some_and(|public| *public != *leaf.key.whole) {
            return Err("private key does not match the certificate".to_owned());
        }
        let certified = Arc::new(CertifiedKey::new(chain, key));
        Ok(Identity { certified, not_after_s: *leaf.valid_s.end() })
    }
}

fn is_certificate(block: &Block) -> bool {
    block.label == "CERTIFICATE"
}

fn is_key(block: &Block) -> bool {
    let is_encrypted = block.is_encrypted || block.label.starts_with("ENCRYPTED ");
    !is_encrypted && (block.label == "PRIVATE KEY" || block.label.ends_with(" PRIVATE KEY"))
}

/// Returns the blocks of a PEM file that count. Fails with the message `none` if there are none.
fn wanted(file: &[u8], counts: fn(&Block) -> bool, none: &str) -> Result<Vec<Block>, String> {
    let (mut found, mut other, mut damaged) = (Vec::new(), None, None);
    for block in pem::blocks(file) {
        match block {
            Ok(block) if counts(&block) => found.push(block),
            Ok(block) => other = other.or(Some(block.label)),
            Err(error) => damaged = damaged.or(Some(error)),
        }
    }
    match (found.is_empty(), damaged, other.as_deref()) {
        (false, None, _) => Ok(found),
        (false, Some(error), _) => {
            tracing::warn!(%error, "a part of a TLS file is left out");
            Ok(found)
        }
        (true, Some(error), _) => Err(format!("{none}: {error}")),
        (true, None, Some("TRUSTED CERTIFICATE")) => {
            Err(format!("{none}: convert the TRUSTED CERTIFICATE with `openssl x509 -in FILE`"))
        }
        (true, None, _) => Err(none.to_owned()),
    }
}

/// Reads a key in PKCS #8, PKCS #1 or SEC 1. As in Go, its label does not say which, and bytes
/// behind it are ignored.
///
/// # Errors
/// If it is no key of a supported kind.
pub fn private_key(der: &[u8]) -> Result<Arc<dyn SigningKey>, String> {
    let der = || Der(der).any().map_or(der, |key| key.whole).to_vec();
    let forms = [
        PrivateKeyDer::Pkcs8(der().into()),
        PrivateKeyDer::Pkcs1(der().into()),
        PrivateKeyDer::Sec1(der().into()),
    ];
    let key = forms.into_iter().find_map(|key| any_supported_type(&key).ok());
    key.or_else(|| multi_prime::read(&der())).ok_or_else(|| {
        "the private key cannot be used: want RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 \
         or P-521, or Ed25519"
            .to_owned()
    })
}

/// The trust store. Each certificate in it is accepted directly. Whether one can also act as a CA
/// depends on its content and the current time, so `chain` checks that for each connection.
pub(super) struct Roots {
    pub(super) all: Vec<Certificate>,
}

impl Roots {
    /// No trusted certificates.
    pub(super) fn none() -> Self {
        Roots { all: Vec::new() }
    }

    /// Reads a PEM bundle.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut all = Vec::new();
        // As in etcd, a certificate counts under any label. One with OpenSSL's trust settings is
        // not read as a certificate, since these may forbid its use.
        let counts =
            |block: &Block| is_certificate(block) || Certificate::parse(&block.der).is_ok();
        for (nth, block) in wanted(bytes, counts, NO_CERTIFICATE)?.iter().enumerate() {
            let read = Certificate::parse(&block.der);
            all.push(
                read.map_err(|error| format!("certificate {} of the file: {error}", nth + 1))?,
            );
        }
        // Sort by latest expiry, so that chains use the longer-lived certificate of a renewed CA.
        all.sort_by_key(|certificate| std::cmp::Reverse(*certificate.valid_s.end()));
        let roots = Roots { all };
        roots.tell_who_vouches_for_nobody();
        Ok(roots)
    }

    /// Loads the system's trust store. Certificates that cannot be parsed are skipped, as in other
    /// programs.
    pub(super) fn system() -> Self {
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!(%error, "cannot read some of the system's CA certificates");
        }
        Roots { all: found.certs.iter().filter_map(|der| Certificate::parse(der).ok()).collect() }
    }

    /// Logs trusted certificates that cannot verify others, to alert the operator to a forgotten
    /// old CA or a certificate that is not a CA.
    fn tell_who_vouches_for_nobody(&self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for certificate in &self.all {
            let subject = certificate.shown_subject();
            if !certificate.is_ca() {
                tracing::info!(
                    subject,
                    "a trusted certificate is not a CA: only that certificate itself is accepted"
                );
            } else if let Err(error) = certificate.check_now(now.as_secs() as i64) {
                tracing::warn!(subject, %error, "a trusted CA cannot verify any certificate now");
            }
        }
    }

    /// Returns the subject names, in the form that is sent to clients in a certificate request.
    pub(super) fn subjects(&self) -> Vec<DistinguishedName> {
        let name = |certificate: &Certificate| {
            let name = Der(&certificate.subject).take(SEQUENCE).unwrap_or_default();
            DistinguishedName::in_sequence(name)
        };
        self.all.iter().map(name).collect()
    }

    /// Returns the trust store without the certificates that `revoked` lists.
    pub(super) fn without(self: &Arc<Self>, revoked: &RevocationLists) -> Arc<Self> {
        let is_good = |certificate: &&Certificate| !revoked.holds(&certificate.as_der());
        if self.all.iter().all(|certificate| is_good(&certificate)) {
            return self.clone();
        }
        Arc::new(Roots { all: self.all.iter().filter(is_good).cloned().collect() })
    }
}

/// The metadata that reveals a possible change of a file without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FileStamp {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    /// Returns the stamp of the file at `path`. Follows symlinks, because secrets are often
    /// replaced by changing a link.
    fn of(path: &Path) -> io::Result<Self> {
        let found = std::fs::metadata(path)?;
        Ok(FileStamp {
            device: found.dev(),
            inode: found.ino(),
            size: found.size(),
            modified: (found.mtime(), found.mtime_nsec()),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    }

    fn is_settled(&self, now: SystemTime) -> bool {
        let changed = UNIX_EPOCH + Duration::from_secs(self.changed.0.unsigned_abs());
        now.duration_since(changed).is_ok_and(|since| since > SETTLED_AFTER)
    }
}

/// The result of a check of the files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum FileChange {
    Same,
    Changed,
    /// The files cannot be used. Reported again only if the reason changes.
    Bad(String),
}

/// Parses the contents of the files, one element per file, into a value.
type Parse<T> = Box<dyn Fn(&[Vec<u8>]) -> Result<T, String> + Send + Sync>;

/// A value that is parsed from files, and reloaded when they change.
pub(super) struct WatchedFiles<T> {
    paths: Vec<PathBuf>,
    parse: Parse<T>,
    /// Builds the value to use while a file cannot be read. If `None`, the old value is kept.
    unreadable: Option<fn(String) -> T>,
    stamps: Vec<FileStamp>,
    settled: bool,
    /// The digest of the contents that `value` was parsed from.
    digest: Option<[u8; 32]>,
    value: Arc<T>,
    reported_fault: Option<String>,
}

/// A file that cannot be used.
#[derive(Debug)]
pub(super) struct FileError {
    pub(super) path: PathBuf,
    pub(super) why: String,
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path.display(), self.why)
    }
}

impl<T> WatchedFiles<T> {
    /// Reads and parses `paths`, which must not be empty. A parse error names the first path.
    pub(super) fn open(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[Vec<u8>]) -> Result<T, String> + Send + Sync + 'static,
        unreadable: Option<fn(String) -> T>,
    ) -> Result<Self, FileError> {
        let read = Contents::of(&paths)?;
        let value = parse(&read.bytes)
            .map_err(|why| FileError { path: paths.first().cloned().unwrap_or_default(), why })?;
        Ok(WatchedFiles {
            parse: Box::new(parse),
            unreadable,
            settled: read.settled,
            stamps: read.stamps,
            digest: Some(read.digest),
            value: Arc::new(value),
            reported_fault: None,
            paths,
        })
    }

    pub(super) fn value(&self) -> &Arc<T> {
        &self.value
    }

    /// Checks whether the files have changed, and reloads them if so.
    pub(super) fn look(&mut self) -> FileChange {
        let stamps: io::Result<Vec<FileStamp>> =
            self.paths.iter().map(|path| FileStamp::of(path)).collect();
        let same = stamps.is_ok_and(|stamps| stamps == self.stamps);
        if same && self.settled && self.digest.is_some() {
            return FileChange::Same;
        }
        let read = match Contents::of(&self.paths) {
            Ok(read) => read,
            Err(error) => {
                // Force the next check to read the files.
                self.stamps.clear();
                return self.unreadable(error.to_string());
            }
        };
        (self.stamps, self.settled) = (read.stamps, read.settled);
        if self.digest == Some(read.digest) {
            // If an error was reported, report that the old content is back.
            return if self.reported_fault.take().is_some() {
                FileChange::Changed
            } else {
                FileChange::Same
            };
        }
        match (self.parse)(&read.bytes) {
            Ok(value) => {
                self.value = Arc::new(value);
                self.digest = Some(read.digest);
                self.reported_fault = None;
                FileChange::Changed
            }
            Err(why) => self.tell(format!("{}: {why}", self.shown())),
        }
    }

    fn unreadable(&mut self, why: String) -> FileChange {
        let Some(stand_in) = self.unreadable else { return self.tell(why) };
        self.digest = None;
        self.value = Arc::new(stand_in(why.clone()));
        self.tell(why)
    }

    fn tell(&mut self, why: String) -> FileChange {
        if self.reported_fault.as_ref() == Some(&why) {
            return FileChange::Same;
        }
        self.reported_fault = Some(why.clone());
        FileChange::Bad(why)
    }

    fn shown(&self) -> String {
        let shown: Vec<_> = self.paths.iter().map(|path| path.display().to_string()).collect();
        shown.join(", ")
    }
}

/// Files as they were read.
struct Contents {
    bytes: Vec<Vec<u8>>,
    stamps: Vec<FileStamp>,
    settled: bool,
    digest: [u8; 32],
}

impl Contents {
    fn of(paths: &[PathBuf]) -> Result<Self, FileError> {
        let now = SystemTime::now();
        let mut read =
            Contents { bytes: Vec::new(), stamps: Vec::new(), settled: true, digest: [0; 32] };
        let mut digest = Sha256::new();
        for path in paths {
            let failed =
                |error: io::Error| FileError { path: path.clone(), why: error.to_string() };
            // Take the stamp before reading, so that the next check detects any later change.
            let stamp = FileStamp::of(path).map_err(failed)?;
            let bytes = read_bounded(path).map_err(failed)?;
            read.settled &= stamp.is_settled(now);
            digest.update((bytes.len() as u64).to_le_bytes());
            digest.update(&bytes);
            read.stamps.push(stamp);
            read.bytes.push(bytes);
        }
        read.digest = digest.finalize().into();
        Ok(read)
    }
}

fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_MAX {
        return Err(io::Error::other(format!("larger than {FILE_MAX} bytes")));
    }
    Ok(bytes)
}
