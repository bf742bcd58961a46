//! Passwords in the raft log and in the `authUsers` bucket: hashed with bcrypt.
//!
//! The member that receives a call hashes the password and proposes the hash. So all members store
//! the same hash, and the raft log does not have the password. Members before 3.5 put the password
//! itself into the raft log; then each member that applies the entry hashes it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::{HashParts, Version};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::AuthError;

/// The longest password, because bcrypt ignores further bytes.
pub const BYTES_MAX: usize = 72;

/// The bcrypt cost for a password that the raft log holds in plaintext: the default of
/// `--bcrypt-cost`. The member's own setting is ignored, because all members have to store the same
/// hash.
const LOGGED_COST: u32 = 10;

/// The source of the salt for a password that the raft log holds in plaintext. Older releases of
/// etcd generate a random salt on each member. Here the salt is derived from the entry, so applying
/// the entry again gives the same hash.
#[derive(Clone, Copy, Debug)]
pub struct Salt {
    /// The request ID. It is derived from the time and the member ID, so it differs between
    /// clusters.
    pub id: u64,
    /// The index of the raft log entry.
    pub index: u64,
}

impl Salt {
    /// Derives the salt. The password is not an input, because the salt is stored in plaintext.
    fn bytes(self) -> [u8; 16] {
        let digest = Sha256::new()
            .chain_update(b"auth salt")
            .chain_update(self.id.to_be_bytes())
            .chain_update(self.index.to_be_bytes())
            .finalize();
        std::array::from_fn(|at| digest[at])
    }
}

/// Distinguishes a user's password from earlier ones, so that a password change can invalidate
/// signed tokens.
///
/// It is a digest of bcrypt's salt, which is new for each password. The hash itself is excluded: a
/// token holder could otherwise test password guesses against the stamp whenever the salt is
/// predictable, as a [`Salt`] is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp(pub u64);

impl Stamp {
    /// The stamp of a stored hash. Members of different releases must agree on it.
    pub fn of(hash: &[u8]) -> Stamp {
        /// Version and cost, as in `$2a$10$`, and 22 characters of salt.
        const SALT_END: usize = 29;
        let salt = hash.get(..SALT_END).unwrap_or_default();
        let digest = Sha256::new().chain_update(b"password stamp").chain_update(salt).finalize();
        Stamp(u64::from_be_bytes(std::array::from_fn(|at| digest[at])))
    }
}

/// Returns the hash to store for a request, which carries either the hash or the plaintext
/// password.
pub(crate) fn chosen(clear: &str, hashed: &str, salt: &Salt) -> Result<Bytes, AuthError> {
    if clear.is_empty() || !hashed.is_empty() {
        // A change to an empty password arrives with both fields empty. The result is an empty
        // hash, which no password matches.
        return match STANDARD.decode(hashed) {
            Ok(hash) => Ok(hash.into()),
            Err(_) => Err(AuthError::NoPasswordUser),
        };
    }
    let clear = crate::lenient::unescaped(clear);
    if clear.len() > BYTES_MAX {
        return Err(AuthError::NoPasswordUser);
    }
    match bcrypt::hash_with_salt(clear, LOGGED_COST, salt.bytes()) {
        Ok(hash) => Ok(stored(&hash).into()),
        Err(_) => Err(AuthError::NoPasswordUser),
    }
}

/// Formats a hash for storage, with the bcrypt version that etcd writes.
pub fn stored(hash: &HashParts) -> String {
    hash.format_for_version(Version::TwoA)
}

/// Formats a hash for a proposal.
pub fn proposed(hash: &HashParts) -> String {
    STANDARD.encode(stored(hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: Salt = Salt { id: 7, index: 9 };

    #[test]
    fn a_hash_is_stored_as_it_was_proposed() {
        let hash = bcrypt::hash_with_salt("pw", 4, [1; 16]).unwrap();
        let stored = chosen("", &proposed(&hash), &SALT).unwrap();
        let text = std::str::from_utf8(&stored).unwrap();
        assert!(text.starts_with("$2a$04$") && text.len() == 60, "{text}");
        assert!(bcrypt::verify("pw", text).unwrap());
        // If a request has both a password and a hash, the hash wins.
        assert_eq!(chosen("other", &proposed(&hash), &SALT), Ok(stored));
    }

    #[test]
    fn a_password_in_the_clear_is_hashed_alike_by_all_members() {
        needs::require!(Slow);
        let stored = chosen("pw", "", &SALT).unwrap();
        assert_eq!(chosen("pw", "", &SALT), Ok(stored.clone()));
        let text = std::str::from_utf8(&stored).unwrap();
        assert!(text.starts_with("$2a$10$"), "{text}");
        assert!(bcrypt::verify("pw", text).unwrap());
        assert!(!bcrypt::verify("pw2", text).unwrap());
        assert_ne!(chosen("pw", "", &Salt { index: 10, ..SALT }), Ok(stored.clone()));
        assert_ne!(chosen("pw", "", &Salt { id: 8, ..SALT }), Ok(stored));
    }

    #[test]
    fn a_stamp_depends_on_the_salt_and_not_on_the_password() {
        let stamp = |password, salt| {
            Stamp::of(stored(&bcrypt::hash_with_salt(password, 4, [salt; 16]).unwrap()).as_bytes())
        };
        assert_eq!(stamp("pw", 0), Stamp(0x1560_c49e_b7d5_fb6f));
        assert_eq!(stamp("pw", 0), stamp("other", 0));
        assert_ne!(stamp("pw", 0), stamp("pw", 1));
        assert_ne!(stamp("pw", 0), Stamp::of(b""));
    }

    #[test]
    fn what_cannot_be_stored_is_refused() {
        assert_eq!(chosen("", "no base64!", &SALT), Err(AuthError::NoPasswordUser));
        assert_eq!(chosen(&"x".repeat(73), "", &SALT), Err(AuthError::NoPasswordUser));
        assert!(chosen(&"x".repeat(72), "", &SALT).is_ok());
        assert_eq!(chosen("", "", &SALT), Ok(Bytes::new()));
    }
}
