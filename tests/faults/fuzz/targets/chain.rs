//! Fuzzes X.509 chain building against a model.
//!
//! Mutating DER would invalidate the signatures, so the input instead describes a set of
//! certificates, which are then really signed. Using few names and keys makes loops,
//! cross-signatures and impostors common.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use quorate_net::tls::fuzzing::verify_chain;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ED25519,
    date_time_ymd,
};

use super::heap::bounded;

/// A moment in 2027.
const NOW_S: i64 = 1_800_000_000;
const LEAF_HOST: &str = "leaf.example";
/// Enough to reach the step limit of the search.
const CERTIFICATES_MAX: usize = 24;

static KEYS: LazyLock<[KeyPair; 16]> =
    LazyLock::new(|| std::array::from_fn(|_| KeyPair::generate_for(&PKCS_ED25519).unwrap()));

#[derive(Clone, Copy, PartialEq, Debug)]
enum Flaw {
    Expired,
    NotYetValid,
    UnknownExtension,
    OnlyForServers,
    NotCa,
    MayNotSign,
    ExcludesLeaf,
    PermitsOthers,
}
use Flaw::*;

const FLAWS: [Flaw; 8] = [
    Expired,
    NotYetValid,
    UnknownExtension,
    OnlyForServers,
    NotCa,
    MayNotSign,
    ExcludesLeaf,
    PermitsOthers,
];

/// A certificate. `subject` and `issuer` each hold a name in the high four bits, and a key in the
/// low four.
#[derive(Debug)]
struct Spec {
    subject: u8,
    issuer: u8,
    flaw: Option<Flaw>,
    is_trusted: bool,
    path_length: Option<u8>,
}

impl Spec {
    fn new(&[subject, issuer, flaw, bits]: &[u8; 4]) -> Spec {
        Spec {
            subject,
            issuer,
            flaw: FLAWS.get(usize::from(flaw % 16)).copied(),
            is_trusted: bits & 1 == 1,
            path_length: (bits >> 1 & 3).checked_sub(1),
        }
    }

    fn signed(&self, hosts: &[String]) -> Vec<u8> {
        let key = |owner: u8| &KEYS[usize::from(owner % 16)];
        let named = |owner: u8| {
            let mut params = CertificateParams::new(hosts).unwrap();
            params.distinguished_name.push(DnType::CommonName, (owner >> 4).to_string());
            params
        };
        let mut params = named(self.subject);
        params.is_ca = IsCa::Ca(
            self.path_length.map_or(BasicConstraints::Unconstrained, BasicConstraints::Constrained),
        );
        if let Some(flaw) = self.flaw {
            flaw.apply(&mut params);
        }
        let issuer = Issuer::new(named(self.issuer), key(self.issuer));
        params.signed_by(key(self.subject), &issuer).unwrap().der().to_vec()
    }
}

impl Flaw {
    fn apply(self, params: &mut CertificateParams) {
        let tree = |name: &str| vec![GeneralSubtree::DnsName(name.to_owned())];
        let constraints = |permitted_subtrees, excluded_subtrees| {
            Some(NameConstraints { permitted_subtrees, excluded_subtrees })
        };
        match self {
            Expired => params.not_after = date_time_ymd(2020, 1, 1),
            NotYetValid => params.not_before = date_time_ymd(2130, 1, 1),
            UnknownExtension => {
                let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
                extension.set_criticality(true);
                params.custom_extensions.push(extension);
            }
            OnlyForServers => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
            NotCa => params.is_ca = IsCa::ExplicitNoCa,
            MayNotSign => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            ExcludesLeaf => params.name_constraints = constraints(vec![], tree(LEAF_HOST)),
            PermitsOthers => params.name_constraints = constraints(tree("other.example"), vec![]),
        }
    }
}

/// The model: a breadth-first search for a trusted CA.
fn has_chain(leaf: &Spec, cas: &[Spec]) -> bool {
    if matches!(leaf.flaw, Some(Expired | NotYetValid | UnknownExtension | OnlyForServers)) {
        return false;
    }
    let mut wanted = BTreeSet::from([leaf.issuer]);
    for depth in 0..cas.len() {
        let issuers = cas.iter().filter(|ca| {
            wanted.contains(&ca.subject)
                && ca.flaw.is_none()
                && ca.path_length.is_none_or(|max| depth <= max.into())
        });
        if issuers.clone().any(|ca| ca.is_trusted) {
            return true;
        }
        wanted = issuers.map(|ca| ca.issuer).collect();
    }
    leaf.is_trusted
}

/// Four bytes for each certificate, beginning with the client's own.
pub fn chain(data: &[u8]) {
    let specs: Vec<Spec> =
        data.as_chunks().0.iter().take(CERTIFICATES_MAX).map(Spec::new).collect();
    let Some((leaf, cas)) = specs.split_first() else { return };
    let leaf_der = leaf.signed(&[LEAF_HOST.to_owned()]);
    let [sent, mut trusted] = [false, true].map(|is_trusted| {
        let chosen = cas.iter().filter(|ca| ca.is_trusted == is_trusted);
        chosen.map(|ca| ca.signed(&[])).collect::<Vec<_>>()
    });
    if leaf.is_trusted {
        trusted.push(leaf_der.clone());
    }
    let verdict = bounded(data, 0, || verify_chain(&leaf_der, &sent, &trusted, NOW_S));

    // The search gives up after 100 steps, which takes more than four CAs and a repeated name.
    let names: BTreeSet<u8> = cas.iter().map(|ca| ca.subject >> 4).collect();
    let may_give_up = cas.len() > 4 && names.len() < cas.len();
    if verdict.is_ok() || !may_give_up {
        assert_eq!(verdict.is_ok(), has_chain(leaf, cas), "{verdict:?}: {specs:#x?}");
    }
}
