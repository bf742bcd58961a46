//! Tests the forms of files and names that Go takes, and rustls alone would not.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use needs::Need;
use pki::{Authority, Leaf};
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::crl::RevocationLists;
use super::files::{Identity, Roots};
use super::tests::server_of;
use super::*;

/// Returns what a shell script prints.
fn shell(dir: &Path, script: &str) -> Vec<u8> {
    let mut command = Command::new("sh");
    command.current_dir(dir).args(["-ec", script]);
    let output = launcher::run(command, "");
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

#[test]
fn a_key_is_read_by_its_content_under_any_label() {
    needs::require!(Openssl);
    let dir = tempfile::tempdir().unwrap();
    let run = |script: &str| shell(dir.path(), script);
    let certified = "openssl req -x509 -key key -subj /CN=a";
    for (algorithm, forms) in [
        ("RSA", &["", "-traditional"][..]),
        ("RSA -pkeyopt rsa_keygen_primes:3", &["", "-traditional"]),
        ("EC -pkeyopt ec_paramgen_curve:P-256", &["", "-traditional"]),
        ("ED25519", &[""]),
    ] {
        let chain = run(&format!("openssl genpkey -algorithm {algorithm} -out key; {certified}"));
        let read = |key: &[u8]| Identity::parse(&chain, key).map(drop);
        for form in forms {
            for label in ["", "RSA ", "EC ", "ED25519 "] {
                let relabel = format!("sed -E 's/(BEGIN|END) .*PRIVATE/\\1 {label}PRIVATE/'");
                let key = run(&format!("openssl pkey -in key {form} | {relabel}"));
                assert_eq!(read(&key), Ok(()), "{algorithm} {form} {label}");
                assert_eq!(read(&[&chain[..], &key, &chain[..99]].concat()), Ok(()));
            }
            let encrypted = run(&format!("openssl pkey -in key {form} -aes128 -passout pass:word"));
            assert_eq!(read(&encrypted).unwrap_err(), "no unencrypted private key in the key file");
        }
        let other = run(&format!("openssl genpkey -algorithm {algorithm}"));
        assert_eq!(read(&other).unwrap_err(), "private key does not match the certificate");
    }
}

#[test]
fn openssl_verifies_the_signatures_of_a_key_with_three_primes() {
    use rustls::SignatureScheme as Scheme;
    needs::require!(Openssl);
    let dir = tempfile::tempdir().unwrap();
    let run = |script: &str| shell(dir.path(), script);
    let mut der = run("openssl genrsa -primes 3 -out key 2048; openssl pkey -in key -outform der");
    let key = private_key(&der).unwrap();
    let pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    for (bits, schemes) in [
        (256, [Scheme::RSA_PKCS1_SHA256, Scheme::RSA_PSS_SHA256]),
        (384, [Scheme::RSA_PKCS1_SHA384, Scheme::RSA_PSS_SHA384]),
        (512, [Scheme::RSA_PKCS1_SHA512, Scheme::RSA_PSS_SHA512]),
    ] {
        for (scheme, padding) in schemes.into_iter().zip(["", pss]) {
            let signed = key.choose_scheme(&[scheme]).unwrap().sign(b"text").unwrap();
            std::fs::write(dir.path().join("signed"), signed).unwrap();
            let verify =
                format!("openssl dgst -sha{bits} {padding} -prverify key -signature signed");
            assert_eq!(run(&format!("printf text | {verify}")), b"Verified OK\n");
        }
    }
    // This byte is within the private exponent.
    der[400] ^= 1;
    assert!(private_key(&der).is_err());
}

#[test]
fn a_ca_counts_under_any_label_and_beside_a_damaged_block() {
    let (good, other) = (Authority::new("good").pem, Authority::new("other").pem);
    let read = |file: &[u8]| {
        let roots = Roots::parse(file)?;
        Ok::<_, String>(Vec::from_iter(roots.all.iter().map(|ca| ca.shown_subject())).join(" "))
    };
    let cut = String::from_iter(other.split_inclusive('\n').take(4));
    for file in [
        good.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
        good.replace("CERTIFICATE", "X509 CERTIFICATE"),
        format!("{good}{cut}"),
        format!("{cut}{good}"),
    ] {
        assert_eq!(read(file.as_bytes()).as_deref(), Ok("CN=good"), "{file}");
    }
    let why = "the PEM block in line 1 has no END line with its label";
    assert_eq!(read(cut.as_bytes()), Err(format!("no certificate in the file: {why}")));
    let lists = cut.replace("CERTIFICATE", "X509 CRL");
    assert_eq!(RevocationLists::parse(lists.as_bytes()).unwrap_err(), why);

    if Need::Openssl.is_met() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca"), &good).unwrap();
        let written = |flags| shell(dir.path(), &format!("openssl x509 -in ca -trustout {flags}"));
        assert_eq!(read(&written("")).as_deref(), Ok("CN=good"));
        let refused = read(&written("-addreject clientAuth")).unwrap_err();
        assert!(refused.contains("convert the TRUSTED CERTIFICATE"), "{refused}");
    }
}

#[test]
fn a_common_name_is_read_in_each_encoding() {
    needs::require!(Openssl);
    let dir = tempfile::tempdir().unwrap();
    // The masks select T61String, BMPString and UTF8String.
    for mask in ["nombstr", "MASK:0x800", "utf8only"] {
        let settings = format!("[req]\nstring_mask={mask}\ndistinguished_name=none\n[none]\n");
        std::fs::write(dir.path().join("settings"), settings).unwrap();
        let script = "openssl req -x509 -config settings -newkey ed25519 -noenc -keyout key \
                      -utf8 -subj /CN=app_é -outform DER";
        let certificate = CertificateDer::from(shell(dir.path(), script));
        assert_eq!(common_name(&certificate).as_deref(), Some("app_é"), "{mask}");
    }
}

#[tokio::test]
async fn a_server_is_verified_for_its_name_as_it_was_given() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Authority::new("the root"));
    let own = Leaf::named("server").with_names(&["m1.example.", "m2.example", "etcd.3", "a-"], &[]);
    let server = server_of(dir.path(), &ca.issue(&own), &ca.pem);
    let user = ca.issue(&Leaf::client("alice")).write(dir.path(), "alice");
    let settings = ClientSettings {
        identity: Some(Pair { flag: "--cert", certificate: user.cert, key: user.key }),
        trust: Trust::CaCerts(Source { flag: "--cacert", path: dir.path().join("ca.crt") }),
        allowed: AllowedNames::Any,
        policy: Policy::default(),
        protocols: &[],
        observer: Arc::new(()),
    };
    let client = Client::new(settings).unwrap();
    for (name, is_covered) in [
        ("m1.example.", true),
        ("m1.example", false),
        ("m2.example.", true),
        ("m3.example.", false),
        ("etcd.3", true),
        ("etcd.4", false),
        ("a-", true),
        ("", false),
    ] {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (_accepted, dialled) = tokio::join!(server.accept(far), client.connect(name, near));
        match dialled.map_err(|error| reason(&error)) {
            Ok(_) => assert!(is_covered, "{name}"),
            Err(why) => assert!(!is_covered && why.ends_with(&format!("not {name}")), "{why}"),
        }
    }
}

#[tokio::test]
async fn a_client_may_send_any_server_name_and_is_still_verified() {
    needs::require!(Openssl);
    let (dir, ca) = (tempfile::tempdir().unwrap(), Authority::new("the root"));
    let server = server_of(dir.path(), &ca.issue(&Leaf::named("server")), &ca.pem);
    ca.issue(&Leaf::client("alice")).write(dir.path(), "alice");
    Authority::new("another").issue(&Leaf::client("bob")).write(dir.path(), "bob");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    // Returns the client's name. `sent` is the server name, and `arrived` what becomes of it.
    let handshake = async |flags: &str, user: &str, sent: &str, arrived: &str| {
        let line = format!(
            "s_client -connect {address} -servername {sent} -CAfile ca.crt -verify_return_error \
             -cert {user}.crt -key {user}.key {flags}"
        );
        let mut command = Command::new("openssl");
        command.current_dir(dir.path()).args(line.split(' '));
        let client = tokio::task::spawn_blocking(|| launcher::run(command, ""));
        let (mut from, to) = listener.accept().await.unwrap().0.into_split();
        let mut record = vec![0; 5];
        from.read_exact(&mut record).await.unwrap();
        record.resize(5 + usize::from(u16::from_be_bytes([record[3], record[4]])), 0);
        from.read_exact(&mut record[5..]).await.unwrap();
        let at = record.windows(sent.len()).position(|it| it == sent.as_bytes()).unwrap();
        record[at..at + sent.len()].copy_from_slice(arrived.as_bytes());
        // The record arrives in parts, of which the first ends within its header.
        let from = (&record[..3]).chain(&record[3..at]).chain(&record[at..]).chain(from);
        let accepted = server.accept(tokio::io::join(from, to)).await.ok();
        let output = client.await.unwrap();
        accepted.map(|accepted| {
            assert!(output.status.success(), "{line}: {output:?}");
            common_name(&accepted.leaf.unwrap()).unwrap()
        })
    };
    // The server lacks X448, and so asks for a second ClientHello.
    for flags in ["-tls1_2", "-tls1_3", "-tls1_3 -groups X448:X25519"] {
        for name in ["localhost", "localhost:2379", "[::1]:2379", "etcd.3"] {
            let user = handshake(flags, "alice", name, name).await;
            assert_eq!(user.as_deref(), Some("alice"), "{flags} {name}");
        }
        assert_eq!(handshake(flags, "bob", "a:1", "a:1").await, None, "{flags}");
        assert_eq!(handshake(flags, "alice", "host:1", "host:2").await, None, "{flags}");
    }
}
