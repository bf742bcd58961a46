//! Tests how the maintenance checks treat expiring certificates, and certificate problems that
//! established connections hide.

use std::time::{Duration, SystemTime};

use pki::{Authority, Leaf};

use super::{Ctl, wait_proved, with_peer_tls};
use crate::features::migration::doctor::{doctor, wait_for_problem};
use crate::kit::deck::Deck;
use crate::kit::rig;
use crate::kit::scenario::metric;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

#[test]
fn a_member_that_a_rotation_has_left_out_forbids_every_stop() {
    needs::require!(Slow);
    rig::run(async {
        let (deck, new) = (Deck::new(), Authority::lasting("new root", YEAR));
        let cluster = with_peer_tls(&deck, None, 3).await;
        let ports = cluster.client_ports();
        let renew = |name| {
            let leaf = Leaf { until: SystemTime::now() + YEAR, ..Leaf::named(name) };
            deck.write(&new.issue(&leaf), name);
        };
        wait_for_problem(&ports, "", "A CA above the certificate of m0");
        let both = format!("{}{}", deck.root.pem, new.pem);
        pki::replace(&deck.ca, both.as_bytes());
        ["m0", "m1"].into_iter().for_each(renew);
        pki::replace(&deck.ca, new.pem.as_bytes());

        wait_for_problem(&ports, "", "m0 could not connect to m2 again");
        wait_for_problem(&ports, "", "of m2 for the peer side does not fit its own CA file");
        assert!(metric(&cluster, 2, "quorate_tls_certificate_invalid").await > 0.0);
        // The member sets the gauge before it logs the warning.
        cluster.wait_logged(2, 0, "would refuse a certificate").await;
        Ctl::start(&cluster, &["ok-to-stop", "m1"]).fails("could not connect").await;

        // The old CA expires within a day, but signs no certificate that is in use.
        renew("m2");
        pki::replace(&deck.ca, both.as_bytes());
        wait_proved(&cluster).await;
        launcher::wait_for("no problem", || {
            let problems = doctor(&ports, "--strict")["problems"].to_string();
            if problems == "[]" { Ok(()) } else { Err(problems) }
        });
    });
}
