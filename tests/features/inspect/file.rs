//! Tests `export` and `import`.

use std::fs;

use bytes::Bytes;

use super::{User, both};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

/// `EXPORT_KEYS` is the number of small keys, a multiple of 125.
#[test]
fn many_binary_keys_come_back_with_equal_bytes() {
    needs::require!(Slow);
    // These come first, and make the plan move all later values to its temporary file.
    const LARGE: usize = 9;
    let keys = std::env::var("EXPORT_KEYS").map_or(15_000, |it| it.parse().unwrap()) + LARGE as u32;
    rig::run(async {
        let mut random = fastrand::Rng::with_seed(1);
        let mut noise = |most| Vec::from_iter((0..random.usize(..most)).map(|_| random.u8(..)));
        let mut pairs: Vec<(Bytes, Bytes)> = (0..keys)
            .map(|n| ([b"a", &n.to_be_bytes()[..], &noise(8)].concat().into(), noise(64).into()))
            .collect();
        pairs[..LARGE].iter_mut().for_each(|(_, value)| *value = vec![b'v'; 1_000_000].into());
        let file = tempfile::NamedTempFile::new().unwrap();
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            user.put_all(&pairs[..LARGE], 1).await;
            let revision = user.put_all(&pairs[LARGE..], 125).await;
            // With fragments, etcd would never finish this watch.
            assert_eq!(user.json("history a --prefix --limit 1")["revisions"][0]["puts"], 125);
            user.ok("del a --prefix");
            // The last value of the plan is in its temporary file, behind this one.
            user.put(&pairs.last().unwrap().0, b"overwritten").await;
            fs::write(&file, user.ok(&format!("export a --rev {revision}"))).unwrap();
            let out = user.ok(&format!("import {} --yes --overwrite-all", file.path().display()));
            assert!(out.contains(&format!("{} created, 1 updated", keys - 1)), "{out}");
            assert!(user.pairs().await == pairs);
            for format in ["yaml", "json"] {
                fs::write(&file, user.ok(&format!("export a --format {format}"))).unwrap();
                let import =
                    format!("import {} --prune --dry-run --exit-code", file.path().display());
                let unchanged = format!("{keys} keys: 0 to create, 0 to update, 0 to delete");
                assert!(user.ok(&import).contains(&unchanged));
            }
        }
    });
}

#[test]
fn an_import_checks_the_whole_file_moves_a_prefix_and_attaches_no_lease() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            user.put(b"a/1", b"\xff").await;
            user.put_leased("a/2");
            let (export, reply) = (user.ok("export a/"), user.ok("get a/ --prefix -w json"));
            let errors = user.run("import - -y --dest-prefix x/", &format!("{export}{{"), 3).1;
            assert!(errors.contains("standard input: line 5: "), "{errors}");
            user.run("import - -y", &user.ok("get a/ --prefix --keys-only -w json"), 3);
            user.run("import - -y", &export, 0);
            user.run("import - -y --dest-prefix b/", &export, 7);
            user.put(b"c/1", b"stays").await;
            let moved = "import - -y --prefix a/ --dest-prefix c/ --drop-leases --only-missing";
            user.run(moved, &reply, 0);
            assert_eq!(user.dump().await, r"a/1=\xff a/2=leased b/1=\xff c/1=stays c/2=leased");
            assert_eq!(user.state(0).await[4].lease, 0);
        }
    });
}

#[test]
fn a_prefix_becomes_equal_to_a_file_within_the_guards() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            for key in ["a/gone", "a/kept", "a/old", "ab"] {
                user.put(key.as_bytes(), b"no").await;
            }
            user.put_leased("a/lock");
            let (file, before) = ("a/kept: no\na/new: 007\na/old: 1.10\n", user.dump().await);
            let prune = |flags: &str, file: &str, code| {
                user.run(&format!("import - --prune {flags}"), file, code)
            };
            let plan = prune("--prefix a/ --dry-run --exit-code", file, 8).0;
            assert!(plan.lines().next().unwrap().contains("a/gone"), "{plan}");
            assert!(prune("-y", file, 3).1.contains("no prefix to prune"));
            assert!(prune("-y --prefix a/", file, 3).1.contains("no end marker"));
            assert!(
                prune("-y --prefix a/ --max-deletes 1", &file[..11], 3)
                    .1
                    .contains("deletes 2 keys")
            );
            assert!(
                prune("--prefix a --dry-run", file, 3).1.contains("every key that begins with a,")
            );
            assert!(
                prune("-y --prefix=", r#"{"a/kept":"no"}"#, 3).1.contains("the prefix is empty")
            );
            let mistyped = "a/kept: no\nA/old: no\n...\n";
            assert!(prune("-y --prefix a/", mistyped, 3).1.contains("line 2 has a key outside"));
            assert_eq!(user.dump().await, before);

            prune("-y --prefix a/ --max-deletes 1", file, 0);
            let after = "a/kept=no a/lock=leased a/new=007 a/old=1.10 ab=no";
            assert_eq!(user.dump().await, after);
            prune("--prefix a/ --dry-run --exit-code", file, 0);
            prune("-y --prefix a/", &format!("{file}a/lock: taken\n...\n"), 7);
            for format in ["jsonl", "yaml", "json"] {
                prune("-y", &user.ok(&format!("export a/ --format {format}")), 0);
            }
            assert_eq!(user.dump().await, after);
            let errors = user.run("import - --dry-run --prefix a/ --dest-prefix b", file, 0).1;
            assert!(errors.contains("a/x becomes bx"), "{errors}");
        }
    });
}

#[test]
fn changes_since_an_export_are_conflicts_on_its_own_cluster() {
    rig::run(async {
        let clusters = both(Options::default()).await;
        let formats =
            clusters.iter().flat_map(|it| ["jsonl", "yaml", "json"].map(|format| (it, format)));
        for (cluster, format) in formats {
            let user = User::of(cluster);
            user.ok("del a/ --prefix");
            for (key, value) in [("a/changed", "old"), ("a/deleted", "old"), ("a/edited", "typo")] {
                user.put(key.as_bytes(), value.as_bytes()).await;
            }
            let file = user.ok(&format!("export a/ --format {format}")).replace("typo", "right");
            user.put(b"a/changed", b"theirs").await;
            user.ok("del a/deleted");
            let revision = user.put(b"a/added", b"theirs").await;

            let errors = user.run("import - --dry-run --overwrite-all", &file, 0).1;
            assert!(
                errors.contains("later changes of 2 keys:\n  a/changed\n  a/deleted\n"),
                "{errors}"
            );
            let foreign = file.replace(r#""cluster":""#, r#""cluster":"1","was":""#);
            for (flags, file) in [("", &foreign), (" --dest-prefix b/", &file)] {
                let plan = user
                    .run(&format!("import - --dry-run --prune --max-deletes 9{flags}"), file, 0)
                    .0;
                assert!(!plan.contains("conflict"), "{plan}");
            }
            for flag in ["", " --strict", " --prune"] {
                user.run(&format!("import - -y{flag}"), &file, 7);
                assert_eq!(user.dump().await, "a/added=theirs a/changed=theirs a/edited=right");
            }
            user.run("import - -y --prune --overwrite a/added", &file, 7);
            assert_eq!(user.dump().await, "a/changed=theirs a/edited=right");
            user.run("import - -y --only-missing", &file, 0);
            assert_eq!(user.dump().await, "a/changed=theirs a/deleted=old a/edited=right");
            user.ok("del a/deleted");
            user.ok(&format!("compaction {revision}"));
            assert!(user.run("import - -y", &file, 7).1.contains("no longer has revision"));
            assert_eq!(user.dump().await, "a/changed=theirs a/deleted=old a/edited=right");
            user.run("import - -y --overwrite-all", &file, 0);
            assert_eq!(user.dump().await, "a/changed=old a/deleted=old a/edited=right");
        }
    });
}
