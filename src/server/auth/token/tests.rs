//! Tests each kind of token against a manual clock.

use std::path::{Path, PathBuf};

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature as s;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use quorate_config::JwtOptions;

use super::*;

const TTL: Duration = Duration::from_secs(300);

/// A manual clock, which advances only when the test advances it.
#[derive(Clone, Default)]
pub struct Hands(Arc<AtomicU64>);

impl Hands {
    /// Advances the clock.
    pub fn pass(&self, time: Duration) {
        self.0.fetch_add(time.as_millis() as u64, Ordering::SeqCst);
    }
}

impl Clock for Hands {
    fn uptime(&self) -> Uptime {
        Uptime(self.0.load(Ordering::SeqCst))
    }

    fn unix_ms(&self) -> u64 {
        1_700_000_000_000 + self.0.load(Ordering::SeqCst)
    }
}

fn simple() -> (Tokens, Hands) {
    let hands = Hands::default();
    let tokens = Tokens::new(&AuthToken::Simple, TTL, Box::new(hands.clone()));
    (tokens.unwrap(), hands)
}

fn assign(tokens: &Tokens, user: &str, index: u64) -> String {
    let Ok(Issue::Prefix(prefix)) = tokens.issue(user, 1, Stamp(0xab)) else {
        panic!("a simple token")
    };
    let token = format!("{prefix}.{index}");
    let username = user.to_string();
    tokens.changed(&TokenChange::Assigned { username, token: token.clone() });
    token
}

fn user(tokens: &Tokens, token: &str) -> Option<String> {
    tokens.find(token).map(|bearer| {
        assert_eq!(bearer.revision, None);
        bearer.user.to_string()
    })
}

fn held(tokens: &Tokens) -> usize {
    let Provider::Simple(simple) = &tokens.provider else { panic!("simple tokens") };
    simple.count()
}

#[test]
fn a_simple_token_is_sixteen_letters_and_the_index() {
    let (tokens, _) = simple();
    let mut seen = std::collections::HashSet::new();
    let mut letters = std::collections::HashSet::new();
    for _ in 0..500 {
        let Ok(Issue::Prefix(prefix)) = tokens.issue("u", 1, Stamp(0xab)) else {
            panic!("a simple token")
        };
        assert_eq!(prefix.len(), 16);
        assert!(prefix.bytes().all(|letter| letter.is_ascii_alphabetic()), "{prefix}");
        letters.extend(prefix.bytes());
        assert!(seen.insert(prefix));
    }
    assert_eq!(letters.len(), 52);
}

#[test]
fn a_flood_of_logins_ends_only_the_unused_tokens_of_its_own_user() {
    let (tokens, hands) = simple();
    let (bystander, unused) = (assign(&tokens, "bob", 1), assign(&tokens, "alice", 2));
    let used = assign(&tokens, "alice", 3);
    for index in 4..150_000 {
        if index % 1000 == 0 {
            hands.pass(Duration::from_millis(1));
            assert!(user(&tokens, &used).is_some(), "after {index} logins");
        }
        assign(&tokens, "alice", index);
    }
    assert!(held(&tokens) <= 131_072, "{}", held(&tokens));
    assert_eq!(user(&tokens, &bystander).as_deref(), Some("bob"));
    assert_eq!(user(&tokens, &unused), None);
}

#[test]
fn a_simple_token_ends_when_it_is_not_used() {
    let (tokens, hands) = simple();
    let token = assign(&tokens, "alice", 7);
    let millisecond = Duration::from_millis(1);
    for _ in 0..3 {
        hands.pass(TTL - millisecond);
        assert_eq!(
            user(&tokens, &token).as_deref(),
            Some("alice"),
            "each use begins its life anew"
        );
    }
    hands.pass(TTL);
    assert_eq!(user(&tokens, &token), None);
    assert_eq!(user(&tokens, &token), None, "once ended is ended");
    assert_eq!(held(&tokens), 0);
    // This token was never used.
    let token = assign(&tokens, "alice", 8);
    hands.pass(TTL);
    assert_eq!(user(&tokens, &token), None);
}

#[test]
fn tokens_that_nobody_shows_again_do_not_stay_in_memory() {
    let (tokens, hands) = simple();
    for index in 0..1000 {
        assign(&tokens, "u", index);
    }
    hands.pass(2 * TTL);
    for index in 1000..1200 {
        assign(&tokens, "u", index);
    }
    assert!(held(&tokens) <= 200, "{} are held", held(&tokens));
}

#[test]
fn what_is_no_token_is_nobodys() {
    let (tokens, _) = simple();
    let token = assign(&tokens, "alice", 7);
    let (prefix, _) = token.split_once('.').unwrap();
    for wrong in ["", ".", ".7", prefix, &format!("{prefix}.8"), &format!("{prefix}.07"), "x.7"] {
        assert_eq!(user(&tokens, wrong), None, "{wrong:?}");
    }
    for (token, index) in [
        ("abc.12", Some(12)),
        ("a.18446744073709551615", Some(u64::MAX)),
        ("a.18446744073709551616", None),
        ("a.+1", None),
        ("a.-1", None),
        ("a.", None),
        ("a", None),
        ("a.b.1", None),
        ("", None),
    ] {
        assert_eq!(tokens.named_index(token).map(|index| index.0), index, "{token:?}");
    }
}

#[test]
fn a_token_that_can_be_guessed_is_not_taken_in() {
    let (tokens, _) = simple();
    for token in [".7", "short.7", "nodot"] {
        let (username, token) = ("root".to_string(), token.to_string());
        tokens.changed(&TokenChange::Assigned { username, token: token.clone() });
        assert_eq!(user(&tokens, &token), None, "{token}");
    }
    assert_eq!(held(&tokens), 0);
}

#[test]
fn tokens_are_taken_back_on_every_thread() {
    let (tokens, _) = simple();
    let tokens = Arc::new(tokens);
    let (alice, bob) = (assign(&tokens, "alice", 1), assign(&tokens, "bob", 2));
    let (ask, asked) = std::sync::mpsc::channel::<()>();
    let (tell, answers) = std::sync::mpsc::channel();
    // This thread caches both tokens.
    let other = std::thread::spawn({
        let (tokens, alice, bob) = (tokens.clone(), alice.clone(), bob.clone());
        move || {
            while asked.recv().is_ok() {
                tell.send((user(&tokens, &alice).is_some(), user(&tokens, &bob).is_some()))
                    .unwrap();
            }
        }
    });
    let known = || {
        ask.send(()).unwrap();
        let theirs = answers.recv().unwrap();
        let ours = (user(&tokens, &alice).is_some(), user(&tokens, &bob).is_some());
        assert_eq!(theirs, ours);
        ours
    };
    assert_eq!(known(), (true, true));
    tokens.changed(&TokenChange::Ended { username: "alice".into() });
    assert_eq!(known(), (false, true));
    tokens.replaced(&|user| user == "bob");
    assert_eq!(known(), (false, true));
    tokens.replaced(&|_| false);
    assert_eq!(known(), (false, false));
    let carol = assign(&tokens, "carol", 3);
    assert!(user(&tokens, &carol).is_some());
    tokens.changed(&TokenChange::AllEnded);
    assert!(user(&tokens, &carol).is_none());
    assert_eq!(held(&tokens), 0);
    drop(ask);
    other.join().unwrap();
}

#[test]
fn two_stores_of_one_thread_do_not_mix_their_tokens() {
    let ((ours, _), (theirs, _)) = (simple(), simple());
    let token = assign(&ours, "alice", 1);
    for _ in 0..3 {
        assert!(user(&ours, &token).is_some());
        assert!(user(&theirs, &token).is_none());
    }
}

#[test]
fn many_tokens_are_found_although_a_thread_remembers_few() {
    let (tokens, _) = simple();
    let all: Vec<_> =
        (0..2 * REMEMBERED_MAX as u64).map(|index| assign(&tokens, "u", index)).collect();
    for token in all.iter().chain(&all) {
        assert!(user(&tokens, token).is_some());
        let remembered = REMEMBERED.with_borrow(|remembered| remembered.tokens.len());
        assert!(remembered <= REMEMBERED_MAX);
    }
}

#[test]
fn without_a_provider_there_are_no_tokens() {
    let tokens = Tokens::new(&AuthToken::None, TTL, Box::new(Hands::default())).unwrap();
    assert_eq!(tokens.issue("u", 1, Stamp(0xab)), Err(IssueError::NoProvider));
    let token = "aaaaaaaaaaaaaaaa.1";
    tokens.changed(&TokenChange::Assigned { username: "u".into(), token: token.into() });
    assert_eq!(tokens.find(token), None);
    assert_eq!(tokens.named_index(token), None);
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines: Vec<_> =
        text.as_bytes().chunks(64).map(|line| std::str::from_utf8(line).unwrap()).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// The private and public key of a key pair, in PEM.
struct Pair {
    private: String,
    public: String,
}

fn rsa() -> &'static Pair {
    static PAIR: std::sync::OnceLock<Pair> = std::sync::OnceLock::new();
    PAIR.get_or_init(|| {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        Pair {
            private: pem("PRIVATE KEY", pair.as_der().unwrap().as_ref()),
            public: pem("PUBLIC KEY", pair.public_key().as_der().unwrap().as_ref()),
        }
    })
}

fn ec(algorithm: &'static s::EcdsaSigningAlgorithm) -> Pair {
    let pair = s::EcdsaKeyPair::generate(algorithm).unwrap();
    // openssl writes the curve parameters before the key, and uses an EC-specific key format.
    let parameters = pem("EC PARAMETERS", &[6, 5, 43, 129, 4, 0, 35]);
    let key = AsDer::<aws_lc_rs::encoding::EcPrivateKeyRfc5915Der>::as_der(&pair.private_key());
    let public = AsDer::<aws_lc_rs::encoding::PublicKeyX509Der>::as_der(pair.public_key());
    Pair {
        private: parameters + &pem("EC PRIVATE KEY", key.unwrap().as_ref()),
        public: pem("PUBLIC KEY", public.unwrap().as_ref()),
    }
}

fn ed() -> Pair {
    let pair = Ed25519KeyPair::generate().unwrap();
    let public = AsDer::<aws_lc_rs::encoding::PublicKeyX509Der>::as_der(pair.public_key());
    Pair {
        private: pem("PRIVATE KEY", pair.to_pkcs8v1().unwrap().as_ref()),
        public: pem("PUBLIC KEY", public.unwrap().as_ref()),
    }
}

fn keys(method: &str) -> Option<Pair> {
    match method {
        "ES256" => Some(ec(&s::ECDSA_P256_SHA256_FIXED_SIGNING)),
        "ES384" => Some(ec(&s::ECDSA_P384_SHA384_FIXED_SIGNING)),
        "ES512" => Some(ec(&s::ECDSA_P521_SHA512_FIXED_SIGNING)),
        "EdDSA" => Some(ed()),
        _ if method.starts_with("HS") => None,
        _ => Some(Pair { private: rsa().private.clone(), public: rsa().public.clone() }),
    }
}

const METHODS: [&str; 13] = [
    "HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256",
    "ES384", "ES512", "EdDSA",
];

fn file(dir: &Path, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path
}

/// Returns a JWT provider for `method`. An empty path means that the key is not configured.
fn jwt(method: &str, pub_key: &Path, priv_key: &Path) -> Result<(Tokens, Hands), KeyError> {
    let options = JwtOptions {
        sign_method: method.into(),
        pub_key: pub_key.into(),
        priv_key: priv_key.into(),
        ttl: TTL,
    };
    let hands = Hands::default();
    let tokens = Tokens::new(&AuthToken::Jwt(options), TTL, Box::new(hands.clone()))?;
    Ok((tokens, hands))
}

fn refused(method: &str, pub_key: &Path, priv_key: &Path) -> String {
    let error = jwt(method, pub_key, priv_key).err().expect("a refusal");
    quorate_telemetry::logging::with_causes(&error)
}

fn signed(tokens: &Tokens, user: &str, revision: u64) -> String {
    let Ok(Issue::Signed(token)) = tokens.issue(user, revision, Stamp(0xab)) else {
        panic!("a signed token")
    };
    token
}

#[test]
fn signed_tokens_of_each_method() {
    let dir = tempfile::tempdir().unwrap();
    let none = Path::new("");
    for method in METHODS {
        let pair = keys(method);
        let secret = file(dir.path(), "secret", "a secret of some length");
        let (private, public) = match &pair {
            None => (secret, PathBuf::new()),
            Some(pair) => {
                let private = file(dir.path(), "private", &pair.private);
                (private, file(dir.path(), "public", &pair.public))
            }
        };
        let (tokens, hands) = jwt(method, &public, &private).unwrap();
        let token = signed(&tokens, "alice", 7);
        let expected =
            Bearer { revision: Some(7), stamp: Some(Stamp(0xab)), ..Bearer::named("alice") };
        assert_eq!(tokens.find(&token), Some(expected.clone()), "{method}");
        assert_eq!(tokens.find(&token), Some(expected.clone()), "{method}, remembered");
        assert_eq!(tokens.named_index(&token), None, "{method}");
        let part = |at: usize| {
            let part = token.split('.').nth(at).unwrap();
            String::from_utf8(URL_SAFE_NO_PAD.decode(part).unwrap()).unwrap()
        };
        assert_eq!(part(0), format!("{{\"alg\":\"{method}\",\"typ\":\"JWT\"}}"));
        assert_eq!(
            part(1),
            r#"{"exp":1700000300,"revision":7,"username":"alice","quorate_stamp":"00000000000000ab","quorate_issued":1700000000000}"#
        );

        // Tampering with any part of the token invalidates it.
        let at = token.rfind('.').unwrap();
        let claims = URL_SAFE_NO_PAD.encode(r#"{"exp":1700000300,"revision":7,"username":"root"}"#);
        let header = token.split('.').next().unwrap();
        let none_header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
        for forged in [
            token[..at].to_string(),
            token[..=at].to_string(),
            format!("{header}.{claims}{}", &token[at..]),
            format!("{none_header}.{claims}."),
            format!("{token}.x"),
            format!("{}{}", &token[..token.len() - 8], "AAAAAAAA"),
        ] {
            assert_eq!(tokens.find(&forged), None, "{method}: {forged}");
        }

        // Another member has only the public key, or only the private key.
        if pair.is_some() {
            let (verifying, _) = jwt(method, &public, none).unwrap();
            assert_eq!(verifying.find(&token), Some(expected.clone()), "{method}");
            assert_eq!(verifying.issue("alice", 1, Stamp(0xab)), Err(IssueError::VerifyOnly));
        }
        let (signing, _) = jwt(method, none, &private).unwrap();
        assert_eq!(signing.find(&token), Some(expected), "{method}");

        // Using a signed token does not extend its TTL, and revoking simple tokens does not affect
        // it.
        hands.pass(TTL - Duration::from_secs(1));
        tokens.changed(&TokenChange::AllEnded);
        assert!(tokens.find(&token).is_some());
        hands.pass(Duration::from_secs(1));
        assert_eq!(tokens.find(&token), None, "{method}");
    }
}

/// Within one run, another stamp at the same auth revision is that of a member with another salt.
#[test]
fn a_token_from_before_the_start_needs_the_stamp_of_its_password() {
    let dir = tempfile::tempdir().unwrap();
    let secret = file(dir.path(), "secret", "a secret of some length");
    let (mut tokens, _) = jwt("HS256", Path::new(""), &secret).unwrap();
    let store = AuthStore::default();
    let token = signed(&tokens, "alice", store.revision());
    assert!(!tokens.find(&token).unwrap().is_revoked(&store));
    (tokens.started_unix_ms, tokens.generation) =
        (tokens.started_unix_ms + 1, AtomicU64::new(next_generation()));
    assert!(tokens.find(&token).unwrap().is_revoked(&store));
}

#[test]
fn tokens_that_etcd_signed_are_good() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/tokens");
    let lines = include_str!("../../../../tests/fixtures/tokens/etcd-3.4.txt").lines();
    let mut methods: Vec<_> = METHODS.into();
    for line in lines {
        let (method, token) = line.split_once(' ').unwrap();
        let none = PathBuf::new();
        let (public, private) = match &method[..2] {
            "HS" => (none, fixtures.join("hmac")),
            "ES" => (fixtures.join(method.to_lowercase() + ".pub"), none),
            _ => (fixtures.join("rsa.pub"), none),
        };
        let (tokens, _) = jwt(method, &public, &private).unwrap();
        let expected =
            Bearer { revision: Some(3), is_from_earlier_run: true, ..Bearer::named("root") };
        assert_eq!(tokens.find(token), Some(expected), "{method}");
        methods.retain(|other| *other != method);
    }
    // Release 3.4 does not know this method.
    assert_eq!(methods, ["EdDSA"]);
}

#[test]
fn a_token_of_another_method_with_the_same_key_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let private = file(dir.path(), "private", &rsa().private);
    let public = file(dir.path(), "public", &rsa().public);
    let none = Path::new("");
    let (rs256, _) = jwt("RS256", none, &private).unwrap();
    let (rs512, _) = jwt("RS512", none, &private).unwrap();
    let (ps256, _) = jwt("PS256", none, &private).unwrap();
    // The public key is not secret, so a token that uses it as an HMAC secret must be refused.
    let (hs256, _) = jwt("HS256", none, &public).unwrap();
    for (tokens, others) in [(&rs256, [&rs512, &ps256, &hs256]), (&ps256, [&rs256, &rs512, &hs256])]
    {
        for other in others {
            assert_eq!(tokens.find(&signed(other, "root", 1)), None);
        }
    }
}

#[test]
fn claims_are_read_as_etcd_reads_them() {
    let dir = tempfile::tempdir().unwrap();
    let secret = file(dir.path(), "secret", "secret");
    let (tokens, hands) = jwt("HS256", Path::new(""), &secret).unwrap();
    let token = |claims: &str| {
        let header = URL_SAFE_NO_PAD.encode(r#"{"typ":"JWT","alg":"HS256","kid":"x"}"#);
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(claims));
        let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, b"secret");
        let signed = aws_lc_rs::hmac::sign(&key, message.as_bytes());
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signed.as_ref()))
    };
    let found = |claims: &str| tokens.find(&token(claims)).and_then(|bearer| bearer.revision);
    assert_eq!(found(r#"{"username":"u","revision":7}"#), Some(7), "without an end");
    assert_eq!(found(r#"{"username":"u","revision":7.0,"exp":1.7e9,"iss":"x"}"#), None, "ended");
    assert_eq!(found(r#"{"username":"u","revision":7.0,"exp":1700000001.5}"#), Some(7));
    let later = r#"{"username":"u","revision":7,"nbf":1700000005}"#;
    assert_eq!(found(later), None, "not yet");
    for wrong in [
        r#"{"username":"u"}"#,
        r#"{"revision":7}"#,
        r#"{"username":7,"revision":7}"#,
        r#"{"username":"u","revision":"7"}"#,
        r#"{"username":"u","revision":7,"exp":"1800000000"}"#,
        "[]",
        "",
    ] {
        assert_eq!(found(wrong), None, "{wrong}");
    }
    hands.pass(Duration::from_secs(5));
    assert_eq!(found(later), Some(7));
}

#[test]
fn keys_that_do_not_fit_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let none = Path::new("");
    let at = |name: &str| dir.path().join(name);
    file(dir.path(), "rsa", &rsa().private);
    file(dir.path(), "rsa.pub", &rsa().public);
    let es = ec(&s::ECDSA_P256_SHA256_FIXED_SIGNING);
    file(dir.path(), "es", &es.private);
    file(dir.path(), "es.pub", ec(&s::ECDSA_P256_SHA256_FIXED_SIGNING).public);
    file(dir.path(), "empty", "");
    let missing = refused("RS256", &at("missing"), none);
    assert!(missing.starts_with("pub-key ") && missing.contains("No such file"), "{missing}");
    for (method, needs) in [("HS256", "priv-key"), ("ES256", "priv-key, or pub-key to verify only")]
    {
        let text = format!("sign-method {method} needs {needs}");
        assert_eq!(refused(method, none, none), text);
    }
    assert_eq!(refused("HS256", none, &at("empty")), "sign-method HS256 needs priv-key");
    for (method, pub_key, priv_key, named) in [
        ("RS256", none, &*at("es"), "priv-key"),
        ("RS256", none, &*at("empty"), "priv-key"),
        ("ES256", none, &*at("rsa"), "priv-key"),
        ("ES384", none, &*at("es"), "priv-key"),
        ("EdDSA", none, &*at("es"), "priv-key"),
        ("ES256", &*at("rsa.pub"), &*at("es"), "pub-key"),
        ("EdDSA", &*at("es.pub"), none, "pub-key"),
        ("RS256", &*at("empty"), none, "pub-key"),
    ] {
        let text = refused(method, pub_key, priv_key);
        let rule = format!("is no key for sign-method {method}");
        assert!(text.starts_with(named) && text.contains(&rule), "{method}: {text}");
    }
    let text = refused("ES256", &at("es.pub"), &at("es"));
    assert!(text.contains("is not the public part of priv-key"), "{text}");
}

#[test]
fn a_public_key_may_be_in_a_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let cert = rcgen::CertificateParams::new(vec!["h".into()]).unwrap().self_signed(&key).unwrap();
    let private = file(dir.path(), "key", key.serialize_pem());
    let public = file(dir.path(), "cert", cert.pem());
    let (signing, _) = jwt("ES384", &public, &private).unwrap();
    let (verifying, _) = jwt("ES384", &public, Path::new("")).unwrap();
    assert!(verifying.find(&signed(&signing, "u", 1)).is_some());
}
