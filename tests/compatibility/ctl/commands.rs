//! Compares `quorate ctl` with etcdctl for commands that exit on their own.

use quorate_proto::etcdserverpb as pb;

use super::{FORMATS, SIMPLE, compare, compare_shapes, grant, sides, told};

#[tokio::test]
async fn keys() {
    needs::require!(Slow);
    let sides = sides().await;
    compare(
        &sides,
        &FORMATS,
        &[
            (&["put", "a", "1"], ""),
            (&["put", "b"], "from standard input\nwith two lines\n"),
            (&["put", "--prev-kv", "a", "x\u{7f}\u{1}<&>\u{2028}\u{e9}"], ""),
            (&["put", "d/1", "--", "-1"], ""),
            (&["put", "d/2", "y"], ""),
            (&["get", "a"], ""),
            (&["get", "a", "c"], ""),
            (&["get", "--prefix", "d/", "--keys-only"], ""),
            (&["get", "--prefix", "", "--limit=1"], ""),
            (&["get", "--from-key", "b", "--order", "DESCEND", "--sort-by", "create"], ""),
            (&["get", "--prefix", "", "--count-only"], ""),
            (&["get", "--prefix", "", "--stream"], ""),
            (&["get", "missing"], ""),
            (&["del", "d/1", "--prev-kv"], ""),
            (&["del", "missing"], ""),
            (
                &["txn"],
                "mod(\"a\") > \"0\"\n\nput c \"x y\" --prev-kv\nget a\ndel c --prev-kv\n\nput c 1\n\n",
            ),
            (&["txn"], "val(\"a\") = \"2\"\n\nput c 1\n\nget --prefix \"\"\n\n"),
        ],
    );
    compare(
        &sides,
        &SIMPLE,
        &[
            (&["get", "--prefix", "d/", "--print-value-only"], ""),
            (&["get", "--print-value-only", "-w", "json", "a"], ""),
            (&["get", "a", "--prefix=false", "--prefix", "--prefix=0", "--limit", "-1"], ""),
            (&["get", "a", "--rev", "3"], ""),
            (&["get", "a", "--rev", "100000"], ""),
            (&["get", "--prefix", "", "--min-mod-rev=3", "--max-create-rev=4"], ""),
            (&["get", "a", "--min-mod-rev=3", "--max-mod-rev=2"], ""),
            (&["get", "a", "--consistency=s"], ""),
            (&["--consistency", "s", "get", "a"], ""),
            (&["get", "a", "--order=up"], ""),
            (&["get", "a", "--sort-by=size"], ""),
            (&["get", "a", "-w", "xml"], ""),
            (&["get"], ""),
            (&["get", "--prefix", "--from-key", "a"], ""),
            (&["get", "--prefix", "a", "b"], ""),
            (&["get", "--keys-only", "--count-only", "a"], ""),
            (&["get", "--prefx", "a"], ""),
            (&["put"], ""),
            (&["put", "a"], ""),
            (&["put", "a", "--ignore-value", "--lease=0"], ""),
            (&["put", "a", "x", "--ignore-value"], ""),
            (&["put", "a", "x", "--lease=x"], ""),
            (&["put", "a", "x", "--lease=99"], ""),
            (&["put", "", "x"], ""),
            (&["del"], ""),
            (&["del", "a", "b", "c"], ""),
            (&["del", "--range", "x", "z"], ""),
            (&["del", "--prefix", "d/"], ""),
            (&["txn", "-i"], "\nput a 1\n\n\n"),
            (&["txn"], "val(`a`) != `{\"x\": 1}`\n\nget a\n\n\n"),
            (&["txn"], "\nput a 1\n"),
            (&["txn"], "nonsense\n\n\n\n"),
            (&["txn"], "\nput a\n\n\n"),
            (&["txn", "x"], ""),
            (&["compact", "3"], ""),
            (&["compaction", "3"], ""),
            (&["compaction", "--physical", "4", "-w", "json"], ""),
            (&["compaction", "x"], ""),
            (&["compaction"], ""),
            (&["get", "a", "--rev", "3"], ""),
        ],
    );
}

#[tokio::test]
async fn leases() {
    needs::require!(Slow);
    let sides = sides().await;
    grant(&sides, 0x1f, 100_000).await;
    grant(&sides, 0x2f, 100_000).await;
    compare(
        &sides,
        &FORMATS,
        &[
            (&["put", "a", "1", "--lease=1f"], ""),
            (&["get", "a"], ""),
            (&["lease", "keep-alive", "--once", "1f"], ""),
            (&["lease", "timetolive", "99", "--keys"], ""),
            (&["lease", "revoke", "99"], ""),
            (&["lease", "keep-alive", "--once", "99"], ""),
        ],
    );
    for format in FORMATS {
        let args = [format, &["lease", "keep-alive", "99"]].concat();
        let [ours, theirs] = sides.each_ref().map(|side| told(side, &side.run(&args, "")));
        assert_eq!((ours, theirs.1), ((theirs.0, Some(1)), Some(0)));
    }
    // The server lists leases in any order.
    compare(&sides, &SIMPLE, &[(&["lease", "revoke", "2f", "-w", "json"], "")]);
    compare(&sides, &FORMATS, &[(&["lease", "list"], "")]);
    compare_shapes(
        &sides,
        &FORMATS,
        &[(&["lease", "timetolive", "1f"], ""), (&["lease", "timetolive", "1f", "--keys"], "")],
    );
    compare(
        &sides,
        &SIMPLE,
        &[
            (&["lease", "revoke", "1f"], ""),
            (&["lease", "list"], ""),
            (&["lease", "grant"], ""),
            (&["lease", "grant", "x"], ""),
            (&["lease", "grant", "9000000001"], ""),
            (&["lease", "revoke", "x"], ""),
            (&["lease", "timetolive"], ""),
            (&["lease", "keep-alive"], ""),
        ],
    );
    // The id of a new lease is random. Only the format `simple`, and `--hex`, write it with
    // letters.
    let formats: [&[&str]; 4] =
        [&["-w", "json"], &["-w", "fields"], &["-w", "protobuf"], &["-w", "table"]];
    compare_shapes(&sides, &formats, &[(&["lease", "grant", "100"], "")]);
    for side in &sides {
        let output = side.run(&["lease", "grant", "100"], "");
        let text = String::from_utf8(output.stdout).unwrap();
        let id = text.split(' ').nth(1).unwrap();
        assert_eq!(text, format!("lease {id} granted with TTL(100s)\n"));
        assert_eq!((id.len(), output.status.code()), (16, Some(0)));
    }
}

/// Commands that change something print it in every format too.
#[tokio::test]
async fn changes() {
    needs::require!(Slow);
    let sides = sides().await;
    compare(
        &sides,
        &FORMATS,
        &[
            (&["put", "k{n}", "v", "--prev-kv"], ""),
            (&["put", "k{n}", "--ignore-value", "--prev-kv"], ""),
            (&["del", "k{n}", "--prev-kv"], ""),
            (&["user", "add", "u{n}:p"], ""),
            (&["user", "add", "v{n}", "--no-password"], ""),
            (&["user", "passwd", "u{n}", "--interactive=false"], "new\n"),
            (&["role", "add", "r{n}"], ""),
            (&["role", "grant-permission", "r{n}", "readwrite", "a", "b"], ""),
            (&["role", "grant-permission", "r{n}", "write", "c", "--prefix"], ""),
            (&["user", "grant-role", "u{n}", "r{n}"], ""),
            (&["user", "revoke-role", "u{n}", "r{n}"], ""),
            (&["role", "revoke-permission", "r{n}", "a", "b"], ""),
            (&["role", "revoke-permission", "r{n}", "c", "--prefix"], ""),
            (&["role", "revoke-permission", "r{n}", "missing"], ""),
            (&["user", "delete", "u{n}"], ""),
            (&["role", "delete", "r{n}"], ""),
            (&["auth", "enable"], ""),
            (&["compaction", "1{n}"], ""),
        ],
    );
    let members = sides[0].run(&["member", "list"], "");
    let members = String::from_utf8(members.stdout).unwrap();
    let fields: Vec<&str> = members.trim_end().split(", ").collect();
    let (id, peer_urls) = (fields[0], fields[3]);
    compare(
        &sides,
        &FORMATS,
        &[
            (&["move-leader", id], ""),
            (&["member", "update", id, "--peer-urls", peer_urls], ""),
            (&["member", "promote", id], ""),
        ],
    );
    for id in 0x100..0x108 {
        grant(&sides, id, 100_000).await;
    }
    // etcdctl revokes the lease, and then fails to show the reply as protobuf.
    let formats = FORMATS.map(|format| if format[1] == "protobuf" { FORMATS[0] } else { format });
    compare(&sides, &formats, &[(&["lease", "revoke", "10{n}"], "")]);
}

#[tokio::test]
async fn downgrades() {
    needs::require!(Slow);
    let sides = sides().await;
    compare(
        &sides,
        &FORMATS,
        &[
            (&["downgrade", "validate", "3.6"], ""),
            (&["downgrade", "validate", "3.5"], ""),
            (&["downgrade", "validate", "x"], ""),
            (&["downgrade", "cancel"], ""),
        ],
    );
    compare(&sides, &SIMPLE, &[(&["downgrade", "enable", "3.6"], "")]);
}

#[tokio::test]
async fn alarms() {
    needs::require!(Slow);
    let sides = sides().await;
    for side in &sides {
        // Of another member, since a member disarms its own alarm.
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: 1,
            alarm: pb::AlarmType::Nospace.into(),
        };
        side.member.api().maintenance.alarm(request).await.unwrap();
    }
    compare_shapes(&sides, &FORMATS, &[(&["alarm", "list"], ""), (&["endpoint", "health"], "")]);
    compare_shapes(&sides, &SIMPLE, &[(&["alarm", "disarm"], ""), (&["alarm", "list"], "")]);
}

#[tokio::test]
async fn the_cluster() {
    needs::require!(Slow);
    let sides = sides().await;
    compare(
        &sides,
        &FORMATS,
        &[
            (&["put", "a", "1"], ""),
            (&["endpoint", "hashkv"], ""),
            // No server has an answer.
            (&["endpoint", "hashkv", "--rev", "100"], ""),
        ],
    );
    compare_shapes(
        &sides,
        &FORMATS,
        &[
            (&["endpoint", "health"], ""),
            (&["endpoint", "status"], ""),
            (&["endpoint", "--cluster", "status"], ""),
            (&["member", "list"], ""),
            (&["alarm", "list"], ""),
            (&["alarm", "disarm"], ""),
            (&["member", "remove", "1"], ""),
        ],
    );
    compare_shapes(
        &sides,
        &SIMPLE,
        &[
            (&["defrag"], ""),
            (&["defrag", "--cluster"], ""),
            (&["snapshot", "save", "a.db"], ""),
            (&["snapshot", "save", "/nowhere/a.db"], ""),
            (&["snapshot", "save"], ""),
            (&["member", "add", "a", "--peer-urls", "nonsense"], ""),
        ],
    );
    compare(
        &sides,
        &SIMPLE,
        &[
            (&["member", "add"], ""),
            (&["member", "add", "a", "http://a:1"], ""),
            (&["member", "add", "a"], ""),
            (&["member", "remove"], ""),
            (&["member", "remove", "x"], ""),
            (&["member", "update", "1"], ""),
            (&["member", "promote", "1"], ""),
            (&["move-leader"], ""),
            (&["move-leader", "x"], ""),
            (&["move-leader", "1"], ""),
            (&["alarm", "list", "x"], ""),
            (&["downgrade", "enable"], ""),
            (&["downgrade", "enable", "1", "2"], ""),
            (&["version"], ""),
            (&["version", "-w", "json"], ""),
            (&["check", "perf", "--load", "tiny"], ""),
            (&["check", "perf", "--prefix", "a"], ""),
            (&["completion"], ""),
            (&["nonsense"], ""),
            (&["elect", "a"], ""),
            (&["elect", "-l", "a", "b"], ""),
            (&["lock"], ""),
        ],
    );
    // A learner that never starts. Its id follows from the time, and the order of the members from
    // the id. The ID of a removed member is not given again: it also follows from the URL.
    for (format, url) in [("simple", "http://127.0.0.1:1"), ("json", "http://127.0.0.1:2")] {
        let [ours, theirs] = sides.each_ref().map(|side| {
            let url = ["--peer-urls", url];
            let add = [&["member", "add", "m2", "--learner", "-w", format][..], &url].concat();
            let (text, code) = told(side, &side.run(&add, ""));
            let (members, _) = told(side, &side.run(&["member", "list"], ""));
            let id = members.lines().find(|line| line.contains("unstarted")).expect("the learner");
            let id = id.split(',').next().unwrap();
            let (_, removed) = told(side, &side.run(&["member", "remove", id], ""));
            assert_eq!(removed, Some(0));
            let number = u64::from_str_radix(id, 16).unwrap().to_string();
            let text = text.replace(&format!("{id:>16}"), "ID").replace(&number, "ID");
            let mut parts: Vec<String> =
                text.split([',', '"', '\n', '[', ']', '{', '}']).map(str::to_owned).collect();
            parts.sort();
            (parts, code)
        });
        assert_eq!(ours, theirs, "{format}");
    }
}

#[tokio::test]
async fn users() {
    needs::require!(Slow);
    let sides = sides().await;
    compare(
        &sides,
        &SIMPLE,
        &[
            (&["user", "add", "root:r"], ""),
            (&["user", "add", "a", "--new-user-password", "x"], ""),
            (&["user", "add", "b", "--interactive=false"], "secret\n"),
            (&["user", "add", "c"], "one\none\n"),
            (&["user", "add", "d"], "one\ntwo\n"),
            (&["user", "add", "e", "--no-password", "-w", "json"], ""),
            (&["user", "add", ":x"], ""),
            (&["user", "add"], ""),
            (&["user", "passwd", "a"], "x\nx\n"),
            (&["role", "add", "r"], ""),
            (&["role", "add", "r"], ""),
            (&["role", "grant-permission", "r", "readwrite", "k"], ""),
            (&["role", "grant-permission", "r", "Read", "--prefix", "p"], ""),
            (&["role", "grant-permission", "r", "write", "--from-key", "q"], ""),
            (&["role", "grant-permission", "r", "write", "m", "n"], ""),
            (&["role", "grant-permission", "r", "own", "m"], ""),
            (&["role", "grant-permission", "r", "write"], ""),
            (&["role", "grant-permission", "r", "write", "--prefix", "m", "n"], ""),
            (&["user", "grant-role", "a", "r"], ""),
            (&["user", "grant-role", "a"], ""),
        ],
    );
    compare(
        &sides,
        &FORMATS,
        &[
            (&["role", "get", "r"], ""),
            (&["role", "list"], ""),
            (&["user", "get", "a"], ""),
            (&["user", "get", "a", "--detail"], ""),
            (&["user", "list"], ""),
            (&["auth", "status"], ""),
            (&["role", "get", "missing"], ""),
        ],
    );
    compare(
        &sides,
        &SIMPLE,
        &[
            (&["role", "revoke-permission", "r", "k"], ""),
            (&["role", "revoke-permission", "r", "--prefix", "p"], ""),
            (&["role", "revoke-permission", "r", "--from-key", "q"], ""),
            (&["auth", "enable", "x"], ""),
            (&["auth", "enable"], ""),
            (&["get", "k"], ""),
            (&["--user", "root:wrong", "get", "k"], ""),
            (&["--user", "root:wrong", "lease", "list"], ""),
            (&["--user", "root:wrong", "endpoint", "status"], ""),
            (&["--user", "root", "get", "k"], "r\n"),
            (&["--user", "root", "--password", "r", "role", "get", "root"], ""),
            (&["--user", "a:x", "get", "k"], ""),
            (&["--user", "a:x", "get", "m"], ""),
            (&["--user", "a:x", "put", "m", "1"], ""),
            (&["--auth-jwt-token", "nonsense", "get", "k"], ""),
            (&["--user", "root:r", "user", "revoke-role", "a", "r"], ""),
            (&["--user", "root:r", "user", "delete", "a"], ""),
            (&["--user", "root:r", "role", "delete", "r"], ""),
            (&["--user", "root:r", "auth", "disable"], ""),
        ],
    );
}

#[tokio::test]
async fn settings_from_the_environment() {
    needs::require!(Slow);
    let sides = sides().await;
    let run = |args: &[&str], variables: &[(&str, &str)]| {
        let [ours, theirs] = sides.each_ref().map(|side| {
            let mut command = std::process::Command::new(&side.program);
            let endpoint = side.member.endpoint();
            let value = |value: &str| value.replace("ENDPOINT", &endpoint);
            command.envs(variables.iter().map(|(name, text)| (name, value(text))));
            std::os::unix::process::CommandExt::arg0(&mut command, "etcdctl").args(args);
            let output = crate::kit::ctl::run(command, "");
            told(side, &output)
        });
        assert_eq!(ours, theirs, "{args:?} {variables:?}");
        ours
    };
    let endpoint = ("ETCDCTL_ENDPOINTS", "ENDPOINT");
    run(&["put", "a", "1"], &[endpoint, ("ETCDCTL_API", "3")]);
    let (text, code) = run(&["get", "a"], &[endpoint, ("ETCDCTL_WRITE_OUT", "fields")]);
    assert!(text.contains("\"Value\" : \"1\""), "{text}");
    assert_eq!(code, Some(0));
    run(&["get", "a"], &[endpoint, ("ETCDCTL_HEX", "true")]);
    run(&["get", "a"], &[endpoint, ("ETCDCTL_USER", "")]);
    // Values that these flags cannot have.
    run(&["get", "a"], &[endpoint, ("ETCDCTL_DIAL_TIMEOUT", "3")]);
    run(&["get", "a"], &[endpoint, ("ETCDCTL_HEX", "yes")]);
    run(&["--hex", "get", "a"], &[endpoint, ("ETCDCTL_HEX", "yes")]);
    run(&["get", "a", "-w", "json"], &[endpoint, ("ETCDCTL_WRITE_OUT", "fields")]);
}

#[tokio::test]
async fn a_status_names_the_term_once() {
    needs::require!(Slow);
    for side in sides().await {
        let (text, _) = told(&side, &side.run(&["endpoint", "status", "-w", "fields"], ""));
        assert_eq!(text.matches("RaftTerm").count(), 1, "{text}");
    }
}

/// As a script passes it with `etcdctl "$FLAGS" ...`.
#[tokio::test]
async fn an_empty_word_before_a_command_is_its_first_argument() {
    needs::require!(Slow);
    for side in sides().await {
        for (args, code, shown) in [
            (&["put", "a", "value"][..], 0, "OK"),
            (&["", "version"], 0, "etcdctl version"),
            (&["", "member", "", "list"], 0, "started"),
            (&["", "-w", "json", "lease", "list"], 0, "revision"),
            (&["", "get", "--prefix"], 0, "value"),
            (&[""], 0, "member"),
            (&["", "put", "a"], 1, ""),
            (&["", "del", "--prefix", "a"], 128, ""),
            (&["", "user", "list"], 128, ""),
            (&["", "nonsense"], 1, ""),
        ] {
            let (text, status) = told(&side, &side.run(args, ""));
            assert!(status == Some(code) && text.contains(shown), "{args:?}: {status:?} {text}");
        }
    }
}
