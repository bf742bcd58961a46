//! Tests how the commands show Kubernetes objects, and what plans say about them.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::{User, both, numbered, start};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;

/// A Pod that Go has compressed as Kubernetes 1.38 does, without and with a `deletionTimestamp`.
const COMPRESSED: [&str; 2] = [
    "AGs4cwGWc4j38wLswrENwyAQQNFdfk2T9qZIlf6UozhFAWTAOgmxu1fwAH56C23+yUf3WhDOF4mfF0N4VyPxz0NNhyKL6YYw\
     2Yne8hdZBEJERDxvYe8rAAD//w==",
    "AGs4cwFjwy6/iwPswrENAjEMQNFdfp2G1lNQIPoIu7Dgkoj4kKUou7MCA/D0FnX43d7Te0P4XCg8vSnCtSuFw6JqjYosTleE\
     k4Lay8J7u/lhM+oxEIJdmMMeyCIRMjPz/yfs/Q0AAP//",
];

fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    prost::encoding::encode_varint(content.as_ref().len() as u64, &mut bytes);
    [&bytes, content.as_ref()].concat()
}

/// A ConfigMap or a Secret in protobuf.
fn with_data(kind: &str, data: &[(&str, &str)]) -> Vec<u8> {
    let mut object = field(1, field(1, "web"));
    for (name, value) in data {
        object.extend(field(2, [field(1, name), field(2, value)].concat()));
    }
    let type_meta = [field(1, "v1"), field(2, kind)].concat();
    [b"k8s\0".to_vec(), field(1, type_meta), field(2, object)].concat()
}

/// Returns the lines that show fields, without their indentation.
fn fields(text: &str) -> Vec<&str> {
    let is_field = |line: &&str| line.starts_with("    ") && !line.contains("(version");
    text.lines().filter(is_field).map(str::trim).collect()
}

#[test]
fn history_and_diff_show_the_fields_that_changed() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let first = with_data("ConfigMap", &[("a.ini", "x=1\ny=1"), ("color", "red")]);
            let second = with_data("ConfigMap", &[("a.ini", "x=1\ny=2"), ("new", "\x1b[2J")]);
            for value in [&first, &second, &second] {
                user.put(b"m", value).await;
            }
            let changes = [
                r#"~data["a.ini"]:"#,
                "x=1",
                "-  y=1",
                "+  y=2",
                r#"-data.color: "red""#,
                r#"+data.new: "\x1b[2J""#,
            ];
            // With a limit, the older value is beyond the page.
            for line in ["diff m --rev 2", "history m --rev 3", "history m --rev 3 --limit 1"] {
                let text = user.ok(line);
                assert!(text.contains(", ConfigMap)\n"), "{line}: {text}");
                assert_eq!(fields(&text), changes, "{line}");
            }
            assert_eq!(fields(&user.ok("history m --limit 1")), ["no field differs"]);
            assert!(user.ok("diff m --rev 2 --hex").contains(r"\x6b\x38\x73\x00"));

            for password in ["old", "new"] {
                user.put(b"s", &with_data("Secret", &[("password", password)])).await;
            }
            for line in ["diff s --rev 5", "history s --limit 1", "undo 6 --dry-run"] {
                assert_eq!(fields(&user.ok(line)), ["~data.password"], "{line}");
                let revealed = user.ok(&format!("{line} --show-secrets"));
                assert!(revealed.contains("b2xk") && revealed.contains("bmV3"), "{revealed}");
            }
        }
    });
}

#[test]
fn get_decodes_only_on_request() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let (user, stored) = (User::of(&cluster), with_data("ConfigMap", &[("color", "red")]));
        user.put(b"m", &stored).await;
        user.put(b"other/plain", b"text").await;
        user.put(b"other/sealed", b"k8s:enc:x").await;
        assert_eq!(user.ok("get m").as_bytes(), [b"m\n", &stored[..], b"\n"].concat());
        let decoded = user.ok("get m --decode --print-value-only");
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"},
            "data": {"color": "red"},
        });
        assert_eq!(serde_json::from_str::<Value>(&decoded).unwrap(), object);
        let (out, errors) = user.run("get other/ --prefix --decode --print-value-only", "", 0);
        assert_eq!((&*out, errors.contains("encrypted")), ("text\nk8s:enc:x\n", true));
        user.fails("get m --decode -w json", 128, "only for `--write-out=simple`");
    });
}

#[test]
fn a_compressed_object_is_checked_for_its_mark_and_counted_by_its_kind() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let [plain, marked] = COMPRESSED.map(|it| BASE64_STANDARD.decode(it).unwrap());
        user.put(b"p", &plain).await;
        user.put(b"p", &marked).await;
        assert_eq!(fields(&user.ok("history p")), [r#"+metadata.deletionTimestamp: "t""#]);
        user.ok("del p");
        user.fails("undo 4 --dry-run", 0, "--unmarked takes revision 2");
        user.ok("undo 4 --unmarked -y");
        assert_eq!(user.pairs().await[0].1, plain);

        user.put(b"m", &with_data("ConfigMap", &[])).await;
        let du = user.ok("du --kinds --limit 1");
        assert!(du.contains("1  Pod\n") && du.ends_with("1  (1 more kind)\n"), "{du}");

        let damaged = user.put(b"d", &marked[..marked.len() - 1]).await;
        user.ok("del d");
        user.fails(&format!("undo {} -y", damaged + 1), 7, "being encrypted or unreadable");
    });
}

#[test]
fn a_plan_warns_of_a_namespace_that_it_brings_back_without_objects() {
    const WARNING: &str = "this brings back 1 Kubernetes namespace empty";
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let namespace = |mark: Value| {
            let metadata = json!({"uid": "u", "deletionTimestamp": mark});
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}).to_string()
        };
        user.put(b"/registry/namespaces/a", namespace(Value::Null).as_bytes()).await;
        user.put(b"/registry/configmaps/a/web", &with_data("ConfigMap", &[])).await;
        user.put(b"/registry/namespaces/a", namespace("t".into()).as_bytes()).await;
        user.ok("del /registry/configmaps/a/web");
        user.ok("del /registry/namespaces/a");
        for line in ["undo 6 --dry-run", "undo 6 --unmarked --dry-run"] {
            user.fails(line, 0, WARNING);
            user.fails(line, 0, "/registry/namespaces/a  (revision 3 has its objects)");
        }
        user.fails("revert /registry/namespaces/a --rev 3 --dry-run", 0, WARNING);
        assert_eq!(user.run("undo 4..6 -y", "", 0).1, "");
        assert_eq!(user.pairs().await.len(), 2);
    });
}

#[test]
fn keys_that_a_plan_leaves_alone_do_not_bury_its_changes() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        user.put_all(&numbered("/changed/", 50, 0), 128).await;
        user.put(b"/lost", b"").await;
        user.put_all(&numbered("/changed/", 50, 9), 128).await;
        user.put_all(&numbered("/new/", 50, 0), 128).await;
        user.ok("del /lost");
        let line = "revert / --prefix --rev 3 --only-missing --dry-run";
        let plan = user.ok(line);
        assert!(plan.starts_with("+ /lost") && plan.lines().count() == 11, "{plan}");
        assert_eq!(plan.matches("! ... and 47 more like these").count(), 2, "{plan}");
        assert_eq!(user.json(line)["plan"]["skipped"].as_array().unwrap().len(), 100);
    });
}
