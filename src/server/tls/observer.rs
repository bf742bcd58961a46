//! Logs and counts the TLS file reloads of one end, accepting or dialling, and verifies the
//! member's own certificate.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quorate_net::tls::{Fault, Observer, OwnCertificate};
use quorate_telemetry::metrics::Metrics;

use super::TlsRole;

/// What the other end of a connection expects of a certificate.
pub(super) struct Expected {
    /// The hosts of the advertised URLs. Only a server certificate has to cover them.
    pub hosts: Vec<String>,
    pub is_verified_as_server: bool,
    pub is_verified_as_client: bool,
}

pub(super) struct FileObserver {
    side: TlsRole,
    metrics: &'static Metrics,
    expected: Expected,
    /// The kinds of files that are currently unusable. The accepting and the dialling end may
    /// disagree, because each checks its files only on a new connection.
    unusable: Mutex<BTreeSet<&'static str>>,
    fault: Mutex<Option<Fault>>,
}

impl FileObserver {
    pub fn new(side: TlsRole, metrics: &'static Metrics, expected: Expected) -> Self {
        FileObserver {
            side,
            metrics,
            expected,
            unusable: Mutex::default(),
            fault: Mutex::default(),
        }
    }

    /// Why the certificate that was loaded last would be refused.
    pub fn fault(&self) -> Option<Fault> {
        self.fault.lock().clone()
    }
}

impl Observer for FileObserver {
    fn reloaded(&self, file: &'static str, result: Result<(), String>) {
        let side = self.side.name();
        let count = |result| self.metrics.tls_reloads.with(&[side, file, result]).increment(1);
        let unusable = self.metrics.tls_files_unusable.with(&[side, file]);
        match result {
            Ok(()) => {
                count("done");
                if self.unusable.lock().remove(file) {
                    unusable.decrement(1.0);
                }
                tracing::info!(side, file, "reloaded a TLS file");
            }
            Err(error) => {
                count("failed");
                if self.unusable.lock().insert(file) {
                    unusable.increment(1.0);
                }
                tracing::warn!(side, file, error, "cannot reload a TLS file");
            }
        }
    }

    fn shows(&self, role: &'static str, not_after_s: i64) {
        let side = self.side.name();
        self.metrics.tls_certificate_expiry.with(&[side, role]).set(not_after_s as f64);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        if now.is_ok_and(|now| now.as_secs() as i64 > not_after_s) {
            tracing::warn!(side, r#use = role, "a certificate of this member has expired");
        }
    }

    fn examine(&self, own: &OwnCertificate<'_>) -> bool {
        let (side, role) = (self.side.name(), own.role());
        let (is_verified, hosts) = match own.is_server() {
            true => (self.expected.is_verified_as_server, &self.expected.hosts[..]),
            false => (self.expected.is_verified_as_client, &[][..]),
        };
        if !is_verified {
            return false;
        }
        // The CA file for verifying clients need not contain the CA that clients use to verify this
        // member.
        let verified = own.verify(hosts, self.side == TlsRole::Peer);
        if let Ok(ca) = &verified {
            let expiry = ca.as_ref().map_or(0, |ca| ca.not_after_s);
            self.metrics.tls_ca_expiry.with(&[side, role]).set(expiry as f64);
        }
        let (fault, mut known) = (verified.err(), self.fault.lock());
        if fault != *known {
            let gauge =
                |it: &Fault| self.metrics.tls_certificate_invalid.with(&[side, role, it.kind]);
            known.iter().for_each(|old| gauge(old).set(0.0));
            if let Some(fault) = &fault {
                gauge(fault).set(1.0);
                tracing::warn!(
                    side,
                    r#use = role,
                    error = fault.reason,
                    "new connections would refuse a certificate of this member"
                );
            }
            *known = fault;
        }
        known.is_some()
    }
}
