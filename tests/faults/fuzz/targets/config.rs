//! Fuzzes the parsing of flags, configuration files and their values.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs;

use engine_api::Options;
use quorate_config::flags::FLAGS;
use quorate_config::slot::parse_options;
use quorate_config::{
    Asked, AuthToken, CompactionMode, Config, Retention, Surroundings, Url, duration,
};
use quorate_core::cluster::membership::Version;
use quorate_core::limits::Rule;
use quorate_core::snap::{SnapName, db_name, parse_db_name};
use quorate_core::wal::SegmentName;
use tempfile::TempDir;

use super::heap::bounded;
use super::scratch;

/// A configuration file.
pub fn config_file(data: &[u8]) {
    thread_local! {
        static DIR: OnceCell<TempDir> = const { OnceCell::new() };
    }
    DIR.with(|dir| {
        let path = dir.get_or_init(scratch::directory).path().join("q.yml");
        fs::write(&path, data).unwrap();
        let path = path.to_str().expect("a path of our own").to_owned();
        bounded(data, 4096, || load(&["--config-file".to_owned(), path]));
    });
}

/// A limits file. Each rule has to come back from its settings, as it does in a message and after a
/// restart.
pub fn limits_file(data: &[u8]) {
    const QUOTA: Option<u64> = Some(2 << 30);
    bounded(data, 4096, || {
        for rule in quorate_config::limits::parse(data, QUOTA).unwrap_or_default() {
            assert!(rule.limits().all(|(_, max)| max.is_finite() && max >= 0.0));
            assert_eq!(Rule::parse(rule.settings(), QUOTA).as_ref(), Ok(&rule));
        }
    });
}

/// A line each: flags, and texts that stand in flags, names of files and answers of other members.
pub fn config_words(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    bounded(data, 4096, || {
        let lines: Vec<String> = text.lines().map(ToOwned::to_owned).collect();
        // The line could name any file of the machine.
        if !text.contains("config-file") {
            load(&lines);
        }
        lines.iter().for_each(|line| word(line));
    });
}

/// A configuration that is taken can be given once more, flag by flag.
fn load(args: &[String]) {
    let host = || Ok("192.0.2.7".to_owned());
    let surroundings = Surroundings { env: BTreeMap::new(), default_host: &host };
    let Ok(Asked::Serve(config)) = quorate_config::load(args, &surroundings, &mut Vec::new())
    else {
        return;
    };
    let (mut given, mut again) = (*config, Config::default());
    for flag in FLAGS {
        let printed = (flag.slot)(&mut given).print();
        let mut slot = (flag.slot)(&mut again);
        if slot.set_text(&printed).is_ok() {
            assert_eq!(slot.print(), printed, "--{}", flag.name);
        } else {
            // The flag has no value here, and some flags cannot print that.
            assert!(printed.is_empty(), "--{}={printed} cannot be given", flag.name);
        }
    }
}

fn word(text: &str) {
    if let Ok(read) = duration::parse(text) {
        assert_eq!(duration::parse(&read.to_string()), Ok(read));
    }
    for mode in [CompactionMode::Periodic, CompactionMode::Revision] {
        if let Ok(read @ Retention::Period(_)) = Retention::parse(mode, text) {
            assert_eq!(Retention::parse(mode, &read.to_string()), Ok(read));
        }
    }
    if let Ok(url) = Url::parse(text) {
        let again = Url::parse(url.as_str()).expect("it is one");
        assert_eq!((again.host(), again.port()), (url.host(), url.port()));
        assert_eq!(again, url);
    }
    drop(AuthToken::parse(text));
    if let Ok(options) = parse_options(text) {
        engine_built_in::ALL.iter().for_each(|engine| drop(Options::new(engine.about, &options)));
    }
    if let Some(version) = Version::parse(text) {
        assert_eq!(Version::parse(&version.to_string()), Some(version));
    }
    if let Some(name) = SegmentName::parse(text) {
        assert_eq!(name.to_string(), text);
    }
    if let Some(name) = SnapName::parse(text) {
        assert_eq!(name.to_string(), text);
    }
    if let Some(index) = parse_db_name(text) {
        assert_eq!(db_name(index), text);
    }
}
