use std::path::Path;
use std::time::Duration;

use engine_api::Batch;
use quorate_config::{AuthToken, JwtOptions};
use quorate_core::apply::{StateMachine, TokenChange};
use quorate_core::auth::AuthStore;
use quorate_core::auth::password::{Salt, Stamp};
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::types::{ClusterId, Index, LeaseId, MemberId};
use quorate_proto::authpb::{Permission, UserAddOptions, permission};
use quorate_proto::health;
use quorate_proto::methods::Service;
use tonic::Extensions;
use tonic::metadata::MetadataMap;

use super::*;
use crate::actors::applier::TokenSink as _;
use crate::auth::identity::ClientCert;
use crate::auth::token::{Issue, SystemClock};
use crate::member::tests::{Silent, silent_over};

const TIMEOUT: Duration = Duration::from_millis(30);
const SECRET_LEASE: i64 = 7;

fn user(auth: &mut AuthStore, name: &str) {
    let add = pb::AuthUserAddRequest {
        name: name.into(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    auth.user_add(&add, &Salt { id: 1, index: 1 }, &mut Batch::default()).unwrap();
}

/// Returns a state machine with the users root and alice. Alice may read and write the range from
/// `a` to `b`. The key `secret` is attached to a lease.
fn machine(enabled: bool) -> StateMachine {
    let members = Membership::new(ClusterId(1), MemberId(1), 1);
    let mut machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
    machine.leases.grant(LeaseId(SECRET_LEASE), 60).unwrap();
    machine.leases.attach(b"secret", LeaseId(SECRET_LEASE)).unwrap();
    let (auth, batch) = (&mut machine.auth, &mut Batch::default());
    user(auth, "root");
    user(auth, "alice");
    auth.user_grant_role("root", "root", batch).unwrap();
    auth.role_add("r", batch).unwrap();
    auth.user_grant_role("alice", "r", batch).unwrap();
    let perm = Permission {
        perm_type: permission::Type::Readwrite as i32,
        key: "a".into(),
        range_end: "b".into(),
    };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm) };
    auth.role_grant_permission(&grant, batch).unwrap();
    if enabled {
        auth.enable(batch).unwrap();
    }
    machine
}

/// Returns an access control for `member` that issues simple tokens.
pub fn test_access(member: Arc<Member>) -> Arc<Access> {
    let clock = Box::new(SystemClock::default());
    let tokens = Tokens::new(&AuthToken::Simple, Duration::from_secs(300), clock);
    Access::new(member, Arc::new(tokens.expect("simple tokens need no key")), 4)
}

/// A member whose actors never answer, with its access control.
struct Guarded {
    access: Arc<Access>,
    silent: Silent,
}

fn guarded(enabled: bool) -> Guarded {
    guarded_within(enabled, TIMEOUT)
}

fn guarded_within(enabled: bool, request_timeout: Duration) -> Guarded {
    let silent = silent_over(&machine(enabled), request_timeout);
    let access = test_access(silent.member.clone());
    for (username, index) in [("root", 1), ("alice", 2)] {
        let (username, token) = (username.to_string(), token(username, index));
        access.tokens.changed(&TokenChange::Assigned { username, token });
    }
    Guarded { access, silent }
}

fn token(user: &str, index: u64) -> String {
    format!("{user:z<16}.{index}")
}

fn shows(pairs: &[(&'static str, &str)]) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    for (key, value) in pairs {
        metadata.insert(*key, value.parse().unwrap());
    }
    metadata
}

fn text<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    result.unwrap_err().message().to_string()
}

/// Calls `let_in` as user `name`. Returns "in", or the error message.
async fn as_user<Q: Authorize>(access: &Access, name: &str, request: &Q) -> String {
    let shown = match name {
        "" => shows(&[]),
        "root" => shows(&[("token", &token(name, 1))]),
        "alice" => shows(&[("token", &token(name, 2))]),
        other => shows(&[("token", other)]),
    };
    let extensions = Extensions::default();
    match access.let_in(Credentials::of(&shown, &extensions), request).await {
        Ok(_) => "in".into(),
        Err(status) => status.message().trim_start_matches("etcdserver: ").into(),
    }
}

/// Returns the results of `request` for a caller without a credential, alice, root, and a caller
/// with a bad token.
async fn outcomes<Q: Authorize>(access: &Access, request: Q) -> [String; 4] {
    [
        as_user(access, "", &request).await,
        as_user(access, "alice", &request).await,
        as_user(access, "root", &request).await,
        as_user(access, "bad", &request).await,
    ]
}

const EMPTY: &str = "user name is empty";
const DENIED: &str = "permission denied";
const BAD: &str = "invalid auth token";
/// The read index that would confirm the users times out, because the test's raft never responds.
const UNSURE: &str = "request timed out";

#[test]
fn a_call_is_let_in_by_what_it_needs() {
    actix::System::new().block_on(async {
        let guarded = guarded(true);
        let access = &guarded.access;
        let root_only = [EMPTY, DENIED, "in", BAD];
        let any_user = [EMPTY, "in", "in", BAD];
        let logged = [UNSURE, "in", "in", BAD];
        let change = [EMPTY, DENIED, UNSURE, BAD];
        let logged_change = [UNSURE, UNSURE, UNSURE, BAD];
        let anyone = ["in"; 4];
        macro_rules! assert_outcomes {
            ($($request:expr => $expected:expr;)*) => {$(
                let request = stringify!($request);
                assert_eq!(outcomes(access, $request).await, $expected, "{request}");
            )*};
        }
        let keys = |key: &str| pb::WatchCreateRequest {
            key: key.to_string().into(),
            ..Default::default()
        };
        let range = |key: &str, end: &str| pb::WatchCreateRequest {
            range_end: end.to_string().into(),
            ..keys(key)
        };
        let ttl = |keys| pb::LeaseTimeToLiveRequest { id: SECRET_LEASE, keys };
        let alarm = |action| pb::AlarmRequest { action, ..Default::default() };
        assert_outcomes! {
            pb::CompactionRequest::default() => change;
            keys("a") => any_user;
            range("a", "b") => any_user;
            range("a", "c") => root_only;
            range("a", "\0") => root_only;
            keys("secret") => root_only;
            keys("") => root_only;
            pb::LeaseGrantRequest::default() => any_user;
            pb::LeaseRevokeRequest::default() => logged_change;
            pb::LeaseKeepAliveRequest { id: SECRET_LEASE } => root_only;
            pb::LeaseKeepAliveRequest { id: 8 } => any_user;
            ttl(true) => root_only;
            ttl(false) => any_user;
            pb::LeaseLeasesRequest::default() => root_only;
            pb::MemberAddRequest {
                peer_ur_ls: vec!["http://h:2380".into()],
                ..Default::default()
            } => change;
            pb::MemberRemoveRequest::default() => change;
            pb::MemberUpdateRequest::default() => change;
            pb::MemberPromoteRequest::default() => change;
            pb::MemberListRequest::default() => any_user;
            alarm(0) => any_user;
            alarm(1) => change;
            alarm(2) => change;
            pb::StatusRequest::default() => any_user;
            pb::DefragmentRequest::default() => root_only;
            pb::HashRequest::default() => root_only;
            pb::HashKvRequest::default() => root_only;
            pb::SnapshotRequest::default() => root_only;
            pb::MoveLeaderRequest::default() => root_only;
            pb::DowngradeRequest::default() => change;
            pb::AuthStatusRequest::default() => ["in", "in", "in", BAD];
            pb::AuthenticateRequest::default() => anyone;
            health::HealthCheckRequest::default() => anyone;
            health::HealthListRequest::default() => anyone;
            pb::RangeRequest { key: "a".into(), ..Default::default() } => ["in", "in", "in", BAD];
            pb::PutRequest { key: "a".into(), ..Default::default() } => logged;
            pb::DeleteRangeRequest { key: "a".into(), ..Default::default() } => logged;
            pb::TxnRequest::default() => ["in", "in", "in", BAD];
            pb::TxnRequest {
                compare: vec![pb::Compare { key: "a".into(), ..Default::default() }],
                ..Default::default()
            } => logged;
            pb::AuthEnableRequest::default() => logged_change;
            pb::AuthDisableRequest::default() => logged_change;
            pb::AuthUserAddRequest::default() => logged_change;
            pb::AuthUserGetRequest::default() => logged_change;
            pb::AuthRoleListRequest::default() => logged_change;
        }
    });
}

#[test]
fn a_caller_that_is_refused_hears_of_a_fault_in_the_request_first() {
    actix::System::new().block_on(async {
        let guarded = guarded(true);
        let access = &guarded.access;
        let no_key = "key is not provided";
        let put = pb::PutRequest::default();
        assert_eq!(outcomes(access, put).await, [no_key, "in", "in", no_key]);
        let no_urls = "given member URLs are invalid";
        let add = pb::MemberAddRequest::default();
        assert_eq!(outcomes(access, add).await, [no_urls; 4]);
    });
}

#[test]
fn while_authentication_is_off_nothing_is_looked_at() {
    actix::System::new().block_on(async {
        let guarded = guarded(false);
        let access = &guarded.access;
        for name in ["", "alice", "bad"] {
            let outcome = as_user(access, name, &pb::SnapshotRequest::default()).await;
            assert_eq!(outcome, "in");
            let outcome = as_user(access, name, &pb::PutRequest::default()).await;
            assert_eq!(outcome, "in");
        }
        let shown = shows(&[("token", &token("alice", 2))]);
        let principal = access.principal(Credentials::of(&shown, &Extensions::default())).await;
        assert_eq!(principal.unwrap(), Principal::NOBODY);
    });
}

#[test]
fn the_first_credential_counts_whatever_it_is() {
    actix::System::new().block_on(async {
        let guarded = guarded(true);
        let access = &guarded.access;
        let (alice, root) = (token("alice", 2), token("root", 1));
        let bearer = format!("Bearer {root}");
        let cert = |name: Option<&str>| Some(ClientCert { common_name: name.map(Into::into) });
        let gateway = ("grpcgateway-accept", "*/*");
        for (shown, cert, expected) in [
            (shows(&[]), None, Ok("")),
            (shows(&[("token", &alice)]), None, Ok("alice")),
            (shows(&[("authorization", &root)]), None, Ok("root")),
            (shows(&[("authorization", &bearer)]), None, Ok("root")),
            (shows(&[("token", &bearer)]), None, Ok("root")),
            (shows(&[("token", &alice), ("authorization", &root)]), None, Ok("alice")),
            (shows(&[("token", "x"), ("authorization", &root)]), None, Err(BAD)),
            (shows(&[("token", &alice)]), cert(Some("root")), Ok("alice")),
            (shows(&[("token", "x")]), cert(Some("root")), Err(BAD)),
            (shows(&[("token", "")]), cert(Some("root")), Err(BAD)),
            (shows(&[]), cert(Some("root")), Ok("root")),
            (shows(&[]), cert(Some("")), Ok("")),
            (shows(&[]), cert(None), Ok("")),
            (shows(&[gateway]), cert(Some("root")), Ok("")),
            (shows(&[gateway, ("authorization", &alice)]), cert(Some("root")), Ok("alice")),
        ] {
            let mut extensions = Extensions::default();
            if let Some(cert) = cert.clone() {
                extensions.insert(cert);
            }
            let credentials = Credentials::of(&shown, &extensions);
            let (kept, now) = (credentials.to_owned(), access.member.now());
            for credentials in [credentials, kept.borrowed()] {
                let principal = access.principal(credentials).await;
                let caller = principal.map(|principal| principal.at(&now.auth));
                match expected {
                    Ok(name) => {
                        let caller = caller.unwrap();
                        assert_eq!(caller.username, name, "{shown:?} {cert:?}");
                        // A certificate without a common name still counts as a credential.
                        let shown = credentials != Credentials::default();
                        let revision = if shown { now.auth.revision() } else { 0 };
                        assert_eq!(caller.revision, revision, "{name} {cert:?}");
                    }
                    Err(why) => assert!(text(caller).ends_with(why), "{shown:?} {cert:?}"),
                }
            }
        }
    });
}

#[test]
fn a_token_of_a_login_that_is_not_applied_here_is_looked_for_once_this_member_is_up_to_date() {
    actix::System::new().block_on(async {
        let guarded = guarded_within(true, launcher::TIMEOUT);
        let (access, member) = (&guarded.access, &guarded.access.member);
        let ask = |token: String| {
            let access = access.clone();
            actix::spawn(async move {
                let shown = shows(&[("token", &token)]);
                access.principal(Credentials::of(&shown, &Extensions::default())).await
            })
        };
        let up_to_date = async || loop {
            tokio::task::yield_now().await;
            if let Some(reply) = guarded.silent.requests.take_read().await {
                break reply;
            }
        };
        let late = token("carol", 9);
        let waiting = ask(late.clone());
        let reply = up_to_date().await;
        assert!(!waiting.is_finished());
        let username = "alice".to_string();
        access.tokens.changed(&TokenChange::Assigned { username, token: late });
        let applied = PublishedState { applied: Index(9), ..PublishedState::clone(&member.now()) };
        member.shared().published.store(Arc::new(applied));
        reply.send(()).unwrap();
        let principal = waiting.await.unwrap().unwrap();
        assert_eq!(principal.at(&member.now().auth).username, "alice");
        // The index in this unknown token is already applied, so no read index is requested.
        assert!(text(ask(token("dave", 8)).await.unwrap()).ends_with(BAD));
        // The index in this token is far beyond the log. The wait ends with the read index, not
        // when that entry is applied.
        let waiting = ask(token("dave", u64::MAX));
        up_to_date().await.send(()).unwrap();
        assert!(text(waiting.await.unwrap()).ends_with(BAD));
        // The token is also refused if the read index fails. The member waits here because the
        // login may be the entry after the token's index.
        let waiting = ask(token("dave", 9));
        drop(up_to_date().await);
        assert!(text(waiting.await.unwrap()).ends_with(BAD));
    });
}

/// Reads `key` as `principal`. Returns the auth revision at which it was read.
fn read(
    access: &Access,
    principal: &Principal,
    credentials: Credentials<&str>,
    key: &str,
) -> Result<u64, Status> {
    let range = pb::RangeRequest { key: key.to_string().into(), ..Default::default() };
    access.read(
        principal,
        || credentials,
        AccessRequest::Range(&range),
        |now, _| Ok(now.auth.revision()),
    )
}

/// Applies `change` to the auth store and publishes the result.
fn change_users(member: &Member, change: impl FnOnce(&mut AuthStore)) {
    let mut auth = AuthStore::clone(&member.now().auth);
    change(&mut auth);
    let changed = PublishedState { auth: Arc::new(auth), ..PublishedState::clone(&member.now()) };
    member.shared().published.store(Arc::new(changed));
}

#[test]
fn a_read_is_checked_against_the_state_that_it_reads() {
    actix::System::new().block_on(async {
        let guarded = guarded(true);
        let (access, member) = (&guarded.access, &guarded.access.member);
        let (shown, extensions) = (shows(&[("token", &token("alice", 2))]), Extensions::default());
        let credentials = || Credentials::of(&shown, &extensions);
        let principal = access.principal(credentials()).await.unwrap();
        let read = |key: &str| read(access, &principal, credentials(), key);
        assert_eq!(read("a").unwrap(), member.now().auth.revision());
        assert_eq!(text(read("secret")), status::permission_denied().message());
        let check = |keys: &[Bytes]| check_attached(&member.now(), &principal, keys);
        assert_eq!(check(&["a".into()]), Ok(()));
        assert_eq!(check(&["a".into(), "secret".into()]), Err(AuthError::PermissionDenied));
        // The role is revoked after the caller was authenticated.
        change_users(member, |auth| {
            auth.user_revoke_role("alice", "r", &mut Batch::default()).unwrap();
        });
        assert_eq!(text(read("a")), status::permission_denied().message());
    });
}

/// A lagging member authenticates the caller, and applies the password change while the call waits.
#[test]
fn a_token_that_ends_after_its_caller_was_let_in_is_refused() {
    actix::System::new().block_on(async {
        let guarded = guarded(true);
        let (access, member) = (&guarded.access, &guarded.access.member);
        let (shown, extensions) = (shows(&[("token", &token("alice", 2))]), Extensions::default());
        let credentials = Credentials::of(&shown, &extensions);
        let principal = access.principal(credentials).await.unwrap();
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let put = || check(&member.now(), &principal, &need(AccessRequest::Put(&put)));
        assert_eq!(put(), Ok(()));
        assert!(read(access, &principal, credentials, "a").is_ok());
        let username = "alice".to_string();
        access.tokens.changed(&TokenChange::Ended { username });
        change_users(member, |auth| {
            let change =
                pb::AuthUserChangePasswordRequest { name: "alice".into(), ..Default::default() };
            let salt = Salt { id: 2, index: 2 };
            auth.user_change_password(&change, &salt, &mut Batch::default()).unwrap();
        });
        assert_eq!(put(), Err(AuthError::OldRevision));
        assert!(text(read(access, &principal, credentials, "a")).ends_with(BAD));
    });
}

/// Without this, a lagging member would fail the read with "user name is empty".
#[test]
fn a_caller_that_was_let_in_before_authentication_began_reads_with_its_token() {
    actix::System::new().block_on(async {
        let guarded = guarded(false);
        let (access, member) = (&guarded.access, &guarded.access.member);
        let (shown, extensions) = (shows(&[("token", &token("alice", 2))]), Extensions::default());
        let credentials = Credentials::of(&shown, &extensions);
        let principal = access.principal(credentials).await.unwrap();
        change_users(member, |auth| auth.enable(&mut Batch::default()).unwrap());
        assert!(read(access, &principal, credentials, "a").is_ok());
        assert!(text(read(access, &principal, Credentials::default(), "a")).ends_with(EMPTY));
    });
}

/// Returns a member that issues signed tokens.
fn signing() -> Guarded {
    let dir = tempfile::tempdir().unwrap();
    let priv_key = dir.path().join("secret");
    std::fs::write(&priv_key, "secret").unwrap();
    let options = JwtOptions {
        sign_method: "HS256".into(),
        pub_key: Path::new("").into(),
        priv_key,
        ttl: Duration::from_secs(60),
    };
    let clock = Box::new(SystemClock::default());
    let tokens = Tokens::new(&AuthToken::Jwt(options), TIMEOUT, clock).unwrap();
    let silent = silent_over(&machine(true), launcher::TIMEOUT);
    Guarded { access: Access::new(silent.member.clone(), Arc::new(tokens), 4), silent }
}

fn signed(access: &Access, user: &str, revision: u64, hash: &[u8]) -> String {
    let Ok(Issue::Signed(token)) = access.tokens.issue(user, revision, Stamp::of(hash)) else {
        panic!("a signed token")
    };
    token
}

#[test]
fn a_signed_token_is_of_the_revision_that_it_names() {
    actix::System::new().block_on(async {
        let guarded = signing();
        let (access, member) = (guarded.access.clone(), &guarded.access.member);
        let revision = member.now().auth.revision();
        for (revision, keys, role) in
            [(revision, "in", "in"), (revision - 1, "revision of auth store is old", "in")]
        {
            let token = signed(&access, "root", revision, b"");
            let watch = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
            assert_eq!(as_user(&access, &token, &watch).await, keys);
            // The root role is accepted at any auth revision.
            assert_eq!(as_user(&access, &token, &pb::HashRequest {}).await, role);
            let shown = shows(&[("token", &token)]);
            let principal = access.principal(Credentials::of(&shown, &Extensions::default())).await;
            let checked = check_attached(&member.now(), &principal.unwrap(), &["secret".into()]);
            assert_eq!(checked, Ok(()), "{revision}");
            let fresh = access.fresh_proof(Credentials::handed_on(Some(&token)));
            assert_eq!(fresh.is_some(), keys == "in", "{revision}");
        }
    });
}

/// Runs `call` on a lagging member, which applies `change` only while the call waits for its read
/// index.
async fn behind<T>(
    guarded: &Guarded,
    call: impl Future<Output = T>,
    change: impl FnOnce(&mut AuthStore),
) -> T {
    let mut call = std::pin::pin!(call);
    let reply = loop {
        assert!(futures_util::FutureExt::now_or_never(&mut call).is_none(), "it does not wait");
        if let Some(reply) = guarded.silent.requests.take_read().await {
            break reply;
        }
        tokio::task::yield_now().await;
    };
    change_users(&guarded.access.member, change);
    reply.send(()).unwrap();
    call.await
}

#[test]
fn a_member_that_is_behind_catches_up_before_it_judges_the_password_of_a_token() {
    actix::System::new().block_on(async {
        let guarded = signing();
        let (access, member) = (&guarded.access, &guarded.access.member);
        let token = signed(access, "carol", member.now().auth.revision() + 1, b"");
        let identify = access.principal(Credentials::handed_on(Some(&token)));
        behind(&guarded, identify, |auth| user(auth, "carol")).await.unwrap();
        let list = pb::AuthUserListRequest {};
        let call = || as_user(access, &token, &list);
        assert_eq!(behind(&guarded, call(), |auth| user(auth, "dave")).await, "in");
        let delete =
            |auth: &mut AuthStore| auth.user_delete("carol", &mut Batch::default()).unwrap();
        assert_eq!(behind(&guarded, call(), delete).await, BAD);
    });
}

#[test]
fn each_kind_of_change_is_judged_after_its_read_index() {
    async fn judged<Q: Authorize>(request: Q, is_enabled: bool) -> String {
        let guarded = guarded_within(is_enabled, launcher::TIMEOUT);
        let access = &guarded.access;
        access.member.shared().set_leader(MemberId(2));
        let change = |auth: &mut AuthStore| {
            access.tokens.changed(&TokenChange::Ended { username: "root".to_owned() });
            auth.enable(&mut Batch::default()).unwrap();
        };
        let user = if is_enabled { "root" } else { "" };
        behind(&guarded, as_user(access, user, &request), change).await
    }
    actix::System::new().block_on(async {
        // With a real clock, a busy machine could end the wait of a local change.
        tokio::time::pause();
        assert_eq!(judged(pb::AuthRoleAddRequest::default(), true).await, BAD);
        assert_eq!(judged(pb::LeaseRevokeRequest::default(), true).await, BAD);
        for (is_enabled, refusal) in [(true, BAD), (false, EMPTY)] {
            assert_eq!(judged(pb::MemberRemoveRequest::default(), is_enabled).await, refusal);
            assert_eq!(judged(pb::DefragmentRequest::default(), is_enabled).await, refusal);
        }

        // A member without a leader, whose proposals would wait for one.
        let enable = |auth: &mut AuthStore| auth.enable(&mut Batch::default()).unwrap();
        let (guarded, compact) = (guarded_within(false, launcher::TIMEOUT), Default::default());
        assert_eq!(guarded.access.member.leader(), None);
        let call = as_user::<pb::CompactionRequest>(&guarded.access, "", &compact);
        assert_eq!(behind(&guarded, call, enable).await, EMPTY);
        let guarded = guarded_within(false, launcher::TIMEOUT);
        let update = guarded.access.member.update_member(MemberId(2), vec!["http://m:1".into()]);
        let refusal = Status::from(behind(&guarded, update, enable).await.unwrap_err());
        assert_eq!(refusal.message(), status::user_empty().message());
    });
}

#[test]
fn no_method_that_changes_something_lets_root_in_without_a_read_index() {
    macro_rules! assert_each {
        ($($method:ident $kind:ident $service:ident $handler:path,
            $name:ident($request:ty, $response:ty);)*) => {$(
            assert_each!(@ $kind $method $request);
        )*};
        (@ Unary $method:ident $request:ty) => {
            let request = <$request>::default();
            let is_unconfirmed = match request.checked_at() {
                AuthorizeAt::Ingress(asked) => need(asked) == RequiredPermission::Root,
                // A write to keys is refused at apply if its auth revision is old.
                AuthorizeAt::Apply => Method::$method.service() != Service::Kv,
                _ => false,
            };
            assert!(Method::$method.is_read_only() || !is_unconfirmed, "{:?}", Method::$method);
        };
        (@ $kind:ident $method:ident $request:ty) => {};
    }
    quorate_proto::with_methods!(assert_each);
}

/// Members have different salts in a cluster that was migrated from etcd 3.4.
#[test]
fn a_token_of_a_member_with_another_salt_lasts_until_users_change() {
    actix::System::new().block_on(async {
        let guarded = signing();
        let (access, member) = (&guarded.access, &guarded.access.member);
        let token = signed(access, "root", member.now().auth.revision(), &[b'x'; 60]);
        assert_eq!(as_user(access, &token, &pb::SnapshotRequest {}).await, "in");
        change_users(member, |auth| user(auth, "carol"));
        assert_eq!(as_user(access, &token, &pb::SnapshotRequest {}).await, BAD);
    });
}
