//! Tests backup encryption, and that secrets reach neither the store nor a log.

use std::os::unix::fs::PermissionsExt;

use quorate_backup::frame::{Content, Frame};

use super::restore::api;
use super::{OFTEN, Store, assert_has, keys, names, start, write};
use crate::kit::login::{CHEAP, Session, login, password, secure};
use crate::kit::process::files;
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::s3::{self, Fault, S3Proxy, S3Server};

fn has(bytes: &[u8], part: &str) -> bool {
    bytes.windows(part.len()).any(|window| window == part.as_bytes())
}

/// All that a reader of the store sees without a key: the objects, and the payloads that are only
/// compressed.
fn readable(store: &Store) -> Vec<u8> {
    let mut all = Vec::new();
    for name in store.objects("") {
        let object = std::fs::read(store.root().join(&name)).unwrap();
        all.extend_from_slice(&object);
        let history = name.split('/').next().unwrap().parse().unwrap();
        for frame in Frame::all(&history, &name, object.into()).unwrap() {
            match (&frame.content, frame.payload(&name, &[])) {
                (
                    Content::Origin(_)
                    | Content::Snapshot(_)
                    | Content::Check(_)
                    | Content::Clock(_),
                    _,
                ) => {}
                (_, Ok(payload)) => all.extend_from_slice(&payload),
                (_, Err(error)) => assert_has(&error.to_string(), &["is encrypted"]),
            }
        }
    }
    all
}

#[test]
fn no_object_has_a_login_token_or_a_password() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN, CHEAP[0], CHEAP[1]]).await;
        secure(api(&cluster), &[]).await;
        let mut tokens = Vec::new();
        // The second token is shipped from the WAL, after a start.
        for (revision, interval) in [(3, OFTEN), (4, "--backup-interval=1h"), (5, OFTEN)] {
            cluster.kill(0);
            cluster.options = Options::default().with(&[interval]);
            cluster.run_until(0, "ready to serve client requests").await;
            let token = login(&api(&cluster), "root", &password("root")).await.unwrap();
            let root = Session::with_token(api(&cluster), &token);
            root.put("key", &format!("value of revision {revision}")).await.unwrap();
            tokens.push(token.split('.').next().unwrap().to_owned());
        }
        store.wait_for(5).await;
        cluster.kill(0);
        let wal = files(&cluster.members[0].data.join("member/wal"));
        let seen = readable(&store);
        assert!(has(&seen, "value of revision 4"));
        assert!(wal.values().any(|file| has(&file[..file.len().min(1 << 20)], &tokens[1])));
        for secret in tokens.iter().chain([&password("root")]) {
            assert!(!has(&seen, secret), "{secret}");
        }
        store.ok("verify", &[]);
    });
}

#[test]
fn an_encrypted_backup_needs_its_private_keys() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (old, new) = (store.keygen("old.key"), store.keygen("new.key"));
        let file = std::fs::metadata(store.path("old.key")).unwrap();
        assert_eq!(file.permissions().mode() & 0o777, 0o600);
        let mut again = std::process::Command::new(&store.program);
        again.args(["utl", "backup", "keygen", "old.key"]);
        assert!(!store.run(again).status.success(), "a key is never replaced");

        let (mut cluster, client) =
            store.member(&[OFTEN, &format!("--backup-public-key={old}")]).await;
        let early = client.put("a secret name", "a secret value").await.unwrap();
        store.wait_for(write(&client, 3).await).await;
        let before = names(store.dir.path());
        for key in [&[][..], &["--private-key=new.key"]] {
            for task in ["restore", "verify", "show"] {
                assert_has(&store.refused(task, key), &["is encrypted to", &old, "--private-key"]);
            }
        }
        std::fs::write(cluster.path().join("public"), format!("{new}\r\n")).unwrap();
        let public = cluster.path().join("public").display().to_string();
        assert_has(&store.refused("restore", &["--private-key", &public]), &["no private key"]);
        assert_has(&store.refused("restore", &["--private-key=absent"]), &["cannot read absent"]);
        assert_eq!(names(store.dir.path()), before);

        // A new key gets a snapshot, so the newest state needs no old key.
        cluster.kill(0);
        cluster.options = Options::default().with(&[OFTEN, "--backup-public-key", &public]);
        start(&mut cluster).await;
        let client = cluster.client(0);
        write(&client, 1).await;
        store.wait_for_history("a second snapshot", |it| !it["snapshots"][1].is_null()).await;
        store.wait_for(write(&client, 3).await).await;
        assert!(!has(&readable(&store), "a secret"));
        let shown = store.show(&["--private-key=old.key", "--revision", &early.to_string()]);
        assert_eq!(shown, keys(&client, early).await);
        store.ok("verify", &["--private-key=old.key", "--private-key=new.key"]);
        let (_restored, restored) = store.restored(&["--private-key=new.key"], &[]).await;
        assert_eq!(keys(&restored, 0).await, keys(&client, 0).await);
    });
}

#[test]
fn no_log_has_the_credentials() {
    needs::require!(Slow);
    const TOKEN: &str = "session-token-5be1c07d";
    needs::require!(S3Servers);
    let server = S3Server::minio();
    let proxy = S3Proxy::before(&server, 0);
    let mut store = Store::at(s3::url(proxy.address, "secrets"));
    let (file, (_, key_id)) = (store.path("credentials"), s3::CREDENTIALS[0]);
    store.url += &format!("&credentials-file={}", file.display());
    let save = |more: &str| {
        let keys = format!("aws_access_key_id={key_id}\naws_secret_access_key={}", s3::SECRET);
        pki::replace(&file, format!("[default]\n{keys}\n{more}\n").as_bytes());
    };
    rig::run(async {
        save(&format!("aws_session_token={TOKEN}"));
        let mut cluster = store.prepare(1, Options::default().with(&[OFTEN, "--log-level=debug"]));
        // Its refusal repeats the request, with the token.
        proxy.set(&[Fault::AccessDenied]);
        start(&mut cluster).await;
        cluster.wait_logged(0, 0, "AccessDenied").await;
        let mut said = store.refused("list", &[]);
        assert_has(&said, &["AccessDenied"]);
        proxy.set(&[Fault::None]);
        said += &store.refused("list", &[]);

        // The file is read again without a restart.
        save("");
        store.wait_for(write(&cluster.client(0), 3).await).await;
        let restored = store.tool("restore", &["--dry-run"]);
        said += &format!("{restored:?}{}", cluster.members[0].log_text());
        for secret in [TOKEN, s3::SECRET] {
            assert!(!said.contains(secret), "{secret} is in: {said}");
        }
    });
}
