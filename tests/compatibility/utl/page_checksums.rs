//! Tests the page checksums of the `bbolt` engine: all commands verify them, and they stay in step
//! with the database.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::kit::peers;
use crate::kit::process::files;

use super::{done, saved, str, text, utl};

const DB: &str = "member/snap/db";

fn has_checksums(data: &Path) -> bool {
    engine_bbolt::verify(&data.join(DB)).unwrap()
}

fn restore<'a>(from: &'a Path, to: &'a Path) -> Vec<&'a str> {
    vec!["snapshot", "restore", str(from), "--data-dir", str(to), "--engine", "bbolt"]
}

fn convert<'a>(from: &'a Path, to: &'a Path) -> Vec<&'a str> {
    vec!["engine", "convert", "--from-dir", str(from), "--to-dir", str(to), "--engine", "bbolt"]
}

#[test]
fn new_databases_have_checksums_and_no_command_takes_a_flipped_bit() {
    needs::require!(Slow);
    let (setup, backup) = saved("bbolt");
    let [restored, data, copy] = ["a", "b", "c"].map(|name| setup.temp.path().join(name));
    done(&restore(&backup, &restored));
    done(&convert(&setup.data, &data));
    assert!(has_checksums(&setup.data) && has_checksums(&restored) && has_checksums(&data));
    let defrag = vec!["defrag", "--data-dir", str(&data)];
    done(&defrag);

    let db = data.join(DB);
    let mut bytes = fs::read(&db).unwrap();
    let at = bytes.windows(50).rposition(|window| window == [b'n'; 50]).unwrap();
    bytes[at] ^= 1;
    fs::write(&db, bytes).unwrap();
    let before = files(&data.join("member/snap"));
    for args in [
        vec!["check", str(&data)],
        vec!["hashkv", str(&db)],
        vec!["snapshot", "status", str(&db)],
        restore(&data, &copy),
        convert(&data, &copy),
        defrag,
    ] {
        let output = utl(&args).output().unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        let finding = format!("db, page {}: it does not match its checksum", at / 4096);
        assert!(!output.status.success() && said.contains(&finding), "{args:?}: {said}");
        assert!(args[0] != "check" || said.contains("what to do: "), "{said}");
        assert!(files(&data.join("member/snap")) == before, "{args:?} has changed something");
    }
}

#[test]
fn changes_by_etcdutl_are_no_damage() {
    let Some(peer) = peers::release(peers::FOLLOWED) else { return };
    let (setup, _) = saved("bbolt");
    let data = str(&setup.data);
    for args in [&["defrag"][..], &["migrate", "--target-version", "3.6", "--force"]] {
        done(&["defrag", "--data-dir", data]);
        let mut etcdutl = Command::new(peer.join("etcdutl"));
        let output = etcdutl.args(args).args(["--data-dir", data]).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        assert!(!has_checksums(&setup.data), "{args:?}");
        done(&["check", data]);
        setup.start().stop();
        assert!(has_checksums(&setup.data), "{args:?}");
    }
}
