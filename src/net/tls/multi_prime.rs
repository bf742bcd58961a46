//! RSA keys with more than two primes. aws-lc does not parse them, but signs with the private
//! exponent alone, which is as safe and about three times slower.

use std::ffi::c_int;
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

use aws_lc_sys as lc;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{SignatureAlgorithm, SignatureScheme as Scheme};
use sha2::{Digest, Sha256, Sha384, Sha512};

use super::der::{Der, INTEGER, OCTET_STRING, SEQUENCE};

/// The schemes, in the order of preference.
const SCHEMES: [Scheme; 6] = [
    Scheme::RSA_PSS_SHA512,
    Scheme::RSA_PSS_SHA384,
    Scheme::RSA_PSS_SHA256,
    Scheme::RSA_PKCS1_SHA512,
    Scheme::RSA_PKCS1_SHA384,
    Scheme::RSA_PKCS1_SHA256,
];
/// Asks for a salt that is as long as the digest.
const SALT_OF_DIGEST: c_int = -1;

#[derive(Debug)]
struct Rsa(NonNull<lc::RSA>);

// SAFETY: aws-lc lets any threads sign with a key at once, and nothing else uses it.
unsafe impl Send for Rsa {}
// SAFETY: as above.
unsafe impl Sync for Rsa {}

impl Rsa {
    /// Takes the modulus, the public exponent and the private one, each in big-endian order.
    fn new(numbers: [&[u8]; 3]) -> Option<Rsa> {
        // SAFETY: each pointer is valid for its length. The key copies the numbers, and refuses
        // null pointers, which `BN_clear_free` ignores.
        unsafe {
            let [n, e, d] = numbers.map(|it| lc::BN_bin2bn(it.as_ptr(), it.len(), null_mut()));
            let key = lc::RSA_new_private_key_no_crt(n, e, d);
            [n, e, d].into_iter().for_each(|number| lc::BN_clear_free(number));
            NonNull::new(key).map(Rsa)
        }
    }

    fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        let (digest, hash): (_, unsafe extern "C" fn() -> *const lc::EVP_MD) = match scheme {
            Scheme::RSA_PSS_SHA256 | Scheme::RSA_PKCS1_SHA256 => {
                (Sha256::digest(message).to_vec(), lc::EVP_sha256)
            }
            Scheme::RSA_PSS_SHA384 | Scheme::RSA_PKCS1_SHA384 => {
                (Sha384::digest(message).to_vec(), lc::EVP_sha384)
            }
            _ => (Sha512::digest(message).to_vec(), lc::EVP_sha512),
        };
        let (key, input, length) = (self.0.as_ptr(), digest.as_ptr(), digest.len());
        // SAFETY: the key is valid, and each call writes a signature of `RSA_size` bytes.
        unsafe {
            let (hash, mut signed) = (hash(), vec![0; lc::RSA_size(key) as usize]);
            let (out, room) = (signed.as_mut_ptr(), signed.len());
            let result = if SCHEMES[..3].contains(&scheme) {
                let salt = SALT_OF_DIGEST;
                lc::RSA_sign_pss_mgf1(key, &mut 0, out, room, input, length, hash, hash, salt)
            } else {
                lc::RSA_sign(lc::EVP_MD_type(hash), input, length, out, &mut 0, key)
            };
            (result == 1).then_some(signed)
        }
    }
}

impl Drop for Rsa {
    fn drop(&mut self) {
        // SAFETY: this is the only reference to the key.
        unsafe { lc::RSA_free(self.0.as_ptr()) }
    }
}

#[derive(Debug)]
struct Key {
    rsa: Arc<Rsa>,
    public: SubjectPublicKeyInfoDer<'static>,
}

/// Reads such a key of 2048 to 8192 bits, in PKCS #1 or PKCS #8.
pub(super) fn read(der: &[u8]) -> Option<Arc<dyn SigningKey>> {
    let mut fields = Der(Der(der).take(SEQUENCE)?);
    let mut version = fields.take(INTEGER)?;
    if fields.take(SEQUENCE).is_some_and(|algorithm| algorithm == &*alg_id::RSA_ENCRYPTION) {
        fields = Der(Der(fields.take(OCTET_STRING)?).take(SEQUENCE)?);
        version = fields.take(INTEGER)?;
    }
    let (n, e, d) = (fields.element(INTEGER)?, fields.element(INTEGER)?, fields.take(INTEGER)?);
    if version != [1] || !(257..=1025).contains(&n.content.len()) {
        return None;
    }
    let rsa = Rsa::new([n.content, e.content, d])?;
    // aws-lc verifies what it has signed, so this fails if the exponents do not fit.
    rsa.sign(SCHEMES[0], b"")?;
    let length = u16::try_from(n.whole.len() + e.whole.len()).ok()?.to_be_bytes();
    let public = [&[SEQUENCE, 0x82][..], &length, n.whole, e.whole].concat();
    let public = public_key_to_spki(&alg_id::RSA_ENCRYPTION, public);
    Some(Arc::new(Key { rsa: Arc::new(rsa), public }))
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[Scheme]) -> Option<Box<dyn Signer>> {
        let scheme = SCHEMES.into_iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(Chosen(self.rsa.clone(), scheme)))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

#[derive(Debug)]
struct Chosen(Arc<Rsa>, Scheme);

impl Signer for Chosen {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        self.0.sign(self.1, message).ok_or_else(|| rustls::Error::General("signing failed".into()))
    }

    fn scheme(&self) -> Scheme {
        self.1
    }
}
