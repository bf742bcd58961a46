//! Tests that a damaged backup object is reported with the last restorable point in time, and never
//! causes a partial restore.

use std::fs;

use super::shipping::{wait_for_sources_to_go, write_until_merged};
use super::{OFTEN, Store, after, assert_has, keys, names, start, succeeded, text, write};
use crate::kit::rig;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};

const KEY: &str = "--private-key=key";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Flaw {
    Flipped,
    Cut,
    Missing,
    OfAnotherProgram,
    OfAnotherHistory,
    /// It has changed places with a later object.
    Swapped,
}

const FLAWS: [Flaw; 6] = {
    use Flaw::*;
    [Flipped, Cut, Missing, OfAnotherProgram, OfAnotherHistory, Swapped]
};

/// A backup that no member writes any more, and a member that knows all its revisions.
struct Fixture {
    store: Store,
    other: Store,
    client: Client,
    _cluster: Cluster,
}

impl Fixture {
    async fn of(store: Store, mut cluster: Cluster) -> Fixture {
        store.wait_for(write(&cluster.client(0), 1).await).await;
        cluster.kill(0);
        cluster.members[0].args.clear();
        cluster.options = Options::default();
        start(&mut cluster).await;
        let other = Store::directory();
        let (_member, client) = other.member(&[OFTEN]).await;
        other.wait_for(write(&client, 1).await).await;
        Fixture { store, other, client: cluster.client(0), _cluster: cluster }
    }

    /// Runs `test` while `object` has `flaw`. `later` is the object to swap with.
    fn with<T>(&self, object: &str, flaw: Flaw, later: &str, test: impl FnOnce() -> T) -> T {
        println!("{object} is {flaw:?}");
        let paths = [object, later].map(|name| self.store.root().join(name));
        let [own, laters] = paths.each_ref().map(|path| fs::read(path).unwrap());
        let mut bad = own.clone();
        match flaw {
            Flaw::Flipped => bad[own.len() * 2 / 3] ^= 4,
            Flaw::Cut => bad.truncate(own.len() - 5),
            Flaw::Missing => {}
            Flaw::OfAnotherProgram => bad = b"<html>Please log in</html>".to_vec(),
            Flaw::OfAnotherHistory => {
                let folder = object.split('/').nth(1).unwrap().replace("merged", "log");
                bad = fs::read(self.other.root().join(&self.other.objects(&folder)[0])).unwrap();
            }
            Flaw::Swapped => {
                fs::write(&paths[1], &own).unwrap();
                bad.clone_from(&laters);
            }
        }
        match flaw {
            Flaw::Missing => fs::remove_file(&paths[0]).unwrap(),
            _ => fs::write(&paths[0], bad).unwrap(),
        }
        let result = test();
        fs::write(&paths[0], own).unwrap();
        fs::write(&paths[1], laters).unwrap();
        result
    }

    /// The output of a restore that has to fail and leave nothing.
    fn failed_restore(&self, args: &[&str]) -> String {
        let before = names(self.store.dir.path());
        let said = self.store.refused("restore", args);
        assert_eq!(names(self.store.dir.path()), before, "{said}");
        said
    }
}

/// How a tool names `object` with `flaw`.
fn named(object: &str, flaw: Flaw) -> String {
    let verdict = match flaw {
        Flaw::Flipped | Flaw::Cut => "damaged",
        Flaw::Missing => "missing",
        Flaw::OfAnotherProgram | Flaw::OfAnotherHistory | Flaw::Swapped => "foreign",
    };
    format!("object {object} is {verdict}")
}

#[test]
fn a_bad_object_of_the_log_is_named_with_the_last_moment_before_it() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (cluster, client) = store.member(&[OFTEN]).await;
        write_until_merged(&store, &client).await;
        wait_for_sources_to_go(&store).await;
        let fixture = Fixture::of(store, cluster).await;
        let (store, client) = (&fixture.store, &fixture.client);
        let (segments, merged) = (store.objects("/log/"), store.objects("/merged/"));
        let (segment, later) = (&segments[segments.len() - 9], &segments[segments.len() - 3]);
        for (object, flaw) in
            [segment, &merged[0]].into_iter().flat_map(|it| FLAWS.map(|f| (it, f)))
        {
            let (revision, shown) = fixture.with(object, flaw, later, || {
                let said = fixture.failed_restore(&[]);
                let expected = match (flaw, object.split_once("/merged/")) {
                    // Nothing tells that the missing entries were merged.
                    (Flaw::Missing, Some((history, _))) => format!("object {history}/log/"),
                    _ => named(object, flaw),
                };
                assert_has(&said, &[&expected]);
                assert_has(&store.refused("verify", &[]), &[&expected, "restorable from"]);
                let last = after(after(&said, "that can be restored is "), ", revision ");
                let (revision, flags) = last.lines().next().unwrap().split_once(": ").unwrap();
                (revision.parse().unwrap(), store.show(&flags.split(' ').collect::<Vec<_>>()))
            });
            assert_eq!(shown, keys(client, revision).await);
        }

        // Without its last segment, a restore would silently be older than the backup.
        let newest = segments.last().unwrap();
        let said = fixture.with(newest, Flaw::Cut, later, || {
            let said = fixture.failed_restore(&["--snapshot-file=backup.db"]);
            assert_has(&said, &[&named(newest, Flaw::Cut)]);
            said
        });
        fs::write(store.root().join(newest), "").unwrap();
        let flags = after(after(&said, ", revision "), ": ").lines().next().unwrap();
        let (_cluster, restored) = store.restored(&flags.split(' ').collect::<Vec<_>>(), &[]).await;
        let revision = after(&said, ", revision ").split(':').next().unwrap().parse().unwrap();
        assert_eq!(keys(&restored, 0).await, keys(client, revision).await);
    });
}

#[test]
fn a_bad_snapshot_is_named_and_replaced_by_the_one_before() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        let early = write(&client, 5).await;
        store.wait_for(write(&client, 1).await).await;
        // A new key leads to a second snapshot.
        cluster.kill(0);
        cluster.options.args.push(format!("--backup-public-key={}", store.keygen("key")));
        start(&mut cluster).await;
        write(&cluster.client(0), 1).await;
        store.wait_for_history("a second snapshot", |it| !it["snapshots"][1].is_null()).await;
        let fixture = Fixture::of(store, cluster).await;
        let (store, early) = (&fixture.store, ["--revision", &early.to_string()]);
        let newest = store.ok("show", &[KEY]);
        assert_eq!(store.show(&[KEY]), keys(&fixture.client, 0).await);

        for (kind, flaw) in
            ["/parts/", "/snapshots/"].into_iter().flat_map(|it| FLAWS.map(|f| (it, f)))
        {
            let [first, second] = &store.objects(kind)[..] else { panic!("two snapshots") };
            // Parts without a manifest are those of an upload that has not ended.
            let is_unnamed = (kind, flaw) == ("/snapshots/", Flaw::Missing);
            fixture.with(first, flaw, second, || {
                let said = fixture.failed_restore(&early);
                match is_unnamed {
                    true => assert_has(&said, &["does not have revision", "can be restored"]),
                    false => assert_has(&said, &[&named(first, flaw), "The next snapshot is of"]),
                }
            });
            let origin = &store.objects("/origin")[0];
            fixture.with(second, flaw, origin, || {
                let shown = store.tool("show", &[KEY]);
                assert_eq!(succeeded(&shown), newest);
                if !is_unnamed {
                    let expected = named(second, flaw);
                    assert_has(&text(&shown.stderr), &[&expected, "from the snapshot before"]);
                    assert_has(&store.refused("verify", &[KEY]), &[&expected]);
                }
            });
        }

        let (origin, segment) = (&store.objects("/origin")[0], &store.objects("/log/")[0]);
        for flaw in FLAWS {
            fixture.with(origin, flaw, segment, || {
                assert_has(&store.refused("verify", &[KEY, "--newest"]), &[&named(origin, flaw)]);
                assert_eq!(store.ok("show", &[KEY]), newest);
            });
        }
        fs::write(store.root().join(&store.objects("/parts/")[1]), "").unwrap();
        let (_cluster, restored) = store.restored(&[KEY], &[]).await;
        assert_eq!(keys(&restored, 0).await, keys(&fixture.client, 0).await);
    });
}

#[test]
fn a_member_begins_again_if_its_history_is_deleted_or_its_end_is_damaged() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN, "--backup-check-interval=1s"]).await;
        fs::rename(store.root(), store.path("deleted")).unwrap();
        let revision = crate::kit::rig::wait_for("a new history", || async {
            let revision = write(&client, 1).await;
            let listed = text(&store.tool("list", &["-w", "json"]).stdout);
            listed.contains("\"first\":{").then_some(revision).ok_or(listed)
        })
        .await;
        store.wait_for(revision.max(write(&client, 1).await)).await;
        assert_eq!(store.show(&[]), keys(&client, 0).await);

        cluster.kill(0);
        let mut segments = store.objects("/log/");
        let history = store.histories().pop().unwrap();
        segments.retain(|name| name.starts_with(super::id(&history)));
        fs::write(store.root().join(segments.last().unwrap()), "").unwrap();
        start(&mut cluster).await;
        store.wait_for(write(&cluster.client(0), 1).await).await;
        // Without its head, nothing proves that the old history is this cluster's.
        assert_has(&store.refused("show", &[]), &["its end cannot be read"]);
        store.ok("close", &["--history", super::id(&history)]);
        assert_eq!(store.show(&[]), keys(&cluster.client(0), 0).await);
    });
}
