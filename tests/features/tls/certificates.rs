//! Tests that a member accepts and rejects the same kinds of certificate as a real etcd.

use std::path::Path;
use std::sync::Arc;

use pki::Issued;
use pki::certificates::{Case, Cases};
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::kit::deadlines::TIMEOUT;
use crate::kit::deck::Deck;
use crate::kit::peers;
use crate::kit::process::{Daemon, Setup, binary};
use crate::kit::rig::run;

/// A client that shows `shown`, even if rustls would refuse it. It speaks TLS 1.2, where the
/// handshake is complete only after the server's verdict.
fn client(deck: &Deck, shown: &Issued) -> TlsConnector {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(deck.root.pem.as_bytes()).unwrap()).unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone());
    let chain = CertificateDer::pem_slice_iter(shown.chain.as_bytes()).map(Result::unwrap);
    let key = PrivateKeyDer::from_pem_slice(shown.key.as_bytes()).unwrap();
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_webpki_verifier(verifier.build().unwrap())
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
            chain.collect(),
            key,
        ))));
    TlsConnector::from(Arc::new(config))
}

async fn connect(port: u16, client: &TlsConnector) -> Result<(), String> {
    let stream =
        TcpStream::connect(("127.0.0.1", port)).await.map_err(|error| error.to_string())?;
    let name = ServerName::try_from("127.0.0.1").unwrap();
    client.connect(name, stream).await.map(|_| ()).map_err(|error| error.to_string())
}

/// A member that trusts all CAs of the cases.
fn serve(program: &Path, deck: &Deck) -> Daemon {
    Setup { client_scheme: "https", args: deck.client_args(), ..Setup::of(program, &[]) }.start()
}

#[test]
fn certificates_are_judged_as_by_etcd() {
    let Some(release) = peers::release(peers::FOLLOWED) else { return };
    let (deck, cases) = (Deck::new(), Cases::new());
    pki::replace(&deck.ca, format!("{}{}", deck.root.pem, cases.trusted).as_bytes());
    run(async {
        let members = [binary().into(), release.join("etcd")].map(|program| serve(&program, &deck));
        let [our_port, their_port] = members.each_ref().map(|member| member.client.port());
        let mut wrong = Vec::new();
        for Case { what, shown, go, client: as_client, .. } in &cases.all {
            let client = client(&deck, shown);
            let ask = async |port| {
                tokio::time::timeout(TIMEOUT, connect(port, &client)).await.expect("an answer")
            };
            let (ours, theirs) = (ask(our_port).await, ask(their_port).await);
            if (ours.is_ok(), theirs.is_ok()) != (*as_client, *go) {
                wrong.push(format!("{what}: here {ours:?}, etcd {theirs:?}"));
            } else if as_client == go && ours != theirs {
                wrong.push(format!("{what} is told otherwise: here {ours:?}, etcd {theirs:?}"));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    });
}
