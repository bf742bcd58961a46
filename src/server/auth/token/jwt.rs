//! JSON Web Tokens (RFC 7519): signed claims about a user, which need no state on the members.
//!
//! A token whose algorithm is not the configured one is refused before anything else in it is read.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, KeyPair as _, ParsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_config::JwtOptions;
use quorate_core::auth::password::Stamp;
use quorate_net::tls::{pem, private_key};
use rustls::SignatureScheme as Scheme;
use serde::{Deserialize, Serialize};

use super::IssueError;

/// Why tokens cannot be signed or verified as configured.
#[derive(thiserror::Error, Debug)]
pub enum KeyError {
    #[error("{option} {}: {source}", path.display())]
    Unreadable {
        option: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("sign-method {method} needs {needs}")]
    Missing { method: String, needs: &'static str },
    #[error("{option} {} is no key for sign-method {method}: {why}", path.display())]
    Unfit { option: &'static str, path: PathBuf, method: String, why: String },
    #[error("pub-key {} is not the public part of priv-key {}", pub_key.display(), priv_key.display())]
    Mismatch { pub_key: PathBuf, priv_key: PathBuf },
}

/// The claims of a token with a valid signature. The token may have expired.
pub(super) struct Claims {
    pub user: Arc<str>,
    pub revision: u64,
    pub stamp: Option<Stamp>,
    /// 0 if the token does not say.
    pub issued_unix_ms: u64,
    /// The expiry in seconds since the Unix epoch, or `None` if the token never expires.
    exp: Option<f64>,
    nbf: Option<f64>,
}

impl Claims {
    /// Whether the token is within its validity period at `unix_s`.
    pub fn hold(&self, unix_s: u64) -> bool {
        let now = unix_s as f64;
        self.exp.is_none_or(|exp| now < exp) && self.nbf.is_none_or(|nbf| now >= nbf)
    }
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// Fields in the order in which etcd writes them.
#[derive(Serialize)]
struct ClaimsOut<'a> {
    exp: u64,
    revision: u64,
    username: &'a str,
    /// In hexadecimal. etcd and earlier releases ignore this claim and the next.
    quorate_stamp: String,
    /// In milliseconds. It is not `iat`, which a member with a slower clock might refuse.
    quorate_issued: u64,
}

#[derive(Deserialize)]
struct ClaimsIn {
    username: String,
    /// A float, because other token issuers may write a fraction or an exponent.
    revision: f64,
    quorate_stamp: Option<String>,
    quorate_issued: Option<u64>,
    exp: Option<f64>,
    nbf: Option<f64>,
}

enum SigningKey {
    Hmac(Box<hmac::Key>),
    Rsa(Box<dyn rustls::sign::Signer>),
    Ecdsa(signature::EcdsaKeyPair),
    Ed25519(signature::Ed25519KeyPair),
}

enum VerifyingKey {
    Hmac(Box<hmac::Key>),
    Public(ParsedPublicKey),
}

/// Signs and verifies tokens.
pub(super) struct Jwt {
    method: String,
    ttl: Duration,
    /// The encoded JWT header, which is the same for every token.
    header: String,
    signing: Option<SigningKey>,
    verifying: VerifyingKey,
}

/// The algorithms of a sign-method.
enum Family {
    Hmac(hmac::Algorithm),
    Rsa(Scheme, &'static signature::RsaParameters),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    Ed25519,
}

fn family(method: &str) -> Option<Family> {
    use signature as s;
    Some(match method {
        "HS256" => Family::Hmac(hmac::HMAC_SHA256),
        "HS384" => Family::Hmac(hmac::HMAC_SHA384),
        "HS512" => Family::Hmac(hmac::HMAC_SHA512),
        "RS256" => Family::Rsa(Scheme::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
        "RS384" => Family::Rsa(Scheme::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
        "RS512" => Family::Rsa(Scheme::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
        "PS256" => Family::Rsa(Scheme::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
        "PS384" => Family::Rsa(Scheme::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
        "PS512" => Family::Rsa(Scheme::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
        "ES256" => Family::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED),
        "ES384" => Family::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED),
        "ES512" => Family::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED),
        "EdDSA" => Family::Ed25519,
        _ => return None,
    })
}

/// A key file, if it is configured.
struct File<'a> {
    option: &'static str,
    path: &'a Path,
    method: &'a str,
    bytes: Vec<u8>,
}

impl<'a> File<'a> {
    fn read(
        option: &'static str,
        path: &'a Path,
        method: &'a str,
    ) -> Result<Option<Self>, KeyError> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        match std::fs::read(path) {
            Ok(bytes) => Ok(Some(File { option, path, method, bytes })),
            Err(source) => Err(KeyError::Unreadable { option, path: path.into(), source }),
        }
    }

    fn unfit(&self, why: impl ToString) -> KeyError {
        let (path, method) = (self.path.into(), self.method.into());
        KeyError::Unfit { option: self.option, path, method, why: why.to_string() }
    }

    /// Returns the first key that `take` can parse from the file's PEM blocks. Some tools write
    /// other blocks before the key, such as curve parameters.
    fn pem<T, E: ToString>(&self, take: impl Fn(&[u8]) -> Result<T, E>) -> Result<T, KeyError> {
        let mut why = "it holds no PEM block".to_string();
        for block in pem::blocks(&self.bytes) {
            match block.map(|block| take(&block.der)) {
                Ok(Ok(key)) => return Ok(key),
                Ok(Err(error)) => why = error.to_string(),
                Err(error) => why = error.to_string(),
            }
        }
        Err(self.unfit(why))
    }

    /// The public key, which may be in a certificate.
    fn public(
        &self,
        algorithm: &'static dyn signature::VerificationAlgorithm,
    ) -> Result<ParsedPublicKey, KeyError> {
        self.pem(|der| {
            ParsedPublicKey::new(algorithm, der).or_else(|rejected| {
                match x509_parser::parse_x509_certificate(der) {
                    Ok((_, found)) => ParsedPublicKey::new(algorithm, found.public_key().raw),
                    Err(_) => Err(rejected),
                }
            })
        })
    }
}

impl Jwt {
    /// Reads the keys.
    pub fn open(options: &JwtOptions) -> Result<Self, KeyError> {
        let method = options.sign_method.as_str();
        let missing = |needs| KeyError::Missing { method: method.into(), needs };
        let private = File::read("priv-key", &options.priv_key, method)?;
        let public = File::read("pub-key", &options.pub_key, method)?;
        let family = family(method).ok_or_else(|| missing("another server"))?;
        let (signing, verifying) = match family {
            Family::Hmac(algorithm) => {
                let secret = private.filter(|secret| !secret.bytes.is_empty());
                let secret = secret.ok_or_else(|| missing("priv-key"))?;
                let key = Box::new(hmac::Key::new(algorithm, &secret.bytes));
                (Some(SigningKey::Hmac(key.clone())), VerifyingKey::Hmac(key))
            }
            Family::Rsa(scheme, parameters) => {
                let read = |file: &File<'_>| {
                    file.pem(|der| {
                        let key = private_key(der)?;
                        let parts = key.choose_scheme(&[scheme]).zip(key.public_key());
                        let (signer, own) = parts.ok_or("it is no RSA key")?;
                        Ok::<_, String>((SigningKey::Rsa(signer), own.to_vec()))
                    })
                };
                pair(private, public, parameters, read)?.ok_or_else(|| missing(EITHER))?
            }
            Family::Ecdsa(algorithm, verification) => {
                let read = |file: &File<'_>| {
                    let pair = file
                        .pem(|der| signature::EcdsaKeyPair::from_private_key_der(algorithm, der))?;
                    let own = pair.public_key().as_ref().to_vec();
                    Ok((SigningKey::Ecdsa(pair), own))
                };
                pair(private, public, verification, read)?.ok_or_else(|| missing(EITHER))?
            }
            Family::Ed25519 => {
                let read = |file: &File<'_>| {
                    let pair = file.pem(signature::Ed25519KeyPair::from_pkcs8)?;
                    let own = pair.public_key().as_ref().to_vec();
                    Ok((SigningKey::Ed25519(pair), own))
                };
                pair(private, public, &signature::ED25519, read)?.ok_or_else(|| missing(EITHER))?
            }
        };
        let header = format!("{{\"alg\":\"{method}\",\"typ\":\"JWT\"}}");
        let jwt = Jwt {
            method: method.into(),
            ttl: options.ttl,
            header: URL_SAFE_NO_PAD.encode(header),
            signing,
            verifying,
        };
        // Signing and verifying a probe detects mismatched keys, regardless of their formats.
        if let Some(key) = &jwt.signing {
            let signed = key.sign(b"probe");
            let fits = signed.is_ok_and(|signed| jwt.verifying.verify(b"probe", &signed));
            if !fits {
                let (pub_key, priv_key) = (options.pub_key.clone(), options.priv_key.clone());
                return Err(KeyError::Mismatch { pub_key, priv_key });
            }
        }
        Ok(jwt)
    }

    /// Signs a token for `user`.
    pub fn sign(
        &self,
        user: &str,
        revision: u64,
        stamp: Stamp,
        unix_ms: u64,
    ) -> Result<String, IssueError> {
        let key = self.signing.as_ref().ok_or(IssueError::VerifyOnly)?;
        // As in etcd, the expiry is rounded down to a full second.
        let exp = unix_ms / 1000 + self.ttl.as_secs();
        let quorate_stamp = format!("{:016x}", stamp.0);
        let claims =
            ClaimsOut { exp, revision, username: user, quorate_stamp, quorate_issued: unix_ms };
        let claims = serde_json::to_vec(&claims).expect("a name and numbers are always JSON");
        let mut token = format!("{}.{}", self.header, URL_SAFE_NO_PAD.encode(claims));
        let signed = key.sign(token.as_bytes())?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signed, &mut token);
        Ok(token)
    }

    /// The claims of a token that is signed with the configured key and algorithm.
    pub fn verify(&self, token: &str) -> Option<Claims> {
        let (message, signed) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let header: Header = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
        if header.alg != self.method {
            return None;
        }
        let signed = URL_SAFE_NO_PAD.decode(signed).ok()?;
        if !self.verifying.verify(message.as_bytes(), &signed) {
            return None;
        }
        let decoded: ClaimsIn =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
        let stamp = decoded.quorate_stamp.map(|hex| u64::from_str_radix(&hex, 16).map(Stamp));
        Some(Claims {
            user: decoded.username.into(),
            revision: decoded.revision as u64,
            stamp: stamp.transpose().ok()?,
            issued_unix_ms: decoded.quorate_issued.unwrap_or(0),
            exp: decoded.exp,
            nbf: decoded.nbf,
        })
    }
}

/// The error text for the options that an asymmetric algorithm requires.
const EITHER: &str = "priv-key, or pub-key to verify only";

/// Loads the keys of an asymmetric algorithm. Returns `None` if neither key is configured. `read`
/// parses the private key, and also returns its public part.
fn pair(
    private: Option<File<'_>>,
    public: Option<File<'_>>,
    algorithm: &'static dyn signature::VerificationAlgorithm,
    read: impl Fn(&File<'_>) -> Result<(SigningKey, Vec<u8>), KeyError>,
) -> Result<Option<(Option<SigningKey>, VerifyingKey)>, KeyError> {
    let given = public.map(|file| file.public(algorithm)).transpose()?;
    let Some(file) = private else {
        return Ok(given.map(|key| (None, VerifyingKey::Public(key))));
    };
    let (signing, own) = read(&file)?;
    let public = match given {
        Some(key) => key,
        None => ParsedPublicKey::new(algorithm, own).map_err(|error| file.unfit(error))?,
    };
    Ok(Some((Some(signing), VerifyingKey::Public(public))))
}

impl SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IssueError> {
        let random = SystemRandom::new();
        Ok(match self {
            SigningKey::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            SigningKey::Rsa(signer) => signer.sign(message).map_err(|_| IssueError::Failed)?,
            SigningKey::Ecdsa(pair) => {
                let signed = pair.sign(&random, message).map_err(|_| IssueError::Failed)?;
                signed.as_ref().to_vec()
            }
            SigningKey::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }
}

impl VerifyingKey {
    fn verify(&self, message: &[u8], signed: &[u8]) -> bool {
        match self {
            VerifyingKey::Hmac(key) => hmac::verify(key, message, signed).is_ok(),
            VerifyingKey::Public(key) => key.verify_sig(message, signed).is_ok(),
        }
    }
}
