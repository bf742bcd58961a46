//! The members of a cluster, as they are typed and as the folder records them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Error;

/// X.509 allows no longer name in a subject. A peer's has `-peer` behind it.
const NAME_MAX: usize = 59;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    /// A host name in lower case, or an IP address without brackets.
    pub host: String,
    pub client_port: u16,
    pub peer_port: u16,
    pub metrics_port: u16,
}

/// Checks a name that becomes that of a folder.
fn name(text: &str, also: &str) -> Result<String, String> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || also.contains(it);
    let begins_well = text.starts_with(|it: char| it.is_ascii_alphanumeric());
    match begins_well && text.len() <= NAME_MAX && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "want a name of at most {NAME_MAX} letters, digits and any of {also}, which begins with a letter or a digit"
        )),
    }
}

pub fn user_name(text: &str) -> Result<String, String> {
    name(text, "._-@:")
}

pub fn host(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
    };
    let name = text.trim_end_matches('.');
    let is_number = name.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_ok());
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            Err(format!("nobody can dial {ip}: give the machine's address"))
        }
        Ok(ip) => Ok(ip.to_canonical().to_string()),
        Err(_) if !is_number && name.split('.').all(is_label) => Ok(name.to_ascii_lowercase()),
        Err(_) => Err(format!("{text:?} is neither a host name nor an IP address")),
    }
}

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (given, address) = text.split_once('=').ok_or("want NAME=HOST, such as m1=10.0.0.1")?;
        let address = address.trim();
        if address.contains('/') {
            return Err("want a host without a scheme or a path, such as m1=10.0.0.1".to_owned());
        }
        let host_length = match address.parse::<IpAddr>() {
            Ok(_) => None,
            Err(_) if address.starts_with('[') => address.find(']').map(|at| at + 1),
            Err(_) => address.find(':'),
        };
        let (host_text, ports) = address.split_at(host_length.unwrap_or(address.len()));
        let wanted = "want HOST, HOST:PORT or HOST:CLIENT:PEER:METRICS, with IPv6 in brackets";
        let mut ports = ports.split(':');
        ports.next().filter(|rest| rest.is_empty()).ok_or(wanted)?;
        let ports = ports.map(|port| port.parse::<u16>().ok().filter(|port| *port > 0));
        let [client_port, peer_port, metrics_port] =
            match ports.collect::<Option<Vec<_>>>().ok_or(wanted)?[..] {
                [] => [2379, 2380, 2381],
                [port @ ..=65533] => [port, port + 1, port + 2],
                [client, peer, metrics] => [client, peer, metrics],
                _ => return Err(wanted.to_owned()),
            };
        let (name, host) = (name(given.trim(), "._-")?, host(host_text)?);
        Ok(Member { name, host, client_port, peer_port, metrics_port })
    }
}

impl Member {
    pub fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    pub fn address(&self, port: u16) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{port}", self.host),
            false => format!("{}:{port}", self.host),
        }
    }

    pub fn url(&self, port: u16) -> String {
        format!("https://{}", self.address(port))
    }

    /// A member cannot listen on a host name, so it then takes all addresses.
    pub fn listen_url(&self, port: u16) -> String {
        match self.is_local() || self.host.parse::<IpAddr>().is_ok() {
            true => self.url(port),
            false => format!("https://0.0.0.0:{port}"),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Cluster {
    pub token: String,
    pub members: Vec<Member>,
    /// Further names in the certificates of the client ports.
    pub client_hosts: Vec<String>,
}

impl Cluster {
    pub fn new(members: Vec<Member>, client_hosts: Vec<String>) -> Result<Self, Error> {
        let token = format!("quorate-{:016x}", fastrand::u64(..));
        let cluster = Cluster { token, members, client_hosts };
        cluster.check().map(|()| cluster)
    }

    /// Refuses members that could not form a cluster.
    pub fn check(&self) -> Result<(), Error> {
        let refuse = |what| Err(Error::Refused(what));
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for member in &self.members {
            let name = &member.name;
            if !names.insert(name) {
                return refuse(format!("two members are named {name}"));
            }
            if member.is_local() != self.members[0].is_local() {
                return refuse("either all members have a loopback address, or none".to_owned());
            }
            let host = if member.host == "localhost" { "127.0.0.1" } else { &member.host };
            for port in [member.client_port, member.peer_port, member.metrics_port] {
                if !addresses.insert((host, port)) {
                    let taken = member.address(port);
                    return refuse(format!(
                        "{name} needs {taken}, which is taken: give it other ports"
                    ));
                }
            }
        }
        Ok(())
    }

    pub fn initial(&self) -> String {
        let entries = self.members.iter().map(|it| format!("{}={}", it.name, it.url(it.peer_port)));
        Vec::from_iter(entries).join(",")
    }

    pub fn shares_host(&self, member: &Member) -> bool {
        self.members.iter().any(|it| it.host == member.host && it.name != member.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_read_as_people_type_them() {
        for (text, client, metrics) in [
            ("m=10.0.0.1", "https://10.0.0.1:2379", 2381),
            ("m = Db-1.Example.com.", "https://db-1.example.com:2379", 2381),
            ("m=fd00:0::1", "https://[fd00::1]:2379", 2381),
            ("m=[fd00::1]:3379", "https://[fd00::1]:3379", 3381),
            ("m=h:1:5:9", "https://h:1", 9),
        ] {
            let member: Member = text.parse().expect(text);
            assert_eq!((&*member.url(member.client_port), member.metrics_port), (client, metrics));
        }
        for text in [
            "10.0.0.1",
            "../m=h",
            "m=",
            "m=https://h:1",
            "m=0.0.0.0",
            "m=10.0.0.256",
            "m=h:0",
            "m=h:65534",
            "m=h:1:2",
            "m=[::1]1",
            "m=a b",
            "m=h;x",
        ] {
            assert!(text.parse::<Member>().is_err(), "{text}");
        }
    }

    #[test]
    fn members_that_could_not_meet_are_refused() {
        let refusal = |list: &str| {
            let members = list.split(',').map(|it| it.parse().unwrap()).collect();
            Cluster::new(members, Vec::new()).err().map(|it| it.to_string()).unwrap_or_default()
        };
        assert_eq!(refusal("a=h,b=h:2382,c=i"), "");
        assert_eq!(refusal("a=h,a=i"), "two members are named a");
        assert!(refusal("a=localhost,b=127.0.0.1:2381").starts_with("b needs 127.0.0.1:2381"));
        assert!(refusal("a=h,b=::1").contains("loopback"));
    }
}
