//! Tests `quorate config show`, and that the way in which a file was saved does not matter.

use std::fs;

use quorate_config::flags::{FILE_ONLY, FLAGS};
use quorate_config::slot::Slot;
use quorate_config::{Config, Loaded};
use seeded::Random;
use serde_json::{Value, json};

use super::check::Home;
use super::loader::{Written, examine};

fn loaded(bytes: impl AsRef<[u8]>) -> Result<Loaded, String> {
    let file = Written::new("");
    fs::write(&file.path, bytes).unwrap();
    let (loaded, errors) = examine(&file.path, &[], &[]);
    errors.first().map_or(Ok(loaded), |error| Err(error.to_string()))
}

fn any_value(slot: &Slot<'_>, rng: &mut Random) -> Value {
    let odd =
        ["", "01", "no", "a b", "a: #b", "\"ö\\\n", "*", "7d", "10", "debug", "lmdb", "revision"];
    match slot {
        Slot::Bool(_) => json!(rng.one_in(2)),
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => {
            json!(rng.pick(&[-1_i64, 0, 1, 100, 1500, 64 << 20, (1 << 31) + 1, i64::MAX]))
        }
        Slot::Duration(_) => json!(rng.pick(&["0", "1.5s", "90m", "3d", "1h0m0.000000001s"])),
        Slot::Choice(_, words) | Slot::Choices(_, words) => json!(rng.pick(words)),
        Slot::Urls(_) => json!(rng.pick(&["http://0.0.0.0:1", "https://[::1]:2,unix:///s", ""])),
        Slot::Origins(_) => json!(rng.pick(&["*", "http://a:1,http://b:2"])),
        Slot::List(_) | Slot::UniqueList(_) => json!([rng.pick(&odd), rng.pick(&odd)]),
        Slot::Gates(_) => json!(rng.pick(&["AllAlpha=true", "LeaseCheckpoint=true"])),
        Slot::Options(_) => {
            json!({"cache-bytes": rng.pick(&["64MiB", "5000001"]), "compression": "zstd"})
        }
        Slot::Text(_) | Slot::Path(_) | Slot::Set(_) => json!(rng.pick(&odd)),
    }
}

#[test]
fn what_is_shown_loads_as_the_same_settings_and_is_shown_alike() {
    let of_flags = FLAGS.iter().filter_map(|flag| Some((flag.key()?, flag.slot)));
    let keys = of_flags.chain(FILE_ONLY.iter().map(|it| (it.key, it.slot)));
    let is_masked =
        |key: &str| [".token", "password", "discovery"].iter().any(|it| key.ends_with(it));
    let keys = Vec::from_iter(keys.filter(|it| !is_masked(it.0)));
    let without_sources = |text: &str| {
        let lines = text.lines().map(|line| line.rsplit_once("  # line ").map_or(line, |it| it.0));
        Vec::from_iter(lines).join("\n")
    };
    let (mut rng, mut valid) = (Random::new(seeded::seed("SEED")), 0);
    while valid < 60 {
        let mut file = json!({});
        for _ in 0..8 {
            let (key, slot) = rng.pick(&keys);
            let value = any_value(&slot(&mut Config::default()), &mut rng);
            *key.split('.').fold(&mut file, |map, name| &mut map[name]) = value;
        }
        let Ok(mut first) = loaded(file.to_string()) else { continue };
        let shown = first.show(&[]);
        let mut second = loaded(&shown).unwrap_or_else(|error| panic!("{error}\n{file}\n{shown}"));
        assert_eq!(without_sources(&second.show(&[])), without_sources(&shown), "{file}");
        // These are raw inputs, of which several forms mean the same.
        (first.config.given, second.config.given) =
            (Config::default().given, Config::default().given);
        assert_eq!(second.config, first.config, "{file}");
        valid += 1;
    }
}

#[test]
fn each_setting_has_its_source_and_secrets_are_masked() {
    let home = Home::new();
    home.write(
        "quota-backend-bytes: 4294967296\nexperimental-max-learners: 2\nengine: lmdb\nunder-deployer: true\n\
         discovery-proxy: http://u:hunter2@h:1\nbackup-to: s3://k:hunter2@b/p\n\
         discovery-config: {client: {auth: {password: hunter2, token: hunter2}}}",
    );
    let (code, shown) = home.run("config show q.yml --engine=fjall");
    assert!(code == 0 && !shown.contains("hunter2"), "{shown}");
    for line in [
        "quota-backend-bytes: 4GiB  # line 7",
        "max-learners: 2  # line 8",
        "# election-timeout: 1s",
        "  engine: fjall  # flag --engine",
        "  # hold-cluster-version: true  # derived",
        "      password: \"(hidden)\"  # line 13",
    ] {
        assert!(shown.lines().any(|it| it == line), "{line}\n{shown}");
    }
    let (loaded, _) =
        examine(&home.0.temp.path().join("q.yml"), &[], &[("QUORATE_SCRUB_INTERVAL", "48h")]);
    assert!(
        loaded.show(&[]).contains("  scrub-interval: 48h  # variable QUORATE_SCRUB_INTERVAL\n")
    );
    home.write("name: 01");
    assert_eq!(home.run("config show q.yml").0, 1);
}

#[test]
fn a_file_means_the_same_however_it_was_saved() {
    let clean = "name: größe\nquota-backend-bytes: 4GiB\nquorate:\n  scrub-interval: 36h\n";
    let utf16 = [0xfeff].into_iter().chain(clean.encode_utf16()).flat_map(u16::to_le_bytes);
    let texts = [
        clean.replace('\n', "\r\n"),
        clean.replace('\n', " \t\n\n"),
        clean.replace('\n', " # why\n"),
        format!("\u{feff}# A member\n{}", clean.trim_end()),
        format!("---\n{clean}...\n"),
        format!("%YAML 1.1\n---\n{clean}---\n"),
        clean.replace("  scrub", "        scrub").replace(": ", ":   "),
        clean.replace("4GiB", "'4 Gi'").replace("36h", "\"1d 12h\""),
        clean.replace("4GiB", "4_294_967_296").replace("36h", "129600000000000"),
        clean.replace("quorate:\n  ", ""),
        r#"{"name": "größe", "quota-backend-bytes": 4.294967296e9, "quorate": {"scrub-interval": "36h"}}"#.into(),
    ];
    let wanted = loaded(clean).unwrap();
    assert_eq!(wanted.config.scrub_interval.as_secs(), 36 * 3600);
    assert_eq!(wanted.config.storage.quota_bytes, Some(4 << 30));
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16.collect()]) {
        let (variant, shown) = (loaded(&bytes), bytes.escape_ascii());
        let variant = variant.unwrap_or_else(|error| panic!("{shown}: {error}"));
        assert_eq!(variant.config, wanted.config, "{shown}");
        assert_eq!(variant.notices.len(), wanted.notices.len(), "{shown}: {:?}", variant.notices);
    }
    let huge = loaded("#".repeat((4 << 20) + 1)).unwrap_err();
    assert!(huge.ends_with("it is larger than 4 MiB"), "{huge}");
}
