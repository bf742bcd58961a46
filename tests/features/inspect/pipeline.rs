//! Tests that a slip in a pipeline with `import` destroys nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use seeded::Random;

use super::{User, both, start};
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;
use crate::kit::{manual, rig};

const SHOP: &str = "/shop/a: 1\n/shop/b: 1\n...\n";

async fn fill(user: &User, keys: &str) {
    user.ok("del  --prefix");
    let pairs = keys.split(' ').map(|key| (key.to_owned().into(), "1".into()));
    user.put_all(&Vec::from_iter(pairs), 128).await;
}

/// Expects that the import and its dry run refuse with `words`, and write nothing.
pub(super) async fn assert_refused(user: &User, flags: &str, file: &str, words: &str) {
    let before = user.state(0).await;
    for mode in ["--yes --dry-run", "--yes"] {
        let errors = user.run(&format!("import - {flags} {mode}"), file, 3).1;
        assert!(errors.contains(words), "{flags} {mode}: {errors}");
    }
    assert!(user.state(0).await == before, "{flags}");
}

#[test]
fn a_prune_stays_within_what_its_file_is_about() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            fill(&user, "/registry/secrets/x /shop-eu/a /shop/a /shop/b /shop/db/a /shop/db/b")
                .await;
            let (missing, export) = (r#"{"message":"404 Not Found"}"#, user.ok("export /shop/db/"));
            user.put(b"/shop/web/a", b"1").await;
            for (flags, file, words) in [
                ("--prefix /", SHOP, "the prefix \"/\" is the whole store"),
                ("--prefix /shop", SHOP, "1 key beside it, such as \"/shop-eu/a\""),
                ("--prefix= --dest-prefix /shop/", missing, "none of the keys that exist"),
                ("--dest-prefix /", &export, "is the whole store"),
                ("--dest-prefix /shop/", &export, "header names \"/shop/db/\""),
            ] {
                assert_refused(&user, &format!("--prune {flags}"), file, words).await;
                user.run(&format!("import - --prune {flags} --dry-run --max-deletes 9"), file, 0);
            }

            user.ok("del /shop/web/a");

            // Here `--strict` has the header to check, and leaves the deletes to `--max-deletes`.
            let all = user.ok("export /shop --format yaml").replace("/shop-eu/a", "/shop/c");
            assert_refused(&user, "--prune --strict", &all, "1 key beside it").await;
            user.run("import - --prune --strict --max-deletes 1 --dry-run", &all, 0);

            let (db, flags) = ("/shop/db/a: 1\n/shop/db/b: 1\n...\n", "--prune --prefix /shop/");
            let words = "all keys of the file begin with \"/shop/db/\", and --prune deletes 2 keys";
            for strict in ["--strict", "--strict --max-deletes 9"] {
                assert_refused(&user, &format!("{flags} {strict}"), db, words).await;
            }
            assert!(user.run(&format!("import - -y {flags}"), db, 0).1.contains(words));
            // Neither a prefix without its separator nor the root is refused for itself.
            user.run("import - -y --prune --prefix /shop/db", "/shop/db/a: 1\n...\n", 0);
            user.run("import - -y --prune --prefix /", "/shop/db/a: 1\n/shop-eu/a: 1\n...\n", 0);
            assert_eq!(user.dump().await, "/shop-eu/a=1 /shop/db/a=1");
        }
    });
}

#[test]
fn a_review_names_each_refusal_and_each_mistyped_key() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        fill(&user, "/shop-eu/a /shop/a /shop/b").await;
        let review = "import - --prune --prefix /shop/ --dry-run --exit-code";
        let errors = user.run(review, "/shop/a: 1\n/shpo/b: 1\n", 8).1;
        assert!(errors.contains("--yes is refused, as the file has no end marker"), "{errors}");
        assert!(errors.contains("--yes is refused, as line 2 has a key outside"), "{errors}");
        for words in ["beside it", "none of the keys that exist", "no end marker"] {
            assert_refused(&user, "--prune --prefix /shop", "/shop/c: 1\n", words).await;
        }

        let file = SHOP.replace("...", "shop/new: 2\n...");
        assert!(user.run(review, &file, 8).1.contains("\"shop/new\" in line 3"));
        assert_refused(&user, "--prune --prefix /shop/ --strict", &file, "line 3 has a key").await;
        // The other keys of an export are no typos.
        user.run(&format!("{review} --strict"), &user.ok("export /"), 0);

        for (lines, words) in [
            ("/shop/limits: |\nrps: 10\n...", "line 3: the block of \"/shop/limits\" has no lines"),
            ("/shop/c: \"1\n/shop/d: 2\n/shop/size: 27\"\n...", "line 3: the value of \"/shop/c\""),
        ] {
            let file = SHOP.replace("...", lines);
            assert_refused(&user, "--prune --prefix /shop/", &file, words).await;
        }
    });
}

#[test]
fn strict_never_passes_by_checking_nothing() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            fill(&user, "/shop/a /shop/b /shop/c").await;
            let export = user.ok("export /shop/ --format json");
            user.put(b"/shop/a", b"hotfix").await;
            user.ok("del /shop/b");
            let header = &serde_json::from_str::<serde_json::Value>(&export).unwrap()[""];
            let keys = r#""/shop/a":"1","/shop/b":"1","/shop/c":"2","/shop/d":"2""#;
            for flag in ["--strict", "--prune"] {
                user.run(&format!("import - -y {flag}"), &format!("{{{keys},\"\":{header}}}"), 7);
                assert_eq!(user.dump().await, "/shop/a=hotfix /shop/c=2 /shop/d=2");
            }

            assert_refused(&user, "--strict", SHOP, "the file has no header").await;
            let foreign = export.replace(r#""cluster":""#, r#""cluster":"1","was":""#);
            let future = export.replace(r#""revision":""#, r#""revision":"99"#);
            for (flags, file) in [
                ("--strict", &foreign),
                ("--strict --prune", &foreign),
                ("--strict", &future),
                ("--strict --dest-prefix /new/", &export),
            ] {
                assert_refused(&user, flags, file, "--strict cannot find").await;
            }
            assert_refused(&user, "--strict --atomic", &export, "leaves out 3 keys").await;
        }
    });
}

#[test]
fn a_prefix_is_excluded_whether_or_not_it_has_keys() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        fill(&user, "/pg/config /pg/old").await;
        let import = "import - --prune --prefix /pg/ --exclude-prefix /pg/history -y";
        user.run(import, "/pg/config: 2\n...\n", 0);
        user.put(b"/pg/history", b"theirs").await;
        user.put(b"/pg/history/1", b"theirs").await;
        let file = "/pg/config: 3\n/pg/history: ours\n/pg/history/2: ours\n...\n";
        assert!(user.run(import, file, 0).0.contains("Left out: 3 excluded"));
        user.run(&format!("{import} --dry-run --exit-code"), file, 0);
        for prefix in ["", "/pg/"] {
            user.run(&format!("{import} --exclude-prefix={prefix}"), file, 128);
        }
        assert_eq!(user.dump().await, "/pg/config=3 /pg/history=theirs /pg/history/1=theirs");
    });
}

type Store = BTreeMap<Bytes, Bytes>;

/// Returns up to five keys of `folder`, with and without subfolders.
fn random_keys(random: &mut Random, folder: &str) -> Vec<(String, String)> {
    let mut keys = BTreeMap::new();
    for _ in 0..=random.below(5) {
        let name = random.pick(&["a", "b", "c", "db/a", "db/b", "web/x/a", "message"]);
        keys.insert(format!("{folder}{name}"), random.below(3).to_string());
    }
    keys.into_iter().collect()
}

/// Damages the lines of a file as people and downloads do.
fn slip(random: &mut Random, lines: &mut Vec<String>) {
    let at = random.index(lines.len() - 1);
    match random.below(9) {
        0 => lines.truncate(at),
        1 => *lines = vec![r#"{"message":"404 Not Found"}"#.into()],
        2 => lines[at] = lines[at][1..].into(),
        3 => lines[at] = lines[at].replacen('o', "0", 1),
        4 => lines[at] = lines[at].replace(": ", ": |\nrps: "),
        5 => {
            lines[at] = lines[at].replace(": ", ": \"");
            lines.insert(lines.len() - 1, "/size: 27\"".into());
        }
        6 => lines[at] = lines[at].replace(": ", ":"),
        7 => lines[at] += &"x".repeat(40_000),
        _ => lines.insert(at, "<<<<<<< HEAD".into()),
    }
}

/// `PIPELINE_CASES` is the number of random cases.
#[test]
fn the_pipeline_of_the_manual_deletes_only_in_its_folder_and_a_refusal_writes_nothing() {
    needs::require!(Slow);
    let mut random = Random::new(seeded::seed("PIPELINE_SEED"));
    let cases = seeded::env_number("PIPELINE_CASES", 200);
    rig::run(async {
        let options = Options::default().with(&["--max-txn-ops=8", "--max-request-bytes=30000"]);
        let cluster = start(Program::Quorate, options).await;
        let (user, mut pruned, mut refused) = (User::of(&cluster), 0, 0);
        for case in 0..cases {
            let parent = random.pick(&["/", "/teams/", "teams/", "/org/teams/"]);
            let folder = format!("{parent}shop/");
            let mut stored = random_keys(&mut random, &folder);
            for other in ["shop-eu/", "shopping/", "shop.", "blog/", ""] {
                if random.percent(60) {
                    stored.extend(random_keys(&mut random, &format!("{parent}{other}")));
                }
            }
            for key in [parent, folder.trim_end_matches('/'), "/registry/secrets/x"] {
                if random.percent(60) {
                    stored.push((key.into(), "1".into()));
                }
            }
            let before = Store::from_iter(stored.into_iter().map(|(k, v)| (k.into(), v.into())));
            user.ok("del  --prefix");
            user.put_all(&Vec::from_iter(before.clone()), 8).await;

            let wanted = random_keys(&mut random, &folder);
            let mut lines = Vec::from_iter(wanted.iter().map(|(k, v)| format!("{k}: {v}")));
            lines.push("...".into());
            // A case has one slip, or none: in the file, or in the prefix.
            let (mut prefix, kind) = (folder.clone(), random.below(3));
            if kind == 1 {
                slip(&mut random, &mut lines);
            } else if kind == 2 {
                let (unset, short) = (format!("{parent}/"), &folder[..folder.len() - 2]);
                let slips = [parent, &unset, folder.trim_end_matches('/'), short, "/", ""];
                prefix = random.pick(&slips).into();
            }
            if random.percent(25) {
                let export = user.ok(&format!("export {folder} --format yaml"));
                lines.insert(0, export.lines().next().unwrap().into());
            }
            let file = lines.join("\n") + "\n";
            let [review, apply] = [" --dry-run --exit-code", ""].map(|flags| {
                let changes = [("quorate ctl import app.yaml", "import -"), ("/app/", &*prefix)];
                let line = manual::command("Keeping a prefix in git", "import", &changes);
                crate::kit::ctl::run(user.command(&(line + flags)), &file)
            });

            let after = Store::from_iter(user.pairs().await);
            let told = format!("case {case}, {prefix:?}, {file:.300}: {review:?} {apply:?}");
            let outside = |store: &Store| {
                let mut store = store.clone();
                store.retain(|key, _| !key.starts_with(folder.as_bytes()));
                store
            };
            assert_eq!(outside(&after), outside(&before), "{told}");
            match (review.status.code(), apply.status.code()) {
                (Some(3), Some(3)) => {
                    assert_eq!(after, before, "{told}");
                    refused += 1;
                }
                (Some(code @ (0 | 8)), Some(0)) => {
                    assert_eq!(code == 0, after == before, "{told}");
                    let mut meant = outside(&before);
                    meant.extend(wanted.into_iter().map(|(k, v)| (k.into(), v.into())));
                    assert_eq!(after, meant, "{told}");
                    pruned += u64::from(before.keys().any(|key| !after.contains_key(key)));
                }
                _ => panic!("{told}"),
            }
        }
        assert!(pruned > cases / 20 && refused > cases / 3, "{pruned} pruned, {refused} refused");
    });
}
