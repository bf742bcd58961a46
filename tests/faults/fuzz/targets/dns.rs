//! Fuzzes the parsing of the system's resolver configuration files.

use quorate_net::dns::config::Config;

use super::heap::bounded;

/// The same text as hosts, resolv.conf and nsswitch.conf. Nothing is looked up in DNS.
pub fn dns_config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    bounded(data, 1024, || {
        let config = Config::parse(text.to_string(), &text, &text);
        assert!((1..=3).contains(&config.servers.len()));
        for name in text.split_whitespace().take(8) {
            drop(config.candidates(name));
            for address in config.hosts_addresses(name) {
                assert!(!config.hosts_names(address.ip().to_canonical()).is_empty());
            }
        }
    });
}
