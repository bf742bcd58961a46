//! `export` and `import`.

use std::fs;

use bytes::Bytes;

use super::{User, both};
use crate::kit::rig::cluster::Options;
use crate::kit::scenario::with_own_cluster;

#[test]
fn a_hundred_thousand_binary_keys_come_back_with_equal_bytes() {
    needs::require!(Slow);
    with_own_cluster(async {
        let mut random = fastrand::Rng::with_seed(1);
        let mut noise = |most| Vec::from_iter((0..random.usize(..most)).map(|_| random.u8(..)));
        let pairs: Vec<(Bytes, Bytes)> = (0..100_000_u32)
            .map(|n| ([b"a", &n.to_be_bytes()[..], &noise(8)].concat().into(), noise(64).into()))
            .collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let revision = user.put_all(&pairs, 125).await;
            // With fragments, etcd would never finish this watch.
            assert_eq!(user.json("history a --prefix --limit 1")["revisions"][0]["puts"], 125);
            user.ok("del a --prefix");
            // The last value of the plan is in its temporary file, behind this one.
            user.put(&pairs[99_999].0, b"overwritten").await;
            fs::write(&file, user.ok(&format!("export a --rev {revision}"))).unwrap();
            let out = user.ok(&format!("import {} --yes", file.path().display()));
            assert!(out.contains("99999 created, 1 updated"), "{out}");
            assert!(user.pairs().await == pairs);
        }
    });
}

#[test]
fn an_import_checks_the_whole_file_moves_a_prefix_and_attaches_no_lease() {
    with_own_cluster(async {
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
