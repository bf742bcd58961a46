//! Tests `import --atomic` under a real Traefik, which reads its routers anew after each revision.

use std::process::Command;
use std::thread;

use super::{User, both};
use crate::kit::ports::free_address;
use crate::kit::rig::cluster::Options;
use crate::kit::{Process, page, rig};

const ROUTERS: usize = 150;

/// Returns a file whose routers lead to `service` at `url`. Router `n` serves the query `n +
/// shift`, so a mix of two files with different shifts leaves some queries without a router. One
/// more router shows which file is in use.
fn routers(service: &str, url: &str, shift: usize) -> String {
    let mut file = format!("traefik/http/services/{service}/loadbalancer/servers/0/url: {url}\n");
    let queries = (0..ROUTERS).map(|n| ((n + shift) % ROUTERS).to_string());
    for (n, query) in queries.chain([service.to_owned()]).enumerate() {
        file += &format!("traefik/http/routers/r{n:03}/rule: Query(`to`, `{query}`)\n");
        file += &format!("traefik/http/routers/r{n:03}/service: {service}\n");
    }
    file + "...\n"
}

#[test]
fn traefik_serves_every_request_through_an_atomic_import() {
    needs::require!(Slow, Program("traefik"));
    rig::run(async {
        for cluster in both(Options::default()).await {
            let (user, url) = (User::of(&cluster), cluster.client_url(0));
            let import = "import - --prefix traefik/ --prune --strict --atomic --yes";
            user.run(import, &routers("old", &url, 0), 0);
            let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
            let mut command = Command::new(needs::path("traefik"));
            command.env_clear().current_dir(&dir).args([
                "--global.checknewversion=false",
                "--global.sendanonymoususage=false",
                &format!("--entrypoints.web.address={address}"),
                &format!("--providers.etcd.endpoints=127.0.0.1:{}", cluster.members[0].client_port),
                // Every state that it reads takes effect.
                "--providers.providersthrottleduration=0",
            ]);
            let _traefik = Process::spawn(command, &dir.path().join("log"));
            // The member's own page stands for the application.
            let ask = |query: &str| {
                page::fetch(address, &format!("/version?to={query}")).map_err(|it| it.to_string())
            };
            launcher::wait_for("the first routers", || ask("old"));

            for (service, shift) in [("new", 75), ("old", 0), ("new", 75)] {
                thread::scope(|scope| {
                    let importing = scope.spawn(|| {
                        let out = user.run(import, &routers(service, &url, shift), 0).0;
                        assert!(out.contains("1 created, 302 updated, 1 deleted"), "{out}");
                        launcher::wait_for("the next routers", || ask(service));
                    });
                    let mut is_last = false;
                    while !is_last {
                        is_last = importing.is_finished();
                        for query in 0..ROUTERS {
                            assert_eq!(ask(&query.to_string()).err(), None, "{query} to {service}");
                        }
                    }
                });
            }
        }
    });
}
