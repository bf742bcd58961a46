//! Checks that the settings of the releases are still accepted.

use std::collections::BTreeMap;

use quorate::config::{Asked, ConfigError, Notice, Surroundings, flags, load};
use quorate_backup::store::Location;

fn loaded(args: &[&str]) -> (Result<Asked, ConfigError>, Vec<Notice>) {
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    let host = || Ok("10.0.0.1".to_owned());
    let surroundings = Surroundings { env: BTreeMap::new(), default_host: &host };
    let mut notices = Vec::new();
    let asked = load(&args, &surroundings, &mut notices);
    (asked, notices)
}

#[test]
fn flags_variables_and_keys_stay() {
    for line in include_str!("settings.txt").lines().skip(1) {
        let stays = match Vec::from_iter(line.split(' '))[..] {
            ["-", "-", key] => flags::FILE_ONLY.iter().any(|setting| setting.key == key),
            [name, "-", "-"] => flags::IGNORED.contains(&name),
            [name, variable, key] => flags::find(name).is_some_and(|flag| {
                flag.env() == variable && (key == "-" || flag.key() == Some(key))
            }),
            _ => panic!("not three columns: {line}"),
        };
        assert!(stays, "{line}");
    }
}

#[test]
fn older_names_and_options_stay() {
    for line in include_str!("accepted.txt").lines().skip(1) {
        let (asked, _) = loaded(&Vec::from_iter(line.split(' ')));
        assert!(matches!(asked, Ok(Asked::Serve(_))), "{line}: {asked:?}");
        // The configuration keeps this URL as text.
        if let Some(url) = line.strip_prefix("--backup-to=") {
            url.parse::<Location>().expect(line);
        }
    }
}
