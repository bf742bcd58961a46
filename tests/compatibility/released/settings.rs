//! Reads and changes the configuration with the public API, as an external program would.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use quorate::backup::store::Location;
use quorate::config::duration::{self, GoDuration};
use quorate::config::slot::{self, Refusal, Slot};
use quorate::config::url::{self, UrlError};
use quorate::config::validate::initial_text;
use quorate::config::{
    Asked, AuthToken, ClusterState, CompactionMode, Config, ConfigError, FeatureGates, Gate,
    JwtOptions, LogFormat, LogLevel, LogOutput, MetricsDetail, Notice, Origins, PhysicalQuota,
    Retention, Rotation, Scheme, Surroundings, Telling, Url, file, flags, gates, help, load,
    support, types,
};

fn loaded(args: &[&str]) -> (Result<Asked, ConfigError>, Vec<Notice>) {
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    let host = || Ok("10.0.0.1".to_owned());
    let surroundings = Surroundings { env: BTreeMap::new(), default_host: &host };
    let mut notices = Vec::new();
    let asked = load(&args, &surroundings, &mut notices);
    (asked, notices)
}

#[test]
fn a_command_line_becomes_a_configuration() {
    let (asked, notices) = loaded(&["--name", "m1", "--heartbeat-interval=50"]);
    let Ok(Asked::Serve(config)) = asked else { panic!("a member is asked for") };
    assert_eq!((&*config.member.name, config.raft.heartbeat_ms), ("m1", 50));
    assert_eq!((config.raft.election_ticks(), config.raft.request_timeout().as_secs()), (20, 7));
    assert!(config.member.snap_dir().ends_with("member/snap"));
    assert_eq!(initial_text(&config.cluster.initial), "m1=http://localhost:2380");
    assert!(config.check_join().is_ok());
    assert!(config.check_bootstrap(&|_| Ok([10, 0, 0, 1].into())).is_ok());
    assert!(notices.iter().any(|notice| matches!(notice, Notice::OnePort) && notice.is_warning()));
    assert_eq!(loaded(&["--help"]).0.expect("no error"), Asked::Help);
    assert_eq!(loaded(&["--version"]).0.expect("no error"), Asked::Version);

    let unknown = loaded(&["--no-such-flag"]).0.expect_err("it is refused");
    assert!(matches!(unknown, ConfigError::UnknownFlag(_)));
    assert_eq!((unknown.telling(), unknown.exit_code()), (Telling::Usage, 2));
}

#[test]
fn a_configuration_is_put_together_by_hand() {
    let mut config = Config::default();
    let member: &mut quorate::config::Member = &mut config.member;
    member.data_dir = "data".into();
    config.member.wal_dir = Some("wal".into());
    config.listen.client_urls = Url::parse_list("http://127.0.0.1:0").expect("a URL");
    config.listen.cors = Origins::Only(BTreeSet::from(["https://a".to_owned()]));
    config.limits.max_txn_ops = 256;
    config.storage.engine = quorate::engines::DEFAULT;
    config.storage.quota_physical = PhysicalQuota::Off;
    config.cluster.state = ClusterState::New;
    config.discovery.srv = String::new();
    config.client_tls.cert_file = "cert.pem".into();
    config.tls.min_version = "TLS1.3".to_owned();
    config.auth.token = AuthToken::Simple;
    config.compaction.auto = Retention::Revisions(100);
    config.watch.progress_notify_interval = Duration::from_secs(1);
    config.checks.corrupt_check_time = Duration::ZERO;
    config.observe.metrics = MetricsDetail::Extensive;
    config.log.outputs = vec![LogOutput::File("q.log".into())];
    config.log.rotation = Some(Rotation { maxsize: 1, ..Default::default() });
    config.tracing.enabled = false;
    config.gates.set(Gate::InitialCorruptCheck, true);
    assert!(config.gates.enabled(Gate::InitialCorruptCheck));
    assert_eq!(config.storage.quota().physical, None);
    assert!(config.listen.cors.allows("https://a"));
    assert_eq!(config.clone(), config);
}

#[test]
fn texts_are_read_as_by_etcd() {
    let url = Url::parse("https://127.0.0.1:2379").expect("a URL");
    assert_eq!((url.scheme(), url.host(), url.port()), (Scheme::Https, "127.0.0.1:2379", 2379));
    assert_eq!(
        (url.host_name(), url.ip(), url.socket_path()),
        ("127.0.0.1", "127.0.0.1".parse().ok(), None)
    );
    assert_eq!(
        url::join(&[url, Url::new(Scheme::Http, "a", 1)]),
        "https://127.0.0.1:2379,http://a:1"
    );
    assert!(matches!(Url::parse("ftp://a:1"), Err(UrlError::Scheme(_))));

    let period = duration::parse("1h30m").expect("a duration");
    assert_eq!(
        (period.to_string(), period.to_std()),
        ("1h30m0s".into(), Some(Duration::from_secs(5400)))
    );
    assert_eq!(GoDuration::from(Duration::from_millis(1)), GoDuration(1_000_000));
    assert_eq!(Retention::parse(CompactionMode::Revision, "5"), Ok(Retention::Revisions(5)));
    assert_eq!(LogFormat::from_name("console"), Some(LogFormat::Console));
    assert_eq!(LogLevel::Warn.name(), "warn");
    let jwt = AuthToken::parse("jwt,sign-method=HS256,priv-key=k").expect("a token");
    assert!(
        matches!(jwt, AuthToken::Jwt(JwtOptions { sign_method, .. }) if sign_method == "HS256")
    );

    let mut gates = FeatureGates::default();
    gates.set_text("InitialCorruptCheck=true").expect("a gate");
    assert_eq!(Gate::from_name("InitialCorruptCheck"), Some(Gate::InitialCorruptCheck));
    assert_eq!(Gate::InitialCorruptCheck.stage().label(), gates::Stage::Alpha.label());
}

#[test]
fn the_table_of_flags_is_open() {
    let flag = flags::find("snapshot-count").expect("a flag of etcd");
    assert_eq!((flag.env(), flag.key()), ("ETCD_SNAPSHOT_COUNT".into(), Some("snapshot-count")));
    assert!(!flag.is_secret() && flags::FLAGS.len() > flags::FILE_ONLY.len());
    let mut config = Config::default();
    let mut slot = (flag.slot)(&mut config);
    assert!(matches!(slot, Slot::Uint(_)) && !slot.is_bool());
    assert!(matches!(slot.set_text("x"), Err(Refusal::Form(_))));
    slot.set_text("5").expect("a number");
    assert_eq!((slot.print(), config.raft.snapshot_count), ("5".to_owned(), 5));
    assert_eq!(slot::parse_bool("T"), Some(true));
    let options = slot::parse_options("a=1").expect("one option");
    assert_eq!(options.get("a").map(String::as_str), Some("1"));

    assert!(help::help().contains("--snapshot-count") && !help::USAGE.is_empty());
    assert!(!support::refuses("snapshot-count"));
    assert!(types::DEFAULT_ROTATION.contains("maxsize"));
    let keys =
        file::keys(Path::new("etcd.yml"), "name: a\nclient-transport-security: {auto-tls: true}");
    let keys = BTreeSet::from_iter(keys.expect("YAML"));
    assert!(keys.contains("name") && keys.contains("client-transport-security.auto-tls"));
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

#[test]
fn the_public_fields_of_extra_stay() {
    let mut config = quorate::config::Config::default();
    config.extra_mut().hold_cluster_version = true;
    let extra: &quorate::config::Extra = config.extra();
    assert!(extra.hold_cluster_version && extra.auto_repair_empty);
    assert!(!extra.auto_repair_unmounted && !extra.backup_allow_unencrypted);
    let _: (std::time::Duration, u64) = (extra.backup_check_interval, extra.backup_check_bytes);
    assert!(extra.allow_new_cluster && extra.recheck_watches);
    assert_eq!(extra.force_new_cluster_bump_amount, 0);
    assert!(extra.limits_file.as_os_str().is_empty());
}
