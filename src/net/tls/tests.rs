//! Tests which certificates are accepted, both by the verifiers directly and in handshakes.

use std::path::Path;
use std::sync::Arc;

use pki::certificates::{Case, Cases};
use pki::{Authority, Issued, Leaf, replace};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio_rustls::TlsConnector;

use super::crl::RevocationLists;
use super::files::Roots;
use super::verify::{ClientVerifier, ServerVerifier};
use super::*;

fn chain(issued: &Issued) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(issued.chain.as_bytes()).map(|c| c.unwrap()).collect()
}

/// Returns a client that trusts every server and presents `issued`, even if rustls would refuse to
/// load it.
fn showing(issued: &Issued, version: &'static SupportedProtocolVersion) -> TlsConnector {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let servers = ServerVerifier::new(Arc::new(Roots::none()), false, AllowedNames::Any, &provider);
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let certified = CertifiedKey::new(chain(issued), key);
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    TlsConnector::from(Arc::new(config))
}

/// Returns a server with a certificate from `ca`, which verifies clients against `trusted`.
fn server(dir: &Path, ca: &Authority, trusted: &str) -> Server {
    server_of(dir, &ca.issue(&Leaf::named("server")), trusted)
}

pub(super) fn server_of(dir: &Path, own: &Issued, trusted: &str) -> Server {
    let own = own.write(dir, "server");
    let path = dir.join("ca.crt");
    replace(&path, trusted.as_bytes());
    let settings = ServerSettings {
        identity: Pair { flag: "--cert-file", certificate: own.cert, key: own.key },
        ca_certs: Some(Source { flag: "--trusted-ca-file", path }),
        allowed: AllowedNames::Any,
        revoked: None,
        policy: Policy::default(),
        protocols: &[],
        sessions_max: 0,
        observer: Arc::new(()),
    };
    Server::new(settings).unwrap()
}

#[tokio::test]
async fn certificates_are_judged_by_the_rules_of_go() {
    let cases = Cases::new();
    let dir = tempfile::tempdir().unwrap();
    let server = server(dir.path(), &Authority::new("the root"), &cases.trusted);
    let provider = aws_lc_rs::default_provider();
    let roots = Arc::new(Roots::parse(cases.trusted.as_bytes()).unwrap());
    let servers = ServerVerifier::new(roots, true, AllowedNames::Any, &provider);
    let localhost = ServerName::try_from("localhost").unwrap();
    let mut wrong = Vec::new();
    for Case { what, shown, client: as_client, server: as_server, .. } in &cases.all {
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let (near, far) = tokio::io::duplex(1 << 16);
            let dialled = showing(shown, version).connect(localhost.clone(), near);
            let (accepted, _dialled) = tokio::join!(server.accept(far), dialled);
            let verdict = accepted.map(|_| ()).map_err(|refused| refused.reason());
            if verdict.is_ok() != *as_client {
                wrong.push(format!("{what}, from a client: {verdict:?}"));
            }
        }
        let chain = chain(shown);
        let verdict = servers.judge(&chain[0], &chain[1..], "localhost", UnixTime::now());
        if verdict.is_ok() != *as_server {
            wrong.push(format!("{what}, from a server: {verdict:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_resumed_session_is_judged_as_a_new_one() {
    let ca = Authority::new("the root");
    let (alice, expired) =
        (ca.issue(&Leaf::client("alice")), ca.issue(&Leaf::client("bob").expired()));
    let roots = Arc::new(Roots::parse(ca.pem.as_bytes()).unwrap());
    let provider = aws_lc_rs::default_provider();
    let with = |allowed, revoked: Vec<u8>| {
        let revoked = Some(Arc::new(RevocationLists::parse(&revoked).unwrap()));
        ClientVerifier::new(roots.clone(), allowed, revoked, &provider)
    };
    let nobody = ca.revoke(&[]);
    let clients = with(AllowedNames::Any, nobody.clone());
    let judge = |clients: &ClientVerifier, chain: &[_]| {
        clients.judge(chain, UnixTime::now()).map(drop).map_err(|refusal| refusal.to_string())
    };
    assert_eq!(judge(&clients, &chain(&alice)), Ok(()));
    assert!(judge(&clients, &chain(&expired)).is_err());
    assert!(judge(&clients, &[]).is_err());
    let refusal_by = |clients: &ClientVerifier| judge(clients, &chain(&alice)).unwrap_err();
    assert!(refusal_by(&with(AllowedNames::Any, ca.revoke(&[&alice]))).ends_with(" revoked"));
    let only_bob = AllowedNames::CommonNames(vec!["bob".to_owned()]);
    assert_eq!(refusal_by(&with(only_bob, nobody)), "client certificate authentication failed");
}

#[tokio::test]
async fn a_dialler_believes_the_cas_of_its_file_or_everybody() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, other) = (Authority::new("the root"), Authority::new("another root"));
    let user = ca.issue(&Leaf::client("alice")).write(dir.path(), "alice");
    let server = server(dir.path(), &ca, &ca.pem);
    let path = dir.path().join("other.crt");
    replace(&path, other.pem.as_bytes());
    let trust = |path| Trust::CaCerts(Source { flag: "--cacert", path });
    let dial = async |trust, name: &'static str| {
        let settings = ClientSettings {
            identity: Some(Pair {
                flag: "--cert",
                certificate: user.cert.clone(),
                key: user.key.clone(),
            }),
            trust,
            allowed: AllowedNames::Any,
            policy: Policy::default(),
            protocols: &["h2"],
            observer: Arc::new(()),
        };
        let client = Client::new(settings).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let (_accepted, dialled) = tokio::join!(server.accept(far), client.connect(name, near));
        dialled.map(|_| ()).map_err(|error| reason(&error))
    };
    let own = dir.path().join("ca.crt");
    assert_eq!(dial(trust(own.clone()), "localhost").await, Ok(()));
    let refused = dial(trust(own), "elsewhere").await.unwrap_err();
    assert!(refused.contains("not elsewhere"), "{refused}");
    let refused = dial(trust(path), "localhost").await.unwrap_err();
    assert!(refused.contains("signed by unknown authority"), "{refused}");
    assert_eq!(dial(Trust::Everybody, "elsewhere").await, Ok(()));
}

#[test]
fn a_certificate_that_has_to_be_nameless_gains_no_name_by_a_renewal() {
    use super::files::FileChange;
    let (dir, ca) = (tempfile::tempdir().unwrap(), Authority::new("the root"));
    let renew = |leaf| ca.issue(&leaf).write(dir.path(), "proxy");
    let files = renew(Leaf::nameless());
    let pair = Pair { flag: "--cert", certificate: files.cert, key: files.key };
    let mut identity = pair.open_nameless().unwrap();
    let first = identity.value().certified.cert.clone();
    renew(Leaf::client("root"));
    assert!(matches!(identity.look(), FileChange::Bad(why) if why.contains("Common Name")));
    assert_eq!(identity.value().certified.cert, first);
    assert!(pair.open_nameless().is_err() && pair.open().is_ok());
    renew(Leaf::nameless());
    assert!(matches!(identity.look(), FileChange::Changed));
}
