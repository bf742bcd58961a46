//! Recognises a client that wants a member's status, by the first bytes of its connection.
//!
//! A gRPC library takes a completed handshake for a server that can serve. So a member that is not
//! ready has to know its client before it sends anything. Quorate's status commands mark their
//! connections for that, in two ways that other servers ignore.

use rustls::server::Acceptor;

use crate::http2_frames::{Frame, HEADER_BYTES, PREFACE, SETTINGS};

/// The mark of a TLS connection: an ALPN protocol that is offered, and never selected.
pub const PROTOCOL: &str = "quorate-status";

/// The mark of a plaintext HTTP/2 connection: this value in the client's
/// `SETTINGS_MAX_CONCURRENT_STREAMS`. That setting only limits server push, which is disabled.
pub const PUSHED_STREAMS: u32 = 0x7173_7461;

const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

/// The first byte of a TLS connection: the content type of a handshake record. No HTTP request
/// begins with it.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// Whether a connection that begins with `first` may ask for a status: it is marked, or it can be
/// that of an HTTP probe. False while `first` is too short to tell.
pub fn may_ask(first: &[u8]) -> bool {
    if first.first() == Some(&TLS_FIRST_BYTE) {
        return has_fitting_protocols(first);
    }
    match first.strip_prefix(PREFACE) {
        Some(frames) => has_marked_settings(frames),
        None => !PREFACE.starts_with(first),
    }
}

/// curl, the kubelet and Prometheus offer both versions of HTTP. gRPC libraries offer only `h2`,
/// Patroni only `http/1.1`, and a load balancer that checks the handshake usually none.
fn has_fitting_protocols(mut records: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut records).is_ok_and(|bytes| bytes > 0) {}
    let Ok(Some(accepted)) = acceptor.accept() else { return false };
    let offers = |name: &str| {
        accepted.client_hello().alpn().is_some_and(|mut all| all.any(|it| it == name.as_bytes()))
    };
    offers(PROTOCOL) || offers("h2") && offers("http/1.1")
}

fn has_marked_settings(frames: &[u8]) -> bool {
    let Some((header, rest)) = frames.split_first_chunk::<HEADER_BYTES>() else { return false };
    let (frame, length) = Frame::parse(*header);
    let mark = [&MAX_CONCURRENT_STREAMS[..], &PUSHED_STREAMS.to_be_bytes()].concat();
    let settings = rest.get(..length as usize).filter(|_| frame.kind == SETTINGS);
    settings.is_some_and(|all| all.chunks(mark.len()).any(|setting| setting == mark))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::aws_lc_rs;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    fn client_hello(protocols: &[&str]) -> Vec<u8> {
        let mut config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let name = "localhost".try_into().unwrap();
        let mut hello = Vec::new();
        ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
        hello
    }

    fn preface(kind: u8, id: u8, value: u32) -> Vec<u8> {
        let header = [0, 0, 12, kind, 0, 0, 0, 0, 0];
        [&PREFACE[..], &header, &[0, 2, 0, 0, 0, 0], &[0, id], &value.to_be_bytes()].concat()
    }

    #[test]
    fn marked_clients_and_probes_may_ask_once_their_first_message_is_whole() {
        for first in [
            client_hello(&["h2", PROTOCOL]),
            client_hello(&["http/1.1", PROTOCOL]),
            client_hello(&["h2", "http/1.1"]),
            preface(SETTINGS, 3, PUSHED_STREAMS),
            b"G".to_vec(),
            b"PU".to_vec(),
        ] {
            assert!(may_ask(&first), "{first:?}");
            assert!((0..first.len()).all(|end| !may_ask(&first[..end])), "{first:?}");
        }
    }

    #[test]
    fn other_clients_may_not() {
        for first in [
            client_hello(&["h2"]),
            client_hello(&["grpc-exp", "h2"]),
            client_hello(&["http/1.1"]),
            client_hello(&[]),
            vec![TLS_FIRST_BYTE; 100],
            preface(SETTINGS, 3, 100),
            preface(SETTINGS, 4, PUSHED_STREAMS),
            preface(0, 3, PUSHED_STREAMS),
        ] {
            assert!(!may_ask(&first), "{first:?}");
        }
    }
}
