//! Encrypts to a public key with HPKE (RFC 9180), so that no member holds the key that decrypts its
//! backup.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use aws_lc_rs::agreement::{self, X25519};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey};

const PUBLIC: &str = "quorate-public-";
const PRIVATE: &str = "QUORATE-PRIVATE-";
const KEY_BYTES: usize = 32;
/// HPKE's `info`.
const CONTEXT: &[u8] = b"quorate backup 1";
/// The maximum size of a key or credentials file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Encodes a key as text with a checksum, because a mistyped public key would make the backup
/// unreadable.
fn encode(prefix: &str, key: &[u8]) -> String {
    let checked = [key, &crc32c::crc32c(key).to_be_bytes()].concat();
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(checked))
}

fn decode(text: &str) -> Result<Vec<u8>, String> {
    let checked = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
    match checked.split_at_checked(KEY_BYTES) {
        Some((key, sum)) if sum == crc32c::crc32c(key).to_be_bytes() => Ok(key.to_vec()),
        _ => Err("the key is mistyped or cut short".to_owned()),
    }
}

/// Reads a small text file, in whichever Unicode encoding an editor saved it.
pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    use std::io::Read;
    let failed = |what: &dyn fmt::Display| format!("cannot read {}: {what}", path.display());
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(|error| failed(&error))?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| failed(&error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(failed(&"it has more than 1 MiB"));
    }
    Ok(quorate_config::yaml::decode(&bytes).map_err(|error| failed(&error))?.into_owned())
}

/// The key that a member encrypts to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Parses a setting that is either a key or the path of a key file.
    ///
    /// # Errors
    /// A message that never quotes a key.
    pub fn of_setting(setting: &str) -> Result<Self, String> {
        let setting = setting.trim();
        match setting.contains(PRIVATE) || setting.starts_with(PUBLIC) {
            true => setting.parse(),
            false => read_text(Path::new(setting))?.parse(),
        }
    }

    /// Encrypts `clear`, and returns the encapsulated secret followed by the ciphertext. `header`
    /// is authenticated as associated data.
    pub fn seal(&self, header: &[u8], clear: &[u8]) -> Vec<u8> {
        let sealed = SUITE.seal(CONTEXT, header, clear, &HpkePublicKey(self.0.clone()));
        let (EncapsulatedSecret(mut bytes), ciphertext) = sealed.expect("the key was tried");
        bytes.extend_from_slice(&ciphertext);
        bytes
    }
}

impl FromStr for PublicKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains(PRIVATE) {
            return Err("this is a private key: keep it away from the members, and give them the public key"
                .to_owned());
        }
        let word = text.split_whitespace().find_map(|word| word.strip_prefix(PUBLIC));
        let what =
            format!("want a key that begins with {PUBLIC}, from `quorate utl backup keygen`");
        let key = decode(word.ok_or(what)?)?;
        let tried = SUITE.seal(CONTEXT, b"", b"", &HpkePublicKey(key.clone()));
        tried.map(|_| PublicKey(key)).map_err(|error| format!("the key is unusable: {error}"))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(PUBLIC, &self.0))
    }
}

/// The key that a reader decrypts with.
pub struct PrivateKey {
    secret: HpkePrivateKey,
    pub public: PublicKey,
}

impl PrivateKey {
    pub fn generate() -> Self {
        let (public, secret) = SUITE.generate_key_pair().expect("the system has randomness");
        PrivateKey { secret, public: PublicKey(public.0) }
    }

    /// Returns the content of a key file for [`PrivateKey::read`].
    pub fn to_file(&self) -> String {
        format!("# public key: {}\n{}\n", self.public, encode(PRIVATE, self.secret.secret_bytes()))
    }

    /// Reads all private keys in a file.
    ///
    /// # Errors
    /// A message that never quotes a key.
    pub fn read(path: &Path) -> Result<Vec<Self>, String> {
        if path.to_string_lossy().contains(PRIVATE) {
            return Err("want the name of a file: other users can read a command line".to_owned());
        }
        Self::parse_all(&read_text(path)?).map_err(|what| format!("{}: {what}", path.display()))
    }

    fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let parse = |word| {
            let secret = decode(word)?;
            let key = agreement::PrivateKey::from_private_key(&X25519, &secret).ok();
            let public = key.and_then(|key| key.compute_public_key().ok());
            let public = PublicKey(public.ok_or("the key is unusable")?.as_ref().to_vec());
            Ok(PrivateKey { secret: secret.into(), public })
        };
        let words = text.split_whitespace().filter_map(|word| word.strip_prefix(PRIVATE));
        let keys = words.map(parse).collect::<Result<Vec<_>, String>>()?;
        match keys.is_empty() {
            true => Err(format!("it has no private key, which begins with {PRIVATE}")),
            false => Ok(keys),
        }
    }

    /// Decrypts the output of [`PublicKey::seal`]. Returns `None` if authentication fails.
    pub fn open(&self, header: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (secret, ciphertext) = sealed.split_at_checked(KEY_BYTES)?;
        let secret = EncapsulatedSecret(secret.to_vec());
        SUITE.open(&secret, CONTEXT, header, ciphertext, &self.secret).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_is_read_however_it_was_saved() {
        let (key, dir) = (PrivateKey::generate(), tempfile::tempdir().unwrap());
        let windows = format!("\r\n  {}\r\n", key.to_file().replace('\n', " \r\n"));
        let utf16 =
            format!("\u{feff}{windows}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let sealed = key.public.seal(b"header", b"clear");
        for saved in [key.to_file().into_bytes(), format!("\u{feff}{windows}").into_bytes(), utf16]
        {
            std::fs::write(dir.path().join("key"), saved).unwrap();
            let read = PrivateKey::read(&dir.path().join("key")).unwrap().remove(0);
            assert_eq!(read.public, key.public);
            assert_eq!(read.open(b"header", &sealed).unwrap(), b"clear");
            assert_eq!(read.open(b"another header", &sealed), None);
        }
        assert_eq!(PrivateKey::generate().open(b"header", &sealed), None);
    }

    #[test]
    fn a_wrong_public_key_is_refused_and_not_repeated() {
        let key = PrivateKey::generate();
        let text = key.public.to_string();
        assert_eq!(PublicKey::of_setting(&format!(" {text}\n")), Ok(key.public.clone()));
        let mut typo = text.clone().into_bytes();
        typo[20] = if typo[20] == b'a' { b'b' } else { b'a' };
        for (wrong, why) in [
            (String::from_utf8(typo).unwrap(), "mistyped"),
            (text[..text.len() - 1].to_owned(), "cut short"),
            (encode(PUBLIC, &[0; KEY_BYTES]), "unusable"),
            (key.to_file(), "this is a private key"),
        ] {
            let error = PublicKey::of_setting(&wrong).unwrap_err();
            assert!(error.contains(why) && !error.contains(PRIVATE), "{error}");
        }
    }
}
