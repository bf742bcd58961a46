//! Tracks the certificates of recent clients and peers, and reports the earliest expiry.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::Metrics;

/// How long a client is tracked after its last connection, so that a client that runs hourly stays
/// visible.
const RECENT: Duration = Duration::from_secs(3600);
/// The maximum number of clients tracked. Beyond it, the certificate that expires last is evicted.
const CLIENTS_MAX: usize = 1024;
/// How long before its expiry a certificate or CA is logged. The alerts use the same thresholds.
const LEAF_WARNING_S: i64 = 7 * 86_400;
const CA_WARNING_S: i64 = 30 * 86_400;

/// A certificate that a handshake has verified. Times are in Unix seconds.
pub struct ClientCertificate {
    pub side: &'static str,
    pub subject: String,
    pub address: Option<IpAddr>,
    pub not_after_s: i64,
    /// The subject and expiry of the CA in the chain that expires first.
    pub ca: Option<(String, i64)>,
}

/// A guard that a connection holds to keep its client tracked.
pub struct CertificateInUse {
    _shared: Arc<()>,
}

struct Client {
    certificate: ClientCertificate,
    connections: Arc<()>,
    seen: Instant,
    is_logged: bool,
}

/// The tracked clients, keyed by side, subject and address, so that a renewed certificate replaces
/// the old one at once.
#[derive(Default)]
pub(super) struct Table(Mutex<HashMap<(&'static str, String, Option<IpAddr>), Client>>);

impl Client {
    fn log_if_expiring(&mut self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
        let ClientCertificate { side, subject, address, not_after_s, ca } = &self.certificate;
        let ca = ca.as_ref().filter(|(_, not_after_s)| not_after_s - now < CA_WARNING_S);
        if self.is_logged || ca.is_none() && not_after_s - now >= LEAF_WARNING_S {
            return;
        }
        self.is_logged = true;
        let first = ca.map_or(*not_after_s, |(_, end)| *end.min(not_after_s));
        tracing::warn!(
            side,
            subject,
            "remote-addr" = address.map(|address| address.to_string()),
            "expiring-ca" = ca.map(|(subject, _)| subject.as_str()),
            "hours-left" = (first - now) / 3600,
            "the certificate of a client expires soon"
        );
    }
}

impl Metrics {
    /// Records the certificate of a new connection. The connection must hold the returned guard.
    pub fn saw_client_certificate(&self, certificate: ClientCertificate) -> CertificateInUse {
        let key = (certificate.side, certificate.subject.clone(), certificate.address);
        let mut clients = self.client_certificates.0.lock();
        let (connections, is_logged) = match clients.remove(&key) {
            Some(Client { certificate: old, connections, is_logged, .. }) => {
                (connections, is_logged && old.not_after_s == certificate.not_after_s)
            }
            None => Default::default(),
        };
        let in_use = CertificateInUse { _shared: connections.clone() };
        let mut client = Client { certificate, connections, seen: Instant::now(), is_logged };
        client.log_if_expiring();
        clients.insert(key, client);
        if clients.len() > CLIENTS_MAX {
            let last = clients.iter().max_by_key(|(_, client)| client.certificate.not_after_s);
            let last = last.expect("the table is full").0.clone();
            clients.remove(&last);
        }
        in_use
    }

    pub(super) fn refresh_client_certificates(&self) {
        self.show_client_certificates(Instant::now());
    }

    fn show_client_certificates(&self, now: Instant) {
        let mut first = HashMap::<&str, [Option<i64>; 2]>::new();
        self.client_certificates.0.lock().retain(|(side, ..), client| {
            if Arc::strong_count(&client.connections) > 1 {
                client.seen = now;
            }
            // The entry is created even for an evicted client, so that the gauge drops to 0 when a
            // side loses its last client.
            let [leaf, ca] = first.entry(side).or_default();
            let is_recent = now.saturating_duration_since(client.seen) < RECENT;
            if is_recent {
                client.log_if_expiring();
                let own = &client.certificate;
                *leaf = leaf.iter().copied().chain([own.not_after_s]).min();
                *ca = ca.iter().copied().chain(own.ca.as_ref().map(|(_, end)| *end)).min();
            }
            is_recent
        });
        for (side, [leaf, ca]) in first {
            self.tls_remote_expiry.with(&[side]).set(leaf.unwrap_or(0) as f64);
            self.tls_ca_expiry.with(&[side, "remote"]).set(ca.unwrap_or(0) as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(metrics: &Metrics, subject: &str, not_after_s: i64) -> CertificateInUse {
        let (subject, ca) = (subject.to_owned(), Some(("ca".to_owned(), not_after_s + 1)));
        let (side, address) = ("client", None);
        metrics.saw_client_certificate(ClientCertificate {
            side,
            subject,
            address,
            not_after_s,
            ca,
        })
    }

    fn shows(metrics: &Metrics, after: Duration, expiry: i64) -> bool {
        metrics.show_client_certificates(Instant::now() + after);
        let line =
            format!("remote_certificate_expiry_timestamp_seconds{{side=\"client\"}} {expiry}\n");
        metrics.registry.render().contains(&line)
    }

    #[test]
    fn a_client_counts_while_it_is_connected_and_until_it_shows_a_new_certificate() {
        let metrics = Metrics::new();
        let lasting = connect(&metrics, "lasting", 30);
        drop([connect(&metrics, "brief", 20), connect(&metrics, "renewed", 10)]);
        assert!(shows(&metrics, Duration::ZERO, 10));
        drop(connect(&metrics, "renewed", 90));
        assert!(shows(&metrics, Duration::ZERO, 20));
        assert!(shows(&metrics, RECENT, 30));
        drop(lasting);
        assert!(shows(&metrics, 3 * RECENT, 0));
    }

    #[test]
    fn a_full_table_keeps_what_expires_first() {
        let metrics = Metrics::new();
        for number in (1..=CLIENTS_MAX as i64 + 10).rev() {
            connect(&metrics, &number.to_string(), number);
        }
        assert_eq!(metrics.client_certificates.0.lock().len(), CLIENTS_MAX);
        assert!(shows(&metrics, Duration::ZERO, 1));
    }
}
