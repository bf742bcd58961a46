//! Tests JWT tokens. A token that one member issues is accepted by every Quorate or etcd member
//! that has the key. Other payloads signed with the same key are rejected.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::Code;

use crate::features::auth::access::denied;
use crate::features::auth::call::Call;
use crate::features::auth::tokens::{USER, failed, invalid};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::login::{Session, login, password, secure};
use crate::kit::process::{Setup, binary};
use crate::kit::rig::wait_for;
use crate::kit::server::{GrpcError, Kind, Member, error, subjects};

/// Key files of one kind.
struct Keys {
    dir: TempDir,
    symmetric: bool,
}

fn openssl(dir: &Path, args: &[&str]) {
    let mut command = Command::new("openssl");
    command.args(args).current_dir(dir).stdin(Stdio::null());
    let output = command.output().expect("openssl is installed");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

impl Keys {
    /// A new key that `method` signs with.
    fn new(method: &str) -> Keys {
        let dir = TempDir::new().unwrap();
        let make: &[&str] = match &method[..2] {
            "RS" | "PS" => &["genrsa", "-traditional", "-out", "private", "2048"],
            "ES" => {
                let curve = match &method[2..] {
                    "256" => "prime256v1",
                    "384" => "secp384r1",
                    _ => "secp521r1",
                };
                &["ecparam", "-genkey", "-noout", "-out", "private", "-name", curve]
            }
            "Ed" => &["genpkey", "-algorithm", "ed25519", "-out", "private"],
            "HS" => &["rand", "-hex", "-out", "private", "64"],
            other => panic!("{other} is no family of methods"),
        };
        openssl(dir.path(), make);
        let symmetric = method.starts_with("HS");
        if !symmetric {
            openssl(dir.path(), &["pkey", "-in", "private", "-pubout", "-out", "public"]);
        }
        Keys { dir, symmetric }
    }

    fn private(&self) -> PathBuf {
        self.dir.path().join("private")
    }

    fn public(&self) -> PathBuf {
        self.dir.path().join("public")
    }

    /// The value of `--auth-token`. Without the private key, the member can only verify tokens.
    fn option(&self, method: &str, signs: bool, ttl: &str) -> String {
        let mut option = format!("jwt,sign-method={method},ttl={ttl}");
        if !self.symmetric {
            option += &format!(",pub-key={}", self.public().display());
        }
        if signs || self.symmetric {
            option += &format!(",priv-key={}", self.private().display());
        }
        option
    }

    /// A token of these claims.
    fn sign(&self, method: &str, claims: &Value) -> String {
        let pem = std::fs::read(self.pkcs8()).unwrap();
        let key = match &method[..2] {
            "RS" | "PS" => EncodingKey::from_rsa_pem(&pem).unwrap(),
            "ES" => EncodingKey::from_ec_pem(&pem).unwrap(),
            "Ed" => EncodingKey::from_ed_pem(&pem).unwrap(),
            _ => EncodingKey::from_secret(&pem).unwrap(),
        };
        let algorithm: Algorithm = method.parse().unwrap();
        jsonwebtoken::encode(&Header::new(algorithm), claims, &key).unwrap()
    }

    /// The private key in the form that the library reads.
    fn pkcs8(&self) -> PathBuf {
        if self.symmetric {
            return self.private();
        }
        let path = self.dir.path().join("pkcs8");
        if !path.exists() {
            let args = ["pkcs8", "-topk8", "-nocrypt", "-in", "private", "-out", "pkcs8"];
            openssl(self.dir.path(), &args);
        }
        path
    }
}

fn unix_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn part(token: &str, n: usize) -> Value {
    let part = token.split('.').nth(n).expect("three parts");
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).expect("base64")).expect("JSON")
}

/// A member that takes such tokens, whose authentication is on.
async fn member(kind: Kind, option: &str) -> Member {
    let member = Member::with_flags(kind, &["--auth-token", option]).await;
    secure(member.api(), &[USER, ("plain", &[])]).await;
    member
}

fn old_revision() -> GrpcError {
    error(Code::InvalidArgument, "etcdserver: revision of auth store is old")
}

const METHODS: [&str; 13] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "HS256",
    "HS384", "HS512", "EdDSA",
];

/// Each member accepts the tokens that any other member has signed, even if it runs another
/// program.
#[tokio::test]
async fn every_method() {
    needs::require!(Slow, Openssl);
    let kinds = &subjects();
    let tested = METHODS.into_iter().map(|method| async move {
        let keys = Keys::new(method);
        let option = keys.option(method, true, "10m");
        let members = join_all(kinds.iter().map(|kind| member(*kind, &option))).await;
        for signer in &members {
            let kind = signer.kind;
            let asked = unix_now();
            let token = login(&signer.api(), "user", &password("user")).await.unwrap();
            assert_eq!(part(&token, 0)["alg"], method, "{kind:?}");
            assert_eq!(part(&token, 0)["typ"], "JWT", "{kind:?}");
            let claims = part(&token, 1);
            assert_eq!(claims["username"], "user", "{kind:?}: {claims}");
            // Two users with a role of one permission, and root.
            assert_eq!(claims["revision"], 9, "{kind:?}: {claims}");
            let expires = claims["exp"].as_u64().unwrap();
            assert!((asked + 600..=unix_now() + 600).contains(&expires), "{kind:?}: {claims}");
            let is_ours = kind != Kind::Etcd;
            assert_eq!(claims["quorate_stamp"].is_string(), is_ours, "{kind:?}: {claims}");
            let count = 3 + 2 * usize::from(is_ours);
            assert_eq!(claims.as_object().unwrap().len(), count, "{kind:?}: {claims}");
            for verifier in &members {
                let to = verifier.kind;
                let session = Session::with_token(verifier.api(), &token);
                assert_eq!(session.put("k", "v").await, Ok(()), "{method}: {kind:?} to {to:?}");
                assert_eq!(
                    session.put("l", "v").await,
                    Err(denied()),
                    "{method}: {kind:?} to {to:?}"
                );
            }
            assert_eq!(login(&signer.api(), "user", "wrong").await, Err(failed()), "{kind:?}");
        }
    });
    // A member that starts mostly waits. All at once would hold up other tests.
    stream::iter(tested).buffer_unordered(3).collect::<Vec<()>>().await;
}

/// Tokens that another program signs.
#[tokio::test]
async fn what_others_sign() {
    needs::require!(Slow, Openssl);
    for method in ["RS256", "ES256", "HS256"] {
        let keys = Keys::new(method);
        let option = keys.option(method, true, "10m");
        for kind in subjects() {
            let member = member(kind, &option).await;
            let token = login(&member.api(), "user", &password("user")).await.unwrap();
            let mut claims = part(&token, 1);
            claims.as_object_mut().unwrap().remove("quorate_stamp");
            let of = |token: &str| Session::with_token(member.api(), token);
            let with = |change: &[(&str, Value)]| {
                let mut claims = claims.clone();
                for (name, value) in change {
                    match value {
                        Value::Null => drop(claims.as_object_mut().unwrap().remove(*name)),
                        value => claims[*name] = value.clone(),
                    }
                }
                keys.sign(method, &claims)
            };
            let name = format!("{kind:?}: {method}");
            assert_eq!(of(&with(&[])).get("k").await, Ok(None), "{name}");
            let later = with(&[("exp", json!(unix_now() + 100_000)), ("other", json!("ignored"))]);
            assert_eq!(of(&later).get("k").await, Ok(None), "{name}");
            let ahead = with(&[("revision", json!(1000))]);
            assert_eq!(of(&ahead).get("k").await, Err(old_revision()), "{name}");
            assert_eq!(of(&ahead).put("l", "v").await, Err(denied()), "{name}");
            let detached = Call::DeleteRange(crate::features::auth::access::delete("k", ""));
            assert_eq!(of(&ahead).call(&detached).await, Ok(()), "{name}");
            // A token's signature vouches for any user name in it.
            let root = of(&with(&[("username", json!("root"))]));
            assert_eq!(root.call(&Call::UserList).await, Ok(()), "{name}");
            let nobody = of(&with(&[("username", json!("nobody"))]));
            assert_eq!(nobody.get("k").await, Err(denied()), "{name}");
            let behind = of(&with(&[("revision", json!(8)), ("username", json!("root"))]));
            assert_eq!(behind.get("k").await, Err(old_revision()), "{name}");
            // Calls that only root may make do not check the revision.
            assert_eq!(behind.call(&Call::UserList).await, Ok(()), "{name}");
            for (what, change) in [
                ("expired", vec![("exp", json!(unix_now() - 100))]),
                ("no user", vec![("username", Value::Null)]),
                ("a number for a user", vec![("username", json!(1))]),
                ("no revision", vec![("revision", Value::Null)]),
                ("words for a revision", vec![("revision", json!("9"))]),
            ] {
                let told = of(&with(&change)).get("k").await;
                assert_eq!(told, Err(invalid()), "{name}: {what}");
            }
            // Another key, another method, no signature, and a token that was changed on its way.
            let stranger = Keys::new(method).sign(method, &claims);
            let (head, rest) = token.split_once('.').unwrap();
            let (body, signature) = rest.split_once('.').unwrap();
            let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
            let mut forged = claims.clone();
            forged["username"] = json!("root");
            let unsigned = encode(&json!({"alg": "none", "typ": "JWT"}));
            let mut bad = vec![
                ("another's", stranger),
                ("another user", format!("{head}.{}.{signature}", encode(&forged))),
                ("no signature", format!("{head}.{body}.")),
                ("method none", format!("{unsigned}.{body}.")),
                ("method none with a signature", format!("{unsigned}.{body}.{signature}")),
                ("two parts", format!("{head}.{body}")),
                ("nonsense", "nonsense".to_string()),
            ];
            if !keys.symmetric {
                // The public key is known to all: it must not pass for a secret.
                let public = std::fs::read(keys.public()).unwrap();
                let key = EncodingKey::from_secret(&public).unwrap();
                let confused = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &key);
                bad.push(("signed with the public key", confused.unwrap()));
            }
            if method == "RS256" {
                bad.push(("another method of the key", keys.sign("RS512", &claims)));
                bad.push(("another padding of the key", keys.sign("PS256", &claims)));
            }
            for (what, token) in bad {
                assert_eq!(of(&token).get("k").await, Err(invalid()), "{name}: {what}");
            }
        }
    }
}

/// A change of any user or role makes all earlier tokens old.
#[tokio::test]
async fn the_revision_is_frozen() {
    needs::require!(Openssl);
    let keys = Keys::new("ES256");
    let option = keys.option("ES256", true, "10m");
    for kind in subjects() {
        let mut member = member(kind, &option).await;
        let user = Session::of(member.api(), "user").await;
        let root = Session::of(member.api(), "root").await;
        assert_eq!(user.put("k", "v").await, Ok(()), "{kind:?}");
        // The change concerns an unrelated user.
        root.add_user("unrelated", "pw").await.unwrap();
        for session in [&user, &root] {
            assert_eq!(session.get("k").await, Err(old_revision()), "{kind:?}");
            assert_eq!(session.put("k", "w").await, Err(old_revision()), "{kind:?}");
            let watch =
                session.call(&Call::Watch(crate::features::auth::access::watch("k", ""))).await;
            assert_eq!(watch, Err(old_revision()), "{kind:?}");
        }
        let serializable = quorate_proto::etcdserverpb::RangeRequest {
            serializable: true,
            ..crate::kit::server::get("k")
        };
        assert_eq!(user.call(&Call::Range(serializable)).await, Err(old_revision()), "{kind:?}");
        // Root may still do what needs no more than root.
        root.add_user("another", "pw").await.unwrap();
        let user = Session::of(member.api(), "user").await;
        assert_eq!(user.get("k").await, Ok(Some("v".into())), "{kind:?}");
        // The tokens outlive a restart, because members do not store them.
        let token = login(&member.api(), "user", &password("user")).await.unwrap();
        member.restart().await;
        let user = Session::with_token(member.api(), &token);
        assert_eq!(user.get("k").await, Ok(Some("v".into())), "{kind:?}");
        // The end of the user is a change as well.
        root.delete_user("user").await.unwrap_or_else(|said| panic!("{kind:?}: {said:?}"));
        let refusal = if kind == Kind::Etcd { old_revision() } else { invalid() };
        assert_eq!(user.get("k").await, Err(refusal), "{kind:?}");
    }
}

/// etcd still lets such a token make the calls that need role root.
#[tokio::test]
async fn a_signed_token_ends_with_its_password_or_user() {
    needs::require!(Slow);
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokens/hmac");
    let mut member = member(Kind::Redb, &format!("jwt,sign-method=HS256,priv-key={key}")).await;
    let root = Session::of(member.api(), "root").await;
    root.grant_role("user", "root").await.unwrap();
    let user = Session::of(member.api(), "user").await;
    assert_eq!(user.call(&Call::Snapshot).await, Ok(()));
    let (renew, renewals) = tokio::sync::mpsc::channel(1);
    renew.send(Default::default()).await.unwrap();
    let renewals = user.ask(tokio_stream::wrappers::ReceiverStream::new(renewals));
    let mut open = member.api().lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    open.message().await.unwrap().unwrap();

    // The name and the password come back, but not the tokens.
    root.delete_user("user").await.unwrap();
    root.add_user("user", &password("user")).await.unwrap();
    root.grant_role("user", "root").await.unwrap();
    renew.send(Default::default()).await.unwrap();
    assert_eq!(open.message().await.map_err(crate::kit::server::said), Err(invalid()));
    root.change_password("root", "new").await.unwrap();
    let new = login(&member.api(), "root", "new").await.unwrap();
    for restarted in [false, true] {
        if restarted {
            member.restart().await;
        }
        for old in [root.at(member.api()), user.at(member.api())] {
            assert_eq!(old.call(&Call::Snapshot).await, Err(invalid()));
            assert_eq!(old.change_password("root", "mine").await, Err(invalid()));
            assert_eq!(old.disable().await, Err(invalid()));
            assert_eq!(old.get("k").await, Err(invalid()));
        }
        let new = Session::with_token(member.api(), &new);
        assert_eq!(new.change_password("plain", "other").await, Ok(()));
    }
}

/// Runs `quorate` with these words, which have no blanks of their own.
fn quorate(line: &str) {
    let output = Command::new(binary()).env_clear().args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

/// A restored cluster reaches the auth revision of a discarded token again, unless that is raised.
#[tokio::test]
async fn a_restore_revives_no_token_of_a_discarded_password() {
    needs::require!(Slow);
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokens/hmac");
    let option = format!("jwt,sign-method=HS256,ttl=1h,priv-key={key}");
    let lost = member(Kind::Redb, &option).await;
    let file = lost.scratch().join("saved.db").display().to_string();
    let (endpoint, timeouts) = (lost.endpoint(), ctl_timeouts().join(" "));
    let save = format!("snapshot save {file} --user=root:{} {timeouts}", password("root"));
    quorate(&format!("ctl --endpoints={endpoint} {save}"));
    Session::of(lost.api(), "root").await.change_password("root", "discarded").await.unwrap();
    let token = login(&lost.api(), "root", "discarded").await.unwrap();
    let claims = json!({"username": "root", "revision": part(&token, 1)["revision"]});
    let secret = EncodingKey::from_secret(&std::fs::read(key).unwrap()).unwrap();
    let of_etcd = jsonwebtoken::encode(&Header::default(), &claims, &secret).unwrap();

    let forced = ["--force-new-cluster", "--force-new-cluster-bump-amount=1000"];
    let cases: [(&str, &[&str], bool); 3] = [
        ("", &[], true),
        (" --bump-revision=0", &[], false),
        (" --bump-revision=0", &forced, true),
    ];
    for (amount, flags, is_raised) in cases {
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("restored");
        quorate(&format!("utl snapshot restore {file} --data-dir={}{amount}", data.display()));
        let flags = [&["--auth-token", &option], flags].concat();
        let restored = Member::over(Kind::Redb, dir, data, &flags).await;
        let old = Session::with_token(restored.api(), &token);
        assert_eq!(old.get("k").await, Err(invalid()), "{flags:?}{amount}");
        let root = Session::of(restored.api(), "root").await;
        root.change_password("root", "fresh").await.unwrap();
        assert_eq!(old.add_user("thief", "x").await, Err(invalid()), "{flags:?}{amount}");
        let unbound = Session::with_token(restored.api(), &of_etcd).get("k").await;
        assert_eq!(unbound, if is_raised { Err(old_revision()) } else { Ok(None) }, "{amount}");
    }
}

#[tokio::test]
async fn a_member_without_the_private_key_verifies_only() {
    needs::require!(Slow, Openssl);
    for method in ["RS256", "ES256"] {
        let keys = &Keys::new(method);
        join_all(subjects().into_iter().map(|kind| async move {
            let signs = keys.option(method, true, "10m");
            let verifies = keys.option(method, false, "10m");
            let (signer, verifier) = tokio::join!(member(kind, &signs), member(kind, &verifies));
            let text = "auth: token signing attempted with verify-only key";
            let refused = Err(error(Code::Unknown, text));
            let told = login(&verifier.api(), "user", &password("user")).await;
            assert_eq!(told, refused, "{kind:?}: {method}");
            let token = login(&signer.api(), "user", &password("user")).await.unwrap();
            let user = Session::with_token(verifier.api(), &token);
            assert_eq!(user.put("k", "v").await, Ok(()), "{kind:?}: {method}");
            assert_eq!(user.put("l", "v").await, Err(denied()), "{kind:?}: {method}");
        }))
        .await;
    }
}

#[tokio::test]
async fn a_signed_token_expires() {
    needs::require!(Slow, Openssl);
    let keys = Keys::new("HS256");
    let option = &keys.option("HS256", true, "3s");
    join_all(subjects().into_iter().map(|kind| async move {
        let member = member(kind, option).await;
        // On a busy machine, a token may expire before its first use.
        let user = wait_for("a token that is accepted", || async {
            let user = Session::of(member.api(), "user").await;
            let got = user.get("k").await;
            let got = got.inspect_err(|said| assert_eq!(*said, invalid(), "{kind:?}"));
            got.map(|_| user).map_err(|said| format!("{kind:?}: {said:?}"))
        })
        .await;
        // Using the token does not extend its life.
        let said = wait_for("the token to expire", || async {
            user.get("k").await.err().ok_or_else(|| format!("{kind:?} accepts it"))
        })
        .await;
        assert_eq!(said, invalid(), "{kind:?}");
    }))
    .await;
}

/// A member does not start with a wrong option.
#[tokio::test]
async fn options_that_are_refused() {
    needs::require!(Openssl);
    let rsa = Keys::new("RS256");
    let ec = Keys::new("ES256");
    let private = rsa.private().display().to_string();
    let public = rsa.public().display().to_string();
    let path = |path: PathBuf| path.display().to_string();
    for option in [
        "nonsense".to_string(),
        "jwt".to_string(),
        format!("jwt,pub-key={public},priv-key={private}"),
        "jwt,sign-method=RS256".to_string(),
        format!("jwt,sign-method=none,pub-key={public},priv-key={private}"),
        format!("jwt,sign-method=XX256,pub-key={public},priv-key={private}"),
        format!("jwt,sign-method=RS256,pub-key={public}-missing,priv-key={private}"),
        format!("jwt,sign-method=RS256,pub-key={public},priv-key={public}"),
        format!("jwt,sign-method=ES256,pub-key={public},priv-key={private}"),
        format!(
            "jwt,sign-method=RS256,pub-key={},priv-key={}",
            path(ec.public()),
            path(ec.private())
        ),
        format!("jwt,sign-method=RS256,pub-key={public},priv-key={private},ttl=soon"),
        "jwt,sign-method=HS256".to_string(),
        format!("jwt,sign-method=RS256,sign-method=RS256,pub-key={public},priv-key={private}"),
        format!("jwt,sign-method,pub-key={public},priv-key={private}"),
    ] {
        for kind in subjects() {
            let (code, said) = refused(kind, &option);
            assert!(code.is_some_and(|code| code != 0), "{kind:?}: {option}: {code:?}\n{said}");
            // The message names its subject.
            let about = said.contains("auth") || said.contains("jwt") || said.contains("token");
            assert!(about, "{kind:?}: {option}:\n{said}");
        }
    }
}

/// Starts a member that must refuse `option`; returns its exit code and its output.
fn refused(kind: Kind, option: &str) -> (Option<i32>, String) {
    let mut member = Setup::of(kind.program(), &["--logger=zap", "--auth-token", option]).spawn();
    (member.wait().code(), member.log_text())
}

/// An empty option means no token provider, so no user can log in.
#[tokio::test]
async fn no_tokens() {
    for kind in subjects() {
        let member = member(kind, "").await;
        let told = login(&member.api(), "user", &password("user")).await;
        assert_eq!(told, Err(failed()), "{kind:?}");
        let session = Session::with_token(member.api(), "abcdefghijklmnop.1");
        assert_eq!(session.get("k").await, Err(invalid()), "{kind:?}");
    }
}
