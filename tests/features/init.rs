//! Tests `quorate init` and `quorate cert`. The tutorial and the examples follow the manual's
//! steps.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::kit::Process;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::ports::free_address;
use crate::kit::process::{binary, wait_for};

fn command(dir: &Path, script: &str) -> Command {
    let programs = Path::new(binary()).parent().unwrap().display();
    let script =
        script.replace("quorate ctl", &format!("quorate ctl {}", ctl_timeouts().join(" ")));
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("PATH", programs.to_string()).env("TEST_WAL_SEGMENT_BYTES", "4000000");
    shell.current_dir(dir).args(["-ec", &script]);
    shell
}

fn sh(dir: &Path, script: &str) -> Result<String, String> {
    let output = command(dir, script).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), fs::read(path).unwrap())].into(),
    };
    paths.flat_map(read).collect()
}

fn at(host: &str) -> String {
    let [client, peer, metrics] = [(); 3].map(|()| free_address().port());
    format!("{host}:{client}:{peer}:{metrics}")
}

#[test]
fn nothing_is_overwritten_and_a_renewal_changes_only_certificates() {
    let temp = tempfile::tempdir().unwrap();
    let sh = |script| sh(temp.path(), script);
    let steps =
        sh("quorate init --members 'm1=db1.example.com, 01=fd00::2' --client-hosts lb.example c")
            .unwrap();
    assert!(steps.contains("scp -r c/members/01 '[fd00::2]:'\n"), "{steps}");
    let shown = sh("quorate config show c/members/01/quorate.yml").unwrap();
    for wanted in ["name: \"01\"", "01=https://[fd00::2]:2380", "key-file: /etc/quorate/peer.key"] {
        assert!(shown.contains(wanted), "{wanted}\n{shown}");
    }
    sh("quorate cert --dir c client app").unwrap();
    let before = files(temp.path());
    for (script, why) in [
        ("quorate init --members m=h c", "nothing is overwritten"),
        ("quorate init --members m=h,m=i d", "two members are named m"),
        ("quorate cert --dir c client app", "nothing is overwritten"),
        ("quorate cert --dir c client ../ca", "want a name"),
        ("quorate cert --dir c member m1=10.0.0.9", "nothing is overwritten"),
        ("quorate cert --dir c renew app nobody", "no member or client named \"nobody\""),
        ("quorate cert renew", "give --dir"),
    ] {
        let refusal = sh(script).unwrap_err();
        assert!(refusal.contains(why), "{script}: {refusal}");
    }
    assert!(files(temp.path()) == before);

    sh("quorate cert --dir c renew").unwrap();
    for (path, bytes) in files(temp.path()) {
        let name = path.file_name().unwrap().to_str().unwrap();
        let is_leaf = name.ends_with(".crt") && !name.ends_with("ca.crt");
        assert_eq!(before[&path] != bytes, is_leaf, "{path:?}");
        let is_private = path.metadata().unwrap().permissions().mode() & 0o77 == 0;
        assert!(is_private || !name.ends_with(".key"), "{path:?}");
    }

    // A member whose folder is gone is still a member.
    fs::remove_dir_all(temp.path().join("c/members/m1")).unwrap();
    sh("quorate cert --dir c member new=10.0.0.77").unwrap();
    assert!(sh("quorate config show c/members/new/quorate.yml").unwrap().contains("m1=https"));
    assert!(sh("quorate cert --dir c renew").unwrap_err().contains("folders are gone: m1."));
    let steps = sh("quorate cert --dir c member m1=10.0.0.78").unwrap();
    assert!(steps.contains("member update") && !steps.contains("member add"), "{steps}");
}

#[test]
fn the_check_compares_certificates_with_their_urls_and_cas() {
    let temp = tempfile::tempdir().unwrap();
    let sh = |script: &str| sh(temp.path(), script);
    sh(&format!("quorate init --members m={} 'my cluster'", at("127.0.0.1"))).unwrap();
    let check = "quorate config check 'my cluster/members/m/quorate.yml'";
    sh(check).unwrap();
    let path = temp.path().join("my cluster/members/m/quorate.yml");
    let text = fs::read_to_string(&path).unwrap();
    let wrong = text.replace(
        "advertise-client-urls: https://127.0.0.1",
        "advertise-client-urls: https://db.example",
    );
    fs::write(&path, wrong.replace("peer-ca.crt", "ca.crt")).unwrap();
    let said = sh(check).unwrap_err();
    for (key, what) in [
        ("client-transport-security.cert-file: ", "db.example"),
        ("peer-transport-security.cert-file: ", "unknown authority"),
    ] {
        assert!(said.lines().any(|line| line.contains(key) && line.contains(what)), "{said}");
    }
}

#[test]
fn a_cluster_on_names_and_ipv6_grows_by_the_printed_steps() {
    needs::require!(Slow);
    let temp = tempfile::tempdir().unwrap();
    let sh = |script: &str| sh(temp.path(), script);
    let other = if TcpListener::bind("[::1]:0").is_ok() { "[::1]" } else { "127.0.0.2" };
    let commands = |steps: String| {
        let lines = steps.lines().filter_map(|line| line.strip_prefix("     "));
        Vec::from_iter(lines.filter(|it| !it.starts_with("prometheus")).map(str::to_owned))
    };
    let start = |line: &String| {
        let line = line.split(" 2>").next().unwrap();
        Process::capture(&mut command(temp.path(), &format!("exec {line}")))
    };
    let steps = commands(
        sh(&format!("quorate init --members a={},b={} c", at("localhost"), at(other))).unwrap(),
    );
    let members = Vec::from_iter(steps[..2].iter().map(start));
    members.iter().for_each(Process::wait_ready);
    sh(&steps[2..].join("\n")).unwrap();
    let as_root = |script: &str| sh(&format!("{}\n{script}", steps[2]));

    // Neither of these certificates is a user.
    for stem in ["prometheus/client", "members/a/server"] {
        let refusal = as_root(&format!(
            "ETCDCTL_CERT=c/{stem}.crt ETCDCTL_KEY=c/{stem}.key quorate ctl get k"
        ));
        assert!(refusal.as_ref().is_err_and(|it| it.contains("permission denied")), "{refusal:?}");
    }

    sh("quorate cert --dir c renew").unwrap();
    let join = commands(sh(&format!("quorate cert --dir c member d={}", at("127.0.0.1"))).unwrap());
    let added = wait_for("the new member to be added", || as_root(&join[0]));
    let third = start(&join[1]);
    third.wait_ready();
    let id = added.split_whitespace().nth(1).unwrap();
    wait_for("its promotion", || as_root(&format!("quorate ctl member promote {id}")));
    wait_for("three healthy members", || as_root("quorate ctl endpoint health --cluster"));
}
