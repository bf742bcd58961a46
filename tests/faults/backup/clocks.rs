//! Tests `--at` after the clock has been wrong for a while, and with an invalid `TZ`.

use std::ops::RangeInclusive;

use prost::Message;
use quorate_backup::frame::{Content, Encoder, Frame};
use quorate_backup::payload::Entries;
use quorate_core::backup::layout::{Name, SnapshotName};

use super::{OFTEN, Store, assert_has, id, moment, number, text, write};
use crate::kit::rig;

/// Rewrites the only history as if the clock had been ahead by `hours` at these revisions.
fn shift(store: &Store, revisions: RangeInclusive<i64>, hours: i64) {
    let error = |revision| i64::from(revisions.contains(&revision)) * hours * 3_600_000;
    let encoder = Encoder { history: id(&store.histories()[0]).parse().unwrap(), key: None };
    for mut name in store.objects("") {
        let path = store.root().join(&name);
        let object = std::fs::read(&path).unwrap().into();
        let frame = Frame::all(&encoder.history, &name, object).unwrap().remove(0);
        let object = match frame.content.clone() {
            Content::Segment(mut segment) => {
                let mut payload = Entries::decode(frame.payload(&name, &[]).unwrap()).unwrap();
                payload.entries.iter_mut().for_each(|it| it.time += error(it.revision));
                segment.head.time += error(segment.head.revision);
                encoder.frame(Content::Segment(segment), &payload.encode_to_vec())
            }
            Content::Snapshot(mut it) => {
                it.point.time += error(it.point.revision);
                name = Name::Snapshot(SnapshotName { point: it.point, id: it.id })
                    .of(&encoder.history);
                encoder.header(Content::Snapshot(it))
            }
            _ => continue,
        };
        std::fs::remove_file(path).unwrap();
        std::fs::write(store.root().join(name), object).unwrap();
    }
}

#[test]
fn a_spell_of_a_wrong_clock_hides_no_writes() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        let (meant, at) = (write(&client, 5).await, moment().await);
        let last = write(&client, 3).await;
        store.wait_for(last).await;
        cluster.kill(0);
        let restored = |at: &str| {
            number(&store.json("restore", &["--dry-run", "--at", at])["point"]["revision"])
        };
        let said = |task, args: &[&str]| text(&store.tool(task, args).stderr);
        assert!(!said("show", &["--at", &at]).contains("clock"));

        // Within the history, and from its only snapshot on.
        for spell in [3..=4, 0..=4] {
            shift(&store, spell.clone(), 2);
            assert_eq!((restored(&at), restored("now")), (meant, last));
            assert_has(&said("show", &["--at", &at]), &["includes writes with later times"]);
            assert_has(&said("verify", &[]), &["the time goes back", "revision 4 to"]);
            assert_has(&store.ok("verify", &["--at", &at]), &[&format!("revision {meant}\n")]);
            shift(&store, spell, -2);
        }
        shift(&store, last..=last, 2);
        assert_eq!((restored(&at), restored("now")), (meant, last));
        assert_has(&said("show", &["--at", &at]), &["ends in the future"]);
        shift(&store, last..=last, -4);
        let both = [meant, last].map(|revision| format!("revision {revision}: --history"));
        assert_has(&store.refused("show", &["--at", &at]), &[&both[0], &both[1]]);
    });
}

#[test]
fn an_unknown_tz_is_an_error_only_for_a_time_without_a_zone() {
    needs::require!(Slow);
    let mut store = Store::directory();
    store.env.push(("TZ", "Europe/Berln".to_owned()));
    assert_has(&store.refused("show", &["--at=yesterday 6:00 PM"]), &["TZ=Europe/Berln"]);
    assert_has(&store.refused("show", &["--at=yesterday 6:00 PM UTC"]), &["No such file"]);
}
