//! Client certificates of every kind, each with whether it should be accepted.
//!
//! The rules are those of Go's `crypto/x509`, which etcd uses. All CAs are trusted at the same
//! time, and each has a distinct name.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, SigningKey,
};

use super::{Issued, SINCE, ca_params};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// certificatePolicies with one, 1.2.3.4.
const POLICIES: (&[u64], &[u8]) = (&[2, 5, 29, 32], &[0x30, 7, 0x30, 5, 6, 3, 0x2a, 3, 4]);
/// policyConstraints: from here on, each certificate needs a policy.
const DEMANDS_POLICIES: (&[u64], &[u8]) = (&[2, 5, 29, 36], &[0x30, 3, 0x80, 1, 0]);
/// An unknown extension.
const STRANGE: (&[u64], &[u8]) = (&[1, 2, 3, 4, 5], &[5, 0]);

pub struct Case {
    pub what: &'static str,
    pub shown: Issued,
    /// Whether Go accepts the certificate from a client.
    pub go: bool,
    /// Whether Quorate accepts the certificate from a client, and from a server named `localhost`.
    pub client: bool,
    pub server: bool,
}

/// All cases, and the CAs to trust for them.
pub struct Cases {
    pub trusted: String,
    pub all: Vec<Case>,
}

/// A signer, whose certificate may forbid it to sign.
struct Signer {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    /// The certificates that its subjects send along.
    chain: String,
}

type Change = fn(&mut CertificateParams);

fn signer(name: &str, by: Option<&Signer>, change: Change) -> Signer {
    let mut params = ca_params(name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match by {
        None => params.self_signed(&key),
        Some(by) => params.signed_by(&key, &by.issuer),
    };
    let pem = certificate.unwrap().pem();
    let chain = by.map_or(String::new(), |by| format!("{pem}{}", by.chain));
    // The library checks whether the issuer may sign, so its copy has no restrictions.
    params.key_usages.clear();
    Signer { issuer: Issuer::new(params, key), pem, chain }
}

impl Signer {
    fn issue(&self, change: Change) -> Issued {
        let (params, key) = leaf(change);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Issued {
            chain: format!("{}{}", certificate.pem(), self.chain),
            key: key.serialize_pem(),
            serial: Vec::new(),
        }
    }

    /// Like `issue`, but in version 1, as `openssl x509 -req` makes it.
    fn issue_v1(&self, change: Change) -> Issued {
        let (params, key) = leaf(change);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let pem = version_1(certificate.der(), self.issuer.key());
        Issued {
            chain: format!("{pem}{}", self.chain),
            key: key.serialize_pem(),
            serial: Vec::new(),
        }
    }

    /// Gives the signer a certificate of version 1.
    fn in_v1(mut self, by: Option<&Signer>) -> Signer {
        let key = by.map_or(self.issuer.key(), |by| by.issuer.key());
        let old = version_1(&of_pem(&self.pem), key);
        self.chain = self.chain.replace(&self.pem, &old);
        self.pem = old;
        self
    }
}

/// A certificate for a client and for a server called `localhost`.
fn leaf(change: Change) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "user");
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - SINCE).into(), (now + DAY).into());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    change(&mut params);
    (params, KeyPair::generate().unwrap())
}

fn of_pem(pem: &str) -> Vec<u8> {
    STANDARD.decode(pem.lines().filter(|line| !line.starts_with('-')).collect::<String>()).unwrap()
}

/// The elements that follow each other in some DER.
fn elements(mut der: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while !der.is_empty() {
        let (head, length) = match der[1] {
            short @ 0..0x80 => (2, usize::from(short)),
            long => {
                let head = 2 + usize::from(long & 0x7f);
                (head, der[2..head].iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
            }
        };
        let (element, rest) = der.split_at(head + length);
        found.push(element);
        der = rest;
    }
    found
}

fn content(element: &[u8]) -> &[u8] {
    if element[1] < 0x80 { &element[2..] } else { &element[2 + usize::from(element[1] & 0x7f)..] }
}

fn wrapped(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len();
    let mut element = match length {
        0..0x80 => vec![tag, length as u8],
        0x80..0x100 => vec![tag, 0x81, length as u8],
        _ => vec![tag, 0x82, (length >> 8) as u8, length as u8],
    };
    element.extend(content);
    element
}

/// A certificate without what came with later versions, signed again.
fn version_1(der: &[u8], key: &KeyPair) -> String {
    let whole = elements(content(der));
    let parts = elements(content(whole[0]));
    // The first says which version it is, the last has the extensions.
    let signed = wrapped(0x30, &parts[1..7].concat());
    let signature = [&[0][..], &key.sign(&signed).unwrap()].concat();
    let all = [signed, whole[1].to_vec(), wrapped(3, &signature)].concat();
    let text = STANDARD.encode(wrapped(0x30, &all));
    let lines: Vec<&str> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).unwrap()).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

fn extension((oid, value): (&[u64], &[u8]), critical: bool) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(oid, value.to_vec());
    extension.set_criticality(critical);
    extension
}

fn expired(params: &mut CertificateParams) {
    params.not_after = (SystemTime::now() - Duration::from_secs(60)).into();
}

fn not_begun(params: &mut CertificateParams) {
    params.not_before = (SystemTime::now() + DAY / 2).into();
}

fn at_most(below: u8, params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(below));
}

fn plain(_: &mut CertificateParams) {}

impl Default for Cases {
    fn default() -> Self {
        Self::new()
    }
}

impl Cases {
    pub fn new() -> Cases {
        let mut cases = Cases { trusted: String::new(), all: Vec::new() };
        cases.add_leaves();
        cases.add_cas();
        cases.add_between();
        cases.add_names();
        cases
    }

    fn trust(&mut self, signer: &Signer) {
        self.trusted.push_str(&signer.pem);
    }

    /// Adds a certificate that all judge alike.
    fn case(&mut self, what: &'static str, is_good: bool, shown: Issued) {
        self.all.push(Case { what, shown, go: is_good, client: is_good, server: is_good });
    }

    fn add_leaves(&mut self) {
        let root = signer("root", None, plain);
        self.trust(&root);
        self.case("an ordinary certificate", true, root.issue(plain));
        // A certificate in version 1 names no host.
        let shown = root.issue_v1(plain);
        self.all.push(Case { what: "version 1", shown, go: true, client: true, server: false });
        self.case("expired", false, root.issue(expired));
        self.case("not yet valid", false, root.issue(not_begun));
        self.case(
            "CA:TRUE in somebody's own certificate",
            true,
            root.issue(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
        );
        self.case(
            "critical policies",
            true,
            root.issue(|params| params.custom_extensions = vec![extension(POLICIES, true)]),
        );
        self.case(
            "a critical extension that nobody knows",
            false,
            root.issue(|params| params.custom_extensions = vec![extension(STRANGE, true)]),
        );
        self.case(
            "an extension that nobody knows",
            true,
            root.issue(|params| params.custom_extensions = vec![extension(STRANGE, false)]),
        );
        self.case("no usage", true, root.issue(|params| params.extended_key_usages.clear()));
        self.case(
            "any usage",
            true,
            root.issue(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any]),
        );
        self.case(
            "a usage that has nothing to do with it",
            false,
            root.issue(|params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
            }),
        );
        let shown = root.issue(|params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        });
        self.all.push(Case { what: "for servers", shown, go: false, client: false, server: true });
        let shown = root.issue(|params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        });
        self.all.push(Case { what: "for clients", shown, go: true, client: true, server: false });
        self.case(
            "no subject",
            true,
            root.issue(|params| params.distinguished_name = DistinguishedName::new()),
        );
        self.case("a stranger's", false, signer("stranger", None, plain).issue(plain));
        self.case("by somebody of the same name", false, signer("root", None, plain).issue(plain));
        // A CA that has renewed its key.
        let renewed = signer("root", None, plain);
        self.trust(&renewed);
        self.case("by the second of two authorities of a name", true, renewed.issue(plain));
    }

    fn add_cas(&mut self) {
        let pinned = signer("pinned", None, |params| {
            *params = leaf(plain).0;
            params.distinguished_name.push(DnType::CommonName, "pinned");
            params.is_ca = IsCa::ExplicitNoCa;
        });
        self.trust(&pinned);
        let itself = Issued {
            chain: pinned.pem.clone(),
            key: pinned.issuer.key().serialize_pem(),
            serial: Vec::new(),
        };
        self.case("one that is trusted itself", true, itself);
        self.case("by one that is trusted, but no authority", false, pinned.issue(plain));
        self.case("version 1 by the same", false, pinned.issue_v1(plain));
        for (what, is_good, change) in [
            (
                "by one that says nothing of being an authority",
                false,
                (|params| {
                    params.is_ca = IsCa::NoCa;
                }) as Change,
            ),
            ("by an authority that may not sign", false, |params| {
                params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            }),
            ("by an authority without key usage", true, |params| params.key_usages.clear()),
            ("by an authority that has expired", false, expired),
            ("by an authority that is not yet valid", false, not_begun),
            ("by an authority for none below it", true, |params| at_most(0, params)),
            ("by an authority for other usages", false, |params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
            }),
            ("by an authority with critical policies", true, |params| {
                params.custom_extensions = vec![extension(POLICIES, true)];
            }),
            ("by an authority with a critical extension that nobody knows", false, |params| {
                params.custom_extensions = vec![extension(STRANGE, true)];
            }),
        ] {
            let root = signer(what, None, change);
            self.trust(&root);
            self.case(what, is_good, root.issue(plain));
        }
        let old = signer("old", None, plain).in_v1(None);
        self.trust(&old);
        self.case("by an authority of version 1", true, old.issue(plain));
        let below = signer("below old", Some(&old), plain);
        self.case("two below an authority of version 1", true, below.issue(plain));
    }

    fn add_between(&mut self) {
        let root = signer("top", None, |params| at_most(1, params));
        self.trust(&root);
        for (what, is_good, change) in [
            ("with one between", true, plain as Change),
            ("with one between that is no authority", false, |params| {
                params.is_ca = IsCa::ExplicitNoCa;
            }),
            ("with one between that may not sign", false, |params| {
                params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            }),
            ("with one between that has expired", false, expired),
            ("with one between for other usages", false, |params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
            }),
        ] {
            let between = signer(what, Some(&root), change);
            self.case(what, is_good, between.issue(plain));
        }
        let between = signer("old between", Some(&root), plain).in_v1(Some(&root));
        self.case("with one between of version 1", false, between.issue(plain));
        let first = signer("first", Some(&root), plain);
        let second = signer("second", Some(&first), plain);
        self.case("with more between than the root allows", false, second.issue(plain));
        let first = signer("last", Some(&root), |params| at_most(0, params));
        let second = signer("one too many", Some(&first), plain);
        self.case("with more between than one of them allows", false, second.issue(plain));

        let mut unordered = first.issue(plain);
        unordered.chain.push_str(&second.pem);
        self.case("with more sent along than is needed", true, unordered);
        let mut alone = first.issue(plain);
        alone.chain =
            alone.chain.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap().into();
        self.case("with the one between missing", false, alone);

        // Quorate compares no policies, so no certificate can meet the demand for a policy.
        let strict = signer("strict", Some(&root), |params| {
            params.custom_extensions =
                vec![extension(POLICIES, false), extension(DEMANDS_POLICIES, true)];
        });
        self.case("without a policy that is demanded", false, strict.issue(plain));
        let shown =
            strict.issue(|params| params.custom_extensions = vec![extension(POLICIES, false)]);
        let what = "with a policy that is demanded";
        self.all.push(Case { what, shown, go: true, client: false, server: false });
    }

    fn add_names(&mut self) {
        let root = signer("local", None, |params| {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![
                    GeneralSubtree::DnsName("localhost".to_owned()),
                    GeneralSubtree::DnsName("in.example".to_owned()),
                ],
                excluded_subtrees: vec![GeneralSubtree::DnsName("not.in.example".to_owned())],
            });
        });
        self.trust(&root);
        fn also(params: &mut CertificateParams, name: &str) {
            params.subject_alt_names.push(rcgen::SanType::DnsName(name.try_into().unwrap()));
        }
        self.case(
            "a name that is permitted",
            true,
            root.issue(|params| also(params, "a.in.example")),
        );
        self.case(
            "a name that is not permitted",
            false,
            root.issue(|params| also(params, "example")),
        );
        self.case(
            "a name that is excluded",
            false,
            root.issue(|params| also(params, "a.not.in.example")),
        );
        let between = signer("below local", Some(&root), plain);
        self.case(
            "a name that is not permitted two above",
            false,
            between.issue(|params| also(params, "example")),
        );
    }
}
