//! Tests that the inspection commands show a user only what their roles allow.

use quorate_client::methods;
use quorate_inspect::{Inspector, RevertRequest, Saved};
use quorate_proto::quoratepb as pb;

use super::{User, both, start};
use crate::kit::deck::Deck;
use crate::kit::rig;
use crate::kit::rig::program::Program;

/// The calls themselves refuse, whatever a client makes of its scope.
async fn check_calls_refuse(user: &User, code: u32) {
    let span = Some(pb::Span { key: "/".into(), range_end: "0".into() });
    let list = pb::ListRequest { span: span.clone(), ..Default::default() };
    let scope =
        pb::ScopeRequest { span: Some(pb::Span { key: "/secret".into(), ..Default::default() }) };
    let sizes = pb::SizesRequest { span, ..Default::default() };
    let versions = pb::VersionsRequest { key: "/secret".into(), ..Default::default() };
    let refusals = [
        user.client.call(methods::SCOPE, &scope).await.unwrap_err(),
        user.client.call(methods::LIST, &list).await.unwrap_err(),
        user.client.call(methods::SIZES, &sizes).await.unwrap_err(),
        user.client.call(methods::VERSIONS, &versions).await.unwrap_err(),
    ];
    assert_eq!(refusals.map(|refusal| refusal.error.code()), [code; 4]);
}

#[test]
fn a_user_gets_the_part_that_their_roles_allow() {
    needs::require!(Slow);
    rig::run(async {
        let deck = Deck::new();
        for cluster in both(deck.options().with(&["--bcrypt-cost=4"])).await {
            let [root, alice, bob] =
                ["root", "alice", "bob"].map(|name| User::with_certificate(&cluster, &deck, name));
            let keys = ["/a/1", "/a/2", "/b/1", "/b/2", "/b/3", "/drop/1", "/secret"];
            let before = root.put_all(&keys.map(|key| (key.into(), "needle".into())), 128).await;
            for line in [
                "user add root:r",
                "user add alice:a",
                "user add bob:b",
                "role add one",
                "role grant-permission one readwrite /a/ --prefix",
                "role grant-permission one read /b/1",
                "role add two",
                "role grant-permission two read /b/3",
                "role grant-permission two write /drop/ --prefix",
                "user grant-role alice one",
                "user grant-role alice two",
                "auth enable",
            ] {
                root.ok(line);
            }
            let visible = "/a/1\n/a/2\n/b/1\n/b/3\n";
            let (out, errors) = alice.run("ls -r", "", 0);
            assert_eq!((&*out, errors.contains("only some of these keys")), (visible, true));
            assert_eq!(bob.ok("ls --search needle --in values --user alice:a"), visible);
            assert_eq!(alice.run("ls /a/", "", 0).1, "");
            let level = alice.json("ls / --limit 2");
            assert_eq!([0, 1].map(|at| level["entries"][at]["keys"].as_u64()), [Some(2); 2]);
            assert_eq!(alice.json("du")["total"]["keys"], 4);
            for line in ["ls /drop/", "du /secret", "history /secret", "diff /secret --rev 1"] {
                alice.fails(line, 1, "permission denied");
            }
            bob.fails("ls", 1, "permission denied");
            alice.fails("ls --user alice:wrong", 2, "authentication failed");
            if cluster.program == Program::Quorate {
                check_calls_refuse(&alice, 7).await;
            }

            let saved = Saved::new(root.state(0).await);
            root.ok("del / --prefix");
            let deletion = &alice.json("history / --prefix")["revisions"][0];
            assert_eq!(deletion["deletes"], 4, "{deletion}");
            let inspector = Inspector::new(alice.client.clone()).with_user("alice");
            let plan = inspector.plan(&RevertRequest::default(), Some(&saved)).await.unwrap();
            assert_eq!((plan.summary.create, plan.skipped.len()), (2, 2));
            let out = alice.run(&format!("revert / --prefix --rev {before} --yes"), "", 7).0;
            assert!(out.contains("2 read-only") && out.contains("Reverted 2 of 4"), "{out}");
            assert_eq!(root.ok("ls -r"), "/a/1\n/a/2\n");
            alice.fails(&format!("undo {} -y", before + 1), 7, "were not checked");
            alice.ok(&format!("undo {} /a/ --prefix -y", before + 1));
            let file = root.ok(&format!("export / --rev {before}"));
            assert!(alice.run("import - -y", &file, 7).0.contains("Left out: 5 read-only"));
            let partial = alice.run(&format!("export / --rev {before}"), "", 7).0;
            assert!(!partial.contains("/secret"));
            assert!(root.run("import - --dry-run", &partial, 0).1.contains("could not read"));

            root.ok("user revoke-role alice one");
            let outcome = inspector.apply(&plan, |_| true).await;
            assert_eq!((outcome.remaining.len(), outcome.uncertain.len()), (2, 0));
            assert!(outcome.error.unwrap().contains("permission denied"));
        }
    });
}

#[test]
fn a_review_needs_only_the_right_to_read() {
    rig::run(async {
        let deck = Deck::new();
        let cluster = start(Program::Quorate, deck.options().with(&["--bcrypt-cost=4"])).await;
        let [root, reader] =
            ["root", "reader"].map(|name| User::with_certificate(&cluster, &deck, name));
        let keys = ["/app/a", "/app/b", "/app/gone", "/app-eu/a"];
        let revision = root.put_all(&keys.map(|key| (key.into(), "old".into())), 128).await;
        for line in [
            "user add root:r",
            "user add reader:r",
            "role add review",
            "role grant-permission review read /app --prefix",
            "user grant-role reader review",
            "auth enable",
        ] {
            root.ok(line);
        }
        let file = "/app/a: old\n/app/b: new\n/app/c: new\n...\n";
        let import = "import - --format yaml --prune --yes --dry-run --exit-code --prefix";
        for (line, code) in [
            (format!("{import} /app/ --strict --atomic"), 8),
            // This prefix would delete `/app-eu/a`.
            (format!("{import} /app"), 3),
            (format!("undo {revision} /app/ --prefix --dry-run"), 0),
            (format!("revert /app/ --prefix --rev {} --delete-newer --dry-run", revision - 1), 0),
        ] {
            let [(planned, of_writer), (reviewed, of_reader)] =
                [&root, &reader].map(|user| user.run(&line, file, code));
            assert_eq!(reviewed, planned, "{line}");
            let (notes, rest): (Vec<_>, Vec<_>) =
                of_reader.lines().partition(|line| line.contains("could not apply this plan"));
            assert_eq!((notes.len(), rest), (1, of_writer.lines().collect()), "{line}");
        }
        assert!(reader.run("import - --format yaml --yes", file, 7).0.contains("2 read-only"));
    });
}
