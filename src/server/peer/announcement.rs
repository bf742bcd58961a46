//! Exchanges [`Announcement`]s. Both ends of a stream send theirs in a header.
//!
//! Raft decides whether to stamp a proposal with a term from the leader's last announcement, but
//! the leader's process may since have been replaced by another program. So a stamped proposal is
//! sent only on a connection whose other end has announced support. A connection that POSTs
//! messages queries [`PATH`] first.

use http::StatusCode;
use quorate_config::Url;
use quorate_core::raft::failover::Announcement;
use quorate_core::types::MemberId;

use super::context::PeerContext;
use super::pipeline::{Connection, PostError};
use crate::actors::raft::Link;

pub const HEADER: &str = "X-Quorate-Failover";
/// The path that serves the header's JSON. etcd and earlier releases return 404.
pub const PATH: &str = "/quorate/failover";

/// Fails unless the process at the other end of `connection` accepts stamped proposals.
pub async fn check_stamps(
    connection: &mut Connection,
    net: &PeerContext,
    peer: MemberId,
    url: &Url,
) -> Result<(), PostError> {
    if !connection.takes_stamps {
        let announced = match connection.get(net, url, PATH).await? {
            (StatusCode::OK, body) => serde_json::from_slice(&body).unwrap_or_default(),
            (StatusCode::NOT_FOUND, _) => Announcement::default(),
            // Other statuses are errors, so that a proxy in front of a dead leader cannot turn fast
            // elections off.
            (status, _) => {
                let text = format!("no announcement at {PATH}");
                return Err(PostError::Refused { status: status.as_u16(), text });
            }
        };
        net.raft.link.do_send(Link::Up(peer, announced));
        connection.takes_stamps = announced.stamped_proposals;
    }
    if connection.takes_stamps { Ok(()) } else { Err(PostError::NoStamps) }
}
