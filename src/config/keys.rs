//! The keys of the configuration file, and which of them a misspelt key may mean.

use super::Config;
use super::flags::{FILE_ONLY, FLAGS, Flag, Group};
use super::slot::Slot;
use super::units::Unit;

/// The section that may only contain Quorate's own keys.
pub(crate) const OWN_SECTION: &str = "quorate";

/// A setting that a file can hold.
#[derive(Clone, Copy)]
pub(crate) struct Setting {
    /// The dotted key in its exact spelling, without [`OWN_SECTION`].
    pub key: &'static str,
    pub flag: Option<&'static Flag>,
    pub slot: fn(&mut Config) -> Slot<'_>,
}

impl Setting {
    /// The name of its flag, or else its key.
    pub fn name(self) -> &'static str {
        self.flag.map_or(self.key, |flag| flag.name)
    }

    pub fn is_own(self) -> bool {
        self.flag.is_some_and(|flag| flag.group == Group::Own)
    }

    /// Whether no file for etcd has it. etcd 3.5 has `enable-v2` too.
    pub fn is_only_own(self) -> bool {
        self.is_own() && self.key != "enable-v2"
    }

    /// Whether no message may show its value.
    pub fn is_secret(self) -> bool {
        let secrets =
            ["discovery-password", "discovery-token", "discovery-config.client.auth.token"];
        secrets.contains(&self.name())
    }

    pub fn unit(self, slot: &Slot<'_>) -> Option<Unit> {
        match slot {
            Slot::Duration(_) => Some(Unit::Nanoseconds),
            Slot::Uint(_) | Slot::Int(_) => Unit::of_number(self.key),
            _ => None,
        }
    }
}

pub(crate) fn all() -> impl Iterator<Item = Setting> {
    let of_flag = |flag: &'static Flag| {
        flag.key().map(|key| Setting { key, flag: Some(flag), slot: flag.slot })
    };
    let of_file =
        FILE_ONLY.iter().map(|only| Setting { key: only.key, flag: None, slot: only.slot });
    FLAGS.iter().filter_map(of_flag).chain(of_file)
}

/// Looks up the setting for a dotted key, ignoring case.
pub(crate) fn find(key: &str) -> Option<Setting> {
    match in_own_section(key) {
        Some(own) => all().find(|it| it.is_own() && it.key.eq_ignore_ascii_case(own)),
        None => all().find(|it| it.key.eq_ignore_ascii_case(key)),
    }
}

/// Strips [`OWN_SECTION`] from `key`. Returns `None` if the key is not in that section.
pub(crate) fn in_own_section(key: &str) -> Option<&str> {
    let (section, own) = key.split_once('.')?;
    section.eq_ignore_ascii_case(OWN_SECTION).then_some(own)
}

/// Whether `key` is the name of a section, whatever its case.
pub(crate) fn is_section(key: &str) -> bool {
    key.eq_ignore_ascii_case(OWN_SECTION) || sections().any(|it| it.eq_ignore_ascii_case(key))
}

fn sections() -> impl Iterator<Item = &'static str> {
    all().flat_map(|it| it.key.match_indices('.').map(move |(at, _)| &it.key[..at]))
}

/// The key or section that an unknown key resembles.
pub(crate) struct Meant {
    pub key: &'static str,
    /// Whether only Quorate has it, so that a file for etcd cannot have meant it.
    pub is_own: bool,
}

/// Finds what the unknown dotted `key` may mean: a key with a slip in its spelling, one in the
/// wrong section, or the name of a flag or of a variable.
pub(crate) fn meant(key: &str) -> Option<Meant> {
    // Comparing costs the product of the lengths.
    let key = Some(key).filter(|key| key.len() <= 200)?;
    if FLAGS.iter().any(|flag| flag.name == key && flag.key().is_none()) {
        return None;
    }
    let letters = |text: &str| text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
    let (whole, last) = (letters(key), letters(key.rsplit('.').next()?));
    let bare = [OWN_SECTION, "etcd"].iter().find_map(|prefix| last.strip_prefix(prefix));
    let typed = [&*whole, &*last, bare.unwrap_or(&last)];
    let names =
        all().flat_map(|it| [it.key, it.name()].map(|name| (name, it.key, it.is_only_own())));
    let names = names.chain(sections().map(|it| (it, it, false)));
    let near = names.chain([(OWN_SECTION, OWN_SECTION, true)]).filter_map(|(name, key, is_own)| {
        let name = letters(name);
        let slips = typed.iter().map(|typed| strsim::osa_distance(typed, &name)).enumerate();
        let (slips, form) = slips.map(|(form, slips)| (slips, form)).min()?;
        (slips <= (name.len() / 5).min(2)).then_some((slips, form, is_own, key))
    });
    near.min().map(|(_, _, is_own, key)| Meant { key, is_own })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_is_told_from_a_key_of_another_program() {
        for (typed, key, is_own) in [
            ("backup_to", "backup-to", true),
            ("backupTo", "backup-to", true),
            ("backup.to", "backup-to", true),
            ("bakcup-to", "backup-to", true),
            ("QUORATE_BACKUP_TO", "backup-to", true),
            ("peer-transport-security.engine", "engine", true),
            ("quorat", "quorate", true),
            ("enable-v3", "enable-v2", false),
            ("ETCD_DATA_DIR", "data-dir", false),
            ("peer-cert-file", "peer-transport-security.cert-file", false),
            ("peer-transport-security.certfile", "peer-transport-security.cert-file", false),
            ("client-transport-secruity", "client-transport-security", false),
        ] {
            assert_eq!(meant(typed).map(|it| (it.key, it.is_own)), Some((key, is_own)), "{typed}");
        }
        // etcd 3.4 to 3.6 have these, or ignore them in the files of deployers.
        for typed in ["quorum", "ca-file", "experimental-enable-v2v3", "server-feature-gates", "x"]
        {
            assert!(meant(typed).is_none_or(|it| !it.is_own), "{typed}");
        }
    }
}
