//! The part of the lock that outlasts a command: a member may stop at any moment, so no other may.
//!
//! One lease says that the member is reserved. A second names the process that it ran then, by its
//! start time. No program waits for the member's return. Instead, each later command takes the
//! reservation as over if the member is sound in a process without such a lease.
//!
//! Only the holder of the [`Exclusion`](super::exclusion::Exclusion) makes or ends a reservation,
//! and it judges by a survey that began after it became the holder.

use std::time::Duration;

use quorate_client::{Client, ClientError};
use quorate_health::{Cluster, Id, Member};

use super::leases;
use super::observer::Observer;
use crate::values::GoDuration;

/// How much longer the lease of the process lasts. Its expiry would look like a restart.
const MARGIN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
pub enum Holder {
    /// Whoever has run `ok-to-stop --lock`.
    Operator,
    Roll,
}

#[derive(Clone, Copy, PartialEq)]
pub struct Reservation {
    pub holder: Holder,
    pub member: Id,
}

/// The reservations of a cluster.
#[derive(Default)]
pub struct Reservations {
    /// Each with a sentence about it.
    pub standing: Vec<(Reservation, String)>,
    over: Vec<Reservation>,
}

/// Returns the start time of the member's process in hundredths of a second, as Linux has it.
fn start_of(member: &Member) -> Option<i64> {
    member.start_time().map(|time| (time * 100.0).round() as i64)
}

impl Reservation {
    pub fn lease(self) -> i64 {
        let holder = if self.holder == Holder::Roll { "roll" } else { "operator" };
        leases::id(&format!("{holder} stops {}", self.member))
    }

    fn lease_of_process(self, start: Option<i64>) -> i64 {
        let start = start.map_or("unknown".to_owned(), |start| start.to_string());
        leases::id(&format!("{:x} began at {start}", self.lease()))
    }

    /// Reserves `member` for `ttl`, in place of what an earlier reservation has left.
    pub async fn make(
        self,
        client: &Client,
        member: &Member,
        ttl: Duration,
    ) -> Result<(), ClientError> {
        let process = self.lease_of_process(start_of(member));
        for lease in [self.lease(), self.lease_of_process(None), process] {
            if leases::remaining(client, lease).await?.is_some() {
                leases::revoke(client, lease).await?;
            }
        }
        leases::grant(client, process, ttl.saturating_add(MARGIN)).await?;
        leases::grant(client, self.lease(), ttl).await
    }

    /// Ends a reservation that was made for `member`. A failure only leaves it to expire.
    pub async fn end(self, client: &Client, member: &Member) {
        if leases::revoke(client, self.lease()).await.is_ok() {
            leases::revoke(client, self.lease_of_process(start_of(member))).await.ok();
        }
    }

    /// Whether `member` is known to run another process than when it was reserved.
    async fn has_restarted(self, client: &Client, member: &Member) -> Result<bool, ClientError> {
        let Some(start) = start_of(member) else { return Ok(false) };
        // A start time is derived from the wall clock, so it can move by a whole second.
        for start in [Some(start), Some(start - 100), Some(start + 100), None] {
            if leases::remaining(client, self.lease_of_process(start)).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Says how to end the reservation early.
    pub fn way_out(self, name: &str) -> String {
        format!("if nothing will stop {name} any more, run `lease revoke {:016x}`", self.lease())
    }
}

impl Reservations {
    /// `cluster` is the last survey of `observer`.
    pub async fn read(observer: &Observer, cluster: &Cluster) -> Result<Self, ClientError> {
        let (client, mut found) = (observer.client(cluster), Reservations::default());
        for member in &cluster.members {
            for holder in [Holder::Operator, Holder::Roll] {
                let reservation = Reservation { holder, member: member.id };
                let Some(left) = leases::remaining(&client, reservation.lease()).await? else {
                    continue;
                };
                if observer.is_sound(member) && reservation.has_restarted(&client, member).await? {
                    found.over.push(reservation);
                    continue;
                }
                let who = if holder == Holder::Roll { "a roll" } else { "ok-to-stop" };
                // Whole minutes keep a command that waits from printing this each second.
                let left = Duration::from_secs(left.as_secs().div_ceil(60).max(1) * 60);
                let (name, left) = (member.called(), GoDuration::from(left));
                let text = format!(
                    "{who} holds the lock until {name} has restarted and is sound, or for up to \
                     {left}; {}",
                    reservation.way_out(&name)
                );
                found.standing.push((reservation, text));
            }
        }
        Ok(found)
    }

    /// Removes those that are over, because they would stand again if their member failed later.
    pub async fn remove_over(&self, client: &Client) -> Result<(), ClientError> {
        for reservation in &self.over {
            leases::revoke(client, reservation.lease()).await?;
        }
        Ok(())
    }

    /// Returns the sentences about those that stand, except for those that `is_own`.
    pub fn reasons(&self, is_own: impl Fn(Reservation) -> bool) -> Vec<String> {
        let others = self.standing.iter().filter(|(reservation, _)| !is_own(*reservation));
        others.map(|(_, text)| text.clone()).collect()
    }
}
