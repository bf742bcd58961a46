//! Tests that invalid backup settings and arguments are rejected with the reason.

use super::{Store, assert_has, names, write};
use crate::kit::ports::free_address;
use crate::kit::process::Setup;
use crate::kit::rig;
use crate::kit::s3::{self, CREDENTIALS};

#[test]
fn members_and_tools_refuse_a_bad_url_without_repeating_its_secret() {
    needs::require!(Slow);
    let endpoint = format!("endpoint=http://{}", free_address());
    for (url, why) in [
        ("backups".to_owned(), "want file:///DIR or s3://"),
        ("file://backups".to_owned(), "three slashes"),
        (format!("s3://?{endpoint}"), "bucket's name"),
        (format!("s3://key:sesame@backups?{endpoint}"), "credentials-file"),
        (format!("s3://backups?{endpoint}&secret-key=sesame"), "\"secret-key\" is not known"),
        (format!("s3://backups?{endpoint}&credentials-file=absent"), "cannot read absent"),
        (format!("s3://backups?{endpoint}&ca-file=absent"), "cannot read absent"),
    ] {
        let mut setup = Setup::new(&["--backup-to", &url]);
        setup.env.extend(CREDENTIALS.map(|(name, value)| (name.to_owned(), value.into())));
        let member = setup.command().output().unwrap();
        assert_eq!(member.status.code(), Some(1), "{member:?}");
        let log = super::text(&member.stderr).replace("\\\"", "\"");
        for said in [log, Store::at(url).refused("list", &[])] {
            assert!(said.contains(why) && !said.contains("sesame"), "{why}: {said}");
        }
    }
}

#[test]
fn a_member_refuses_a_bad_key_or_half_of_its_credentials() {
    needs::require!(Slow);
    let store = Store::directory();
    let public = store.keygen("key");
    let private = store.path("key").display().to_string();
    for (key, why) in [(&public[..public.len() - 1], "cut short"), (&private, "a private key")] {
        let setup = Setup::new(&["--backup-to", &store.url, "--backup-public-key", key]);
        assert_has(&setup.refused(), &["--backup-public-key", why]);
    }
    let mut setup = Setup::new(&["--backup-to", &s3::url(free_address(), "")]);
    setup.env.insert(CREDENTIALS[0].0.to_owned(), CREDENTIALS[0].1.into());
    assert_has(&setup.refused(), &["set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"]);
}

#[test]
fn a_moment_that_the_backup_lacks_is_refused_with_those_that_it_has() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        assert_has(&store.refused("restore", &[]), &["Ann's backup", "No such file"]);
        std::fs::create_dir(store.root()).unwrap();
        assert_has(&store.refused("restore", &[]), &["has no backup"]);
        let (_cluster, client) = store.member(&[super::OFTEN]).await;
        let last = write(&client, 3).await;
        store.wait_for(last).await;
        let held = &format!("+00:00, revision {last}");
        let cases: [(&[&str], &[&str]); 9] = [
            (&["--revision=1000"], &["does not have revision 1000", held]),
            (&["--at=2001-12-24 18:00"], &["2001-12-24 18:00:00.000 +00:00", held]),
            (&["--at=3 days ago"], &["does not have", held]),
            (&["--history=20011224-170000-1a2b3c4d"], &["has no history", held]),
            (&["--at=2999-01-01"], &["is in the future"]),
            (&["--at=24.12.2026"], &["want a time such as"]),
            (&["--at=2001-12-24 18:00 CET"], &["time zone \"CET\" is not known"]),
            (&["--at=1s ago", "--revision=2"], &["cannot be used with"]),
            (&["--engine=oracle"], &["oracle"]),
        ];
        for (args, why) in cases {
            assert_has(&store.refused("restore", args), why);
        }
        assert_eq!(names(store.dir.path()), ["mount", "tmp"]);
    });
}
