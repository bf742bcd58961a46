//! Tests the gRPC proxy, `grpc-proxy start`.

use std::path::Path;
use std::process::Command;

use pki::{Authority, Files, Leaf, replace};
use quorate_client::Security;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::event::EventType;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::metadata::MetadataMap;

use super::{Front, behind};
use crate::kit::ports::free_address;
use crate::kit::process::binary;
use crate::kit::process::{Setup, http};
use crate::kit::rig::wait_for;
use crate::kit::server::{
    Api, Kind, Member, Watching, and_etcd, error, get, keys, kv, op, put_of, revision, span,
};

pub async fn front(member: &Member, flags: &[&str]) -> Front {
    let endpoints = format!("--endpoints={}", member.endpoint());
    Front::start(&[&["grpc-proxy", "start", &endpoints], flags].concat()).await
}

fn watch_of(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_string().into(), ..Default::default() }
}

/// Keys and revisions of the next events.
async fn events(watching: &mut Watching) -> (i64, Vec<(String, i64)>) {
    let response = watching.next().await;
    let events = response.events.iter().map(|event| {
        let kv = kv(event.kv.as_ref().expect("an event has a key"));
        (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision)
    });
    (response.watch_id, events.collect())
}

/// A metric of the proxy.
pub fn metric(front: &Front, name: &str) -> u64 {
    let page = http(front.address, "GET", "/proxy/metrics", &[]).body;
    let line = page.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
    line.unwrap_or_else(|| panic!("no {name}: {page}")).parse().unwrap()
}

#[tokio::test]
async fn every_service_answers_through_the_proxy() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[]).await;
        let mut api = front.api();
        let written = api.put("a", "1").await;
        let reply = api.range(get("a")).await.unwrap();
        assert_eq!((keys(&reply.kvs), revision(reply.header)), (vec!["a".to_owned()], written));
        let txn = api.txn(vec![], vec![op::put("b", "2"), op::range(get("a"))], vec![]).await;
        assert_eq!(txn.unwrap().responses.len(), 2);
        assert_eq!(api.delete("b").await.deleted, 1);
        api.compact(written).await.unwrap();
        let refused = api.range(pb::RangeRequest { revision: 1, ..get("a") }).await.unwrap_err();
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        assert_eq!(refused, error(Code::OutOfRange, compacted));
        let status = api.maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
        assert!(!status.version.is_empty());
        let mut snapshot =
            api.maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
        let mut bytes = 0;
        while let Some(part) = snapshot.message().await.unwrap() {
            bytes += part.blob.len();
        }
        assert!(bytes > 10_000, "{bytes}");
        let users = api.auth.user_list(pb::AuthUserListRequest {}).await.unwrap().into_inner();
        assert!(users.users.is_empty());
        let members = api.cluster.member_list(pb::MemberListRequest::default()).await.unwrap();
        let members = members.into_inner().members;
        assert_eq!(members.len(), 1);
        assert_eq!((members[0].id, &*members[0].client_ur_ls[0]), (0, "127.0.0.1:23790"));
    }
}

#[tokio::test]
async fn watchers_of_the_same_range_share_a_watcher_and_get_all_events_once() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[]).await;
        let mut api = front.api();
        let first = api.put("k", "1").await;
        let mut streams: Vec<Watching> = (0..10).map(|_| api.watching()).collect();
        for watching in &mut streams {
            let created = watching.created(watch_of("k")).await;
            assert_eq!((created.watch_id, revision(created.header)), (0, first));
        }
        // This watcher reads the history first, and joins the others later.
        let mut late = api.watching();
        late.created(pb::WatchCreateRequest { start_revision: first, ..watch_of("k") }).await;
        assert_eq!(events(&mut late).await, (0, vec![("k".to_owned(), first)]));
        for _ in 0..3 {
            let put = api.put("k", "2").await;
            for watching in streams.iter_mut().chain([&mut late]) {
                assert_eq!(events(watching).await, (0, vec![("k".to_owned(), put)]));
            }
        }
        wait_for("all watchers to share", || async {
            match metric(&front, "etcd_grpc_proxy_watchers_coalescing_total") {
                10 => Ok(()),
                other => Err(format!("{other} share")),
            }
        })
        .await;
        // Their revisions are bookmarks: a watch from there on misses nothing.
        streams[0].progress().await;
        let progress = streams[0].next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
        assert_eq!(revision(progress.header), api.put("other", "").await - 1);
        streams[1].cancel(0).await;
        assert!(streams[1].next().await.canceled);
        let put = api.put("k", "3").await;
        assert_eq!(events(&mut streams[0]).await, (0, vec![("k".to_owned(), put)]));
    }
}

#[tokio::test]
async fn a_watch_goes_on_when_its_member_was_away() {
    for kind in and_etcd(&[Kind::Redb]) {
        let mut member = Member::start(kind).await;
        let front = front(&member, &[]).await;
        let mut api = front.api();
        let mut watching = api.watching();
        watching.created(watch_of("k")).await;
        let before = api.put("k", "1").await;
        assert_eq!(events(&mut watching).await.1, [("k".to_owned(), before)]);
        member.crash().await;
        // Not through the proxy: this write may come before the proxy watches again.
        let after = member.api().put("k", "2").await;
        assert_eq!(events(&mut watching).await.1, [("k".to_owned(), after)]);
    }
}

#[tokio::test]
async fn a_watch_is_told_of_a_compaction_and_of_a_bad_request() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[]).await;
        let mut api = front.api();
        for _ in 0..5 {
            api.put("k", "").await;
        }
        api.compact(5).await.unwrap();
        let mut watching = api.watching();
        watching.created(pb::WatchCreateRequest { start_revision: 2, ..watch_of("k") }).await;
        let canceled = watching.next().await;
        assert_eq!((canceled.canceled, canceled.compact_revision), (true, 5));
        let negative = pb::WatchCreateRequest { start_revision: -1, ..watch_of("k") };
        let refused = watching.created(negative).await;
        assert_eq!((refused.watch_id, refused.canceled), (-1, true));
        let wanted = pb::WatchCreateRequest { watch_id: 7, ..watch_of("k") };
        assert_eq!(watching.created(wanted.clone()).await.watch_id, 7);
        let twice = watching.created(wanted).await;
        assert_eq!(twice.cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_loses_nothing_and_delays_nobody() {
    needs::require!(Slow);
    let member = Member::start(Kind::Memory).await;
    let front = front(&member, &[]).await;
    let (mut api, other) = (front.api(), front.api());
    let (mut slow, mut quick) = (other.watching(), api.watching());
    slow.created(watch_of("k")).await;
    quick.created(watch_of("k")).await;
    // Far more than what a connection and the proxy hold for a client.
    let value = "x".repeat(1 << 20);
    let mut revisions = Vec::new();
    for _ in 0..40 {
        revisions.push(api.put("k", &value).await);
        let (_, events) = events(&mut quick).await;
        assert_eq!(events, [("k".to_owned(), *revisions.last().unwrap())]);
    }
    let mut seen = Vec::new();
    while seen.len() < revisions.len() {
        seen.extend(events(&mut slow).await.1.into_iter().map(|(_, revision)| revision));
    }
    assert_eq!(seen, revisions);
}

#[tokio::test]
async fn leases_are_renewed_for_all_who_ask() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[]).await;
        let mut api = front.api();
        api.grant(600, 7).await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..3 {
            let (requests, receiver) = tokio::sync::mpsc::channel(8);
            for id in [7, 8, 7] {
                requests.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
            }
            let call = api.lease.lease_keep_alive(ReceiverStream::new(receiver));
            streams.push((requests, call.await.unwrap().into_inner()));
        }
        for (requests, mut replies) in streams {
            for (id, ttl) in [(7, 600), (8, 0), (7, 600)] {
                let reply = replies.message().await.unwrap().unwrap();
                assert_eq!((reply.id, reply.ttl), (id, ttl));
            }
            drop(requests);
            assert_eq!(replies.message().await.unwrap(), None, "the client has ended the stream");
        }
    }
}

#[tokio::test]
async fn serializable_reads_are_cached_until_a_write_passes() {
    let member = Member::start(Kind::Memory).await;
    let front = front(&member, &[]).await;
    let mut api = front.api();
    let read = || pb::RangeRequest { serializable: true, ..get("k") };
    let value = async |api: &mut Api| {
        let reply = api.range(read()).await.unwrap();
        reply.kvs.first().map(|raw| String::from_utf8(kv(raw).value.to_vec()).unwrap())
    };
    for n in 0..20 {
        let written = n.to_string();
        api.put("k", &written).await;
        for _ in 0..5 {
            assert_eq!(value(&mut api).await.as_ref(), Some(&written));
        }
    }
    assert!(metric(&front, "etcd_grpc_proxy_cache_hits_total") > 20);
    // An event of a watch drops the reply too.
    let mut watching = api.watching();
    watching.created(watch_of("k")).await;
    value(&mut api).await;
    member.api().put("k", "behind the proxy").await;
    events(&mut watching).await;
    assert_eq!(value(&mut api).await.as_deref(), Some("behind the proxy"));
}

#[tokio::test]
async fn a_namespace_hides_all_other_keys() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &["--namespace=n/"]).await;
        let (mut api, mut outside) = (front.api(), member.api());
        let mut watching = api.watching();
        watching.created(pb::WatchCreateRequest { range_end: "\0".into(), ..watch_of("\0") }).await;
        outside.put("a", "").await;
        outside.put("o", "").await;
        let lease = api.grant(600, 0).await.unwrap().id;
        outside.put_leased("p", "", lease).await;
        let put = api.put_leased("k", "1", lease).await;
        assert_eq!(events(&mut watching).await.1, [("k".to_owned(), put)]);
        assert_eq!(keys(&api.range(span("\0", "\0")).await.unwrap().kvs), ["k"]);
        assert_eq!(keys(&outside.range(span("n", "o")).await.unwrap().kvs), ["n/k"]);
        let compare = pb::Compare {
            key: "k".into(),
            target: pb::compare::CompareTarget::Mod.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(put)),
            ..Default::default()
        };
        let then = vec![op::range(get("k")), op::delete("\0", "\0", true)];
        let reply = api.txn(vec![compare], then, vec![]).await.unwrap();
        assert!(reply.succeeded);
        let Some(pb::response_op::Response::ResponseDeleteRange(deleted)) =
            &reply.responses[1].response
        else {
            panic!("{reply:?}")
        };
        assert_eq!(keys(&deleted.prev_kvs), ["k"]);
        let event = watching.next().await.events.remove(0);
        assert_eq!(
            (event.r#type(), &kv(&event.kv.unwrap()).key[..]),
            (EventType::Delete, &b"k"[..])
        );
        assert_eq!(keys(&outside.range(span("\0", "\0")).await.unwrap().kvs), ["a", "o", "p"]);
        let ttl = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
        let attached = api.lease.lease_time_to_live(ttl).await.unwrap().into_inner().keys;
        assert!(attached.is_empty(), "{attached:?}");
        let refused = api.kv.put(put_of("")).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: key is not provided");
    }
}

#[tokio::test]
async fn a_namespace_is_bytes() {
    let (member, address) = (Member::start(Kind::Memory).await, free_address());
    let script = r#"exec "$0" grpc-proxy start --namespace "$(printf 'a\377')" "$@""#;
    let flags = [format!("--endpoints={}", member.endpoint()), format!("--listen-addr={address}")];
    let words = ["-c", script, binary(), &flags[0], &flags[1]];
    let front = Front::of(Path::new("/bin/sh"), address, &words, &[]).await;
    member.api().put("b", "").await;
    front.api().put("x", "").await;
    assert_eq!(keys(&front.api().range(span("\0", "\0")).await.unwrap().kvs), ["x"]);
    let stored = member.api().range(span("a", "b")).await.unwrap().kvs;
    assert_eq!(kv(&stored[0]).key, &b"a\xffx"[..]);
}

#[tokio::test]
async fn a_range_is_streamed_from_a_namespace() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &["--namespace=n/"]).await;
        let (mut api, mut outside) = (front.api(), member.api());
        outside.put("a", "").await;
        outside.put("o", "").await;
        // Several replies, each larger than a frame of HTTP/2.
        for n in 0..30 {
            api.put(&format!("k{n:02}"), &"v".repeat(70_000)).await;
        }
        let streamed = async |request: pb::RangeRequest| {
            let mut stream = front.api().kv.range_stream(request).await?.into_inner();
            let mut parts = Vec::new();
            while let Some(part) = stream.message().await? {
                parts.extend(part.range_response);
            }
            Ok::<_, tonic::Status>(parts)
        };
        let parts = streamed(span("\0", "\0")).await.unwrap();
        assert!(parts.len() > 1, "{kind:?}");
        assert_eq!(parts.last().unwrap().count, 30, "{kind:?}");
        let kvs = Vec::from_iter(parts.into_iter().flat_map(|part| part.kvs));
        assert!(kvs == api.range(span("\0", "\0")).await.unwrap().kvs, "{:?}", keys(&kvs));
        for refused in [get(""), pb::RangeRequest { revision: 1000, ..get("k") }] {
            let status = streamed(refused.clone()).await.unwrap_err();
            assert_eq!(Err(error(status.code(), status.message())), api.range(refused).await);
        }
    }
}

#[tokio::test]
async fn tokens_of_clients_count_at_the_member() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let mut root = member.api();
        for (name, role) in [("root", "root"), ("alice", "reader")] {
            let (name, role) = (name.to_owned(), role.to_owned());
            let add = pb::AuthUserAddRequest {
                name: name.clone(),
                password: "p".into(),
                ..Default::default()
            };
            root.auth.user_add(add).await.unwrap();
            root.auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await.unwrap();
            root.auth
                .user_grant_role(pb::AuthUserGrantRoleRequest { user: name, role })
                .await
                .unwrap();
        }
        let perm =
            Some(quorate_proto::authpb::Permission { key: "a".into(), ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm };
        root.auth.role_grant_permission(grant).await.unwrap();
        root.auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

        let front = front(&member, &[]).await;
        let mut api = front.api();
        let login = async |api: &mut Api, name: &str| -> MetadataMap {
            let request = pb::AuthenticateRequest { name: name.into(), password: "p".into() };
            let token = api.auth.authenticate(request).await.unwrap().into_inner().token;
            let mut metadata = MetadataMap::new();
            metadata.insert("token", token.parse().unwrap());
            metadata
        };
        let (root, alice) = (login(&mut api, "root").await, login(&mut api, "alice").await);
        let read = async |api: &mut Api, user: &MetadataMap, key: &str| {
            let range = pb::RangeRequest { serializable: true, ..get(key) };
            let mut request = tonic::Request::new(range);
            *request.metadata_mut() = user.clone();
            api.kv.range(request).await.map_err(|status| status.message().to_owned())
        };
        // What is cached for a user is not shown to another.
        read(&mut api, &root, "b").await.unwrap();
        assert_eq!(read(&mut api, &alice, "b").await.unwrap_err(), "etcdserver: permission denied");
        read(&mut api, &alice, "a").await.unwrap();
        read(&mut api, &MetadataMap::new(), "a").await.unwrap_err();

        api.watching_with(root).created(watch_of("b")).await;
        let mut watching = api.watching_with(alice);
        assert!(watching.created(watch_of("b")).await.canceled);
        assert!(!watching.created(watch_of("a")).await.canceled);
        let mut unknown = MetadataMap::new();
        unknown.insert("token", "nobody.1".parse().unwrap());
        assert!(api.watching_with(unknown).created(watch_of("a")).await.canceled);
    }
}

#[tokio::test]
async fn proxies_that_register_are_the_members_that_clients_see() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let registered = ["--resolver-prefix=proxies", "--resolver-ttl=600"];
        let mut fronts = Vec::new();
        for url in ["--advertise-client-url=a:1", "--advertise-client-url=b:1"] {
            fronts.push(front(&member, &[&registered[..], &[url]].concat()).await);
        }
        let mut api = fronts[0].api();
        wait_for("both proxies to be listed", || {
            let mut cluster = api.cluster.clone();
            async move {
                let list = cluster.member_list(pb::MemberListRequest::default()).await.unwrap();
                let members = list.into_inner().members;
                let urls: Vec<String> = members.into_iter().flat_map(|m| m.client_ur_ls).collect();
                if urls == ["a:1", "b:1"] { Ok(()) } else { Err(format!("{urls:?}")) }
            }
        })
        .await;
        let entry = api.range(get("proxies/a:1")).await.unwrap();
        let entry = kv(&entry.kvs[0]);
        let value = String::from_utf8(entry.value.to_vec()).unwrap();
        assert!(value.starts_with(r#"{"Op":0,"Addr":"a:1","Metadata":"{\"name\":"#), "{value}");
        assert_ne!(entry.lease, 0);
    }
}

#[tokio::test]
async fn pages_show_metrics_and_health() {
    let member = Member::start(Kind::Memory).await;
    let own = crate::kit::ports::free_address();
    let pages = crate::kit::ports::free_address();
    let front = Front::at(
        own,
        &["grpc-proxy", "start", &format!("--endpoints={}", member.endpoint())],
        &[
            &format!("--listen-addr={own}"),
            &format!("--advertise-client-url={own}"),
            &format!("--metrics-addr=http://{pages}"),
        ],
    )
    .await;
    for address in [front.address, pages] {
        for path in ["/health", "/proxy/health"] {
            let page = http(address, "GET", path, &[]);
            assert_eq!((page.status, &*page.body), (200, r#"{"health":"true","reason":""}"#));
        }
        assert!(
            http(address, "GET", "/metrics", &[]).body.contains("\netcd_server_has_leader 1\n")
        );
        assert!(http(address, "GET", "/proxy/metrics", &[]).body.contains("process_open_fds"));
        assert_eq!(http(address, "GET", "/v3/kv/range", &[]).status, 404);
    }
    drop(member);
    let page = http(front.address, "GET", "/health", &[]);
    assert!(page.status == 503 && page.body.contains("GET ERROR:"), "{page:?}");
}

#[tokio::test]
async fn tls_is_spoken_to_members_and_to_clients() {
    let dir = tempfile::tempdir().unwrap();
    let root = Authority::new("the root");
    let write = |leaf: Leaf, name: &str| root.issue(&leaf).write(dir.path(), name);
    let server = write(Leaf::default(), "server");
    let (nobody, alice) =
        (write(Leaf::nameless(), "nobody"), write(Leaf::client("alice"), "alice"));
    let authority = dir.path().join("ca.crt");
    replace(&authority, root.pem.as_bytes());
    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let served = [
        flag("cert-file", &server.cert),
        flag("key-file", &server.key),
        flag("trusted-ca-file", &authority),
    ];
    let served = served.each_ref().map(String::as_str);
    let setup = Setup::new(&served);
    let setup = Setup { listen: Some(format!("https://{}", setup.client)), ..setup };
    let _member = setup.start();

    let endpoints = format!("--endpoints=https://{}", setup.client);
    let shown = |files: &Files| {
        [flag("cert", &files.cert), flag("key", &files.key), flag("cacert", &authority)]
    };
    let shown_to_members = shown(&nobody);
    let shown_to_members = shown_to_members.each_ref().map(String::as_str);
    let words = [&["grpc-proxy", "start", &endpoints], &shown_to_members[..]].concat();
    let ask = async |front: &Front, security: Security| {
        let options = quorate_client::Options { security, ..Default::default() };
        let dialer = quorate_client::Dialer::new(options).unwrap();
        let client =
            quorate_client::Client::new(dialer, vec![front.address.to_string().parse().unwrap()]);
        client
            .call(quorate_client::methods::PUT, &put_of("k"))
            .await
            .map_err(|error| error.to_string())
    };
    let trusting = Security { cacert: authority.clone(), ..Security::default() };

    let front = Front::start(&[&words[..], &served].concat()).await;
    let own = Security { cert: alice.cert.clone(), key: alice.key.clone(), ..trusting.clone() };
    ask(&front, own).await.unwrap();
    ask(&front, trusting.clone()).await.unwrap_err();

    // With a certificate that the proxy makes itself.
    let front = Front::start(&[&words[..], &["--auto-tls"]].concat()).await;
    let made = front.dir.path().join("default.proxy/fixtures/proxy/cert.pem");
    ask(&front, Security { cacert: made, ..Security::default() }).await.unwrap();
    ask(&front, trusting).await.unwrap_err();

    let mut command = Command::new(binary());
    let command = command.env_clear().args(["grpc-proxy", "start", &endpoints]).args(shown(&alice));
    let said = String::from_utf8(command.output().unwrap().stderr).unwrap();
    assert!(said.contains("cert has non empty Common Name (alice): "), "{said}");
    let named = shown(&alice);
    let allowed = ["grpc-proxy", "start", &endpoints, "--allow-cert-common-name"];
    let front = Front::start(&[&allowed[..], &named.each_ref().map(String::as_str)].concat()).await;
    ask(&front, Security::default()).await.unwrap();
}

#[test]
fn flags_are_judged_as_by_etcd() {
    for (flags, text) in [
        (&["--resolver-prefix=p"][..], "invalid resolver-ttl 0"),
        (&["--resolver-ttl=5"], "invalid resolver-prefix \"\""),
        (
            &["--resolver-prefix=p", "--resolver-ttl=5", "--advertise-client-url="],
            "invalid advertise-client-url \"\"",
        ),
        (&["--tls-min-version=TLS1.1"], "tls-min-version is invalid: unexpected TLS version"),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (&["--endpoints=foo"], "endpoint \"foo\": want host:port"),
    ] {
        let mut command = Command::new(binary());
        let output =
            command.env_clear().args(["grpc-proxy", "start"]).args(flags).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(1) && said.contains(text), "{flags:?}: {said}");
    }
}
