//! Refuses a data directory that belongs to another member of the same cluster.
//!
//! If two members swap directories, their peers dial each one at the other's address. Such a
//! cluster serves while a third member is up, but loses its quorum when that member goes down.

use quorate_config::{Config, Url};
use quorate_core::cluster::membership::{MemberRecord, Membership};

use super::BootstrapError;
use crate::peer::cluster_info::peer_urls;

/// Fails if `config` describes a member other than the directory's owner. A matching address alone
/// is no evidence, because `member update` may have reassigned it while this member was down.
pub fn check(config: &Config, members: &Membership) -> Result<(), BootstrapError> {
    let Some(owner) = members.get(members.local) else { return Ok(()) };
    let (name, urls) = (&config.member.name, &config.cluster.advertise_peer_urls);
    let is_addressed =
        |member: &MemberRecord| peer_urls(member).iter().any(|url: &Url| urls.contains(url));
    // Only a first start needs the peer URLs, so later starts may leave them at their default.
    let is_renamed = *urls == Config::default().cluster.advertise_peer_urls && owner.name != *name;
    let is_configured = |other: &&MemberRecord| {
        other.id != owner.id && other.name == *name && (is_renamed || is_addressed(other))
    };
    match members.members().find(is_configured).filter(|_| !is_addressed(owner)) {
        None => Ok(()),
        Some(other) => {
            let [owner, other] = [owner, other].map(|it| format!("{:x} ({})", it.id, it.name));
            Err(BootstrapError::OtherMember { dir: config.member.data_dir.clone(), owner, other })
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::types::{ClusterId, MemberId};

    use super::*;

    #[test]
    fn only_the_name_and_address_of_another_member_are_refused() {
        let url = |n| format!("http://10.0.0.{n}:2380");
        let member = |id| MemberRecord {
            id,
            name: format!("m{id}"),
            peer_urls: vec![url(id)],
            ..Default::default()
        };
        let mut members = Membership::new(ClusterId(9), MemberId(1), 1);
        members.restore([1, 2, 3].map(member), []);
        for (name, host, is_refused) in [
            ("m1", Some(1), false),
            ("m1", None, false),
            ("m1", Some(2), false),
            ("m2", Some(1), false),
            ("m2", Some(9), false),
            ("new", None, false),
            ("m2", Some(2), true),
            ("m2", None, true),
        ] {
            let mut config = Config::default();
            config.member.name = name.into();
            if let Some(host) = host {
                config.cluster.advertise_peer_urls = vec![Url::parse(&url(host)).unwrap()];
            }
            assert_eq!(check(&config, &members).is_err(), is_refused, "{name} at {host:?}");
        }
    }
}
