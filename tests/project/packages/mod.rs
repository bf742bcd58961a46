//! Tests the packages that `deploy/packages` builds. In these packages the program is replaced by a
//! small script that calls the binary under test, which supplies the flags for the manual.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate::cli::ETCD_VERSION;
use quorate_config::flags::FLAGS;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::kit::process::binary;
use crate::kit::process::{Setup, files};

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// What a command that has to succeed writes to its output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let (said, errors) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{said}{errors}", output.status);
    said
}

/// The packages of a release, in a folder of the test.
struct Packages {
    temp: tempfile::TempDir,
    out: PathBuf,
}

impl Packages {
    fn make() -> Packages {
        let temp = tempfile::tempdir().unwrap();
        let program = temp.path().join("program");
        // A service does not see the folders of users, where the binary may be.
        let text = format!(
            "#!/bin/sh\nprogram='{}'\n[ -x \"$program\" ] || program=/opt/program\n\
             exec \"$program\" \"$@\"\n",
            binary()
        );
        fs::write(&program, text).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let papers = temp.path().join("papers");
        fs::create_dir(&papers).unwrap();
        fs::write(papers.join("bill-of-materials.json"), "{}").unwrap();
        fs::write(papers.join("LICENSES"), "All rights are granted.").unwrap();
        let packages = Packages { out: temp.path().join("out"), temp };
        packages.pack(&packages.out);
        packages
    }

    /// Makes all packages in the folder `out`.
    fn pack(&self, out: &Path) {
        let mut pack = Command::new("python3");
        pack.env("PYTHONDONTWRITEBYTECODE", "1");
        pack.arg(repository().join("deploy/packages/pack.py"));
        pack.arg("--out").arg(out).arg("--papers").arg(self.temp.path().join("papers"));
        for architecture in ["amd64", "arm64"] {
            let program = self.temp.path().join("program");
            pack.arg("--binary").arg(format!("{architecture}={}", program.display()));
        }
        run(pack.arg("--unchecked"));
    }

    /// Unpacks an archive, and returns the folder.
    fn unpacked(&self, archive: &str) -> PathBuf {
        let folder = self.temp.path().join(archive.replace(".tar", ""));
        fs::create_dir(&folder).unwrap();
        run(Command::new("tar").arg("xf").arg(self.out.join(archive)).arg("-C").arg(&folder));
        folder
    }
}

#[test]
fn a_release_is_complete_and_its_bytes_repeat() {
    needs::require!(Slow, Program("python3"), Program("git"));
    let packages = Packages::make();
    let made = files(&packages.out);
    let mut expected = vec!["SHA256SUMS".to_owned()];
    expected.push(format!("quorate-{VERSION}-bill-of-materials.json"));
    expected.extend([
        format!("quorate-{VERSION}-image.tar"),
        format!("etcd-v{ETCD_VERSION}-image.tar"),
    ]);
    for architecture in ["amd64", "arm64"] {
        let name = format!("quorate-{VERSION}-linux-{architecture}");
        expected.extend([format!("{name}.tar.gz"), format!("{name}-image.tar")]);
        expected.push(format!("quorate_{VERSION}_{architecture}.deb"));
        let name = format!("etcd-v{ETCD_VERSION}-linux-{architecture}");
        expected.extend([format!("{name}.tar.gz"), format!("{name}-image.tar")]);
    }
    expected.sort();
    assert!(made.keys().eq(expected.iter().map(Path::new)), "{:?}", made.keys());
    run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&packages.out));

    let again = packages.temp.path().join("again");
    packages.pack(&again);
    for (name, content) in files(&again) {
        assert!(made[&name] == content, "{} differs", name.display());
    }
}

/// Checks that the links of the pages below `root` lead to files, unless they lead to source code.
fn assert_links_work(root: &Path) {
    let mut links = 0;
    for (page, content) in files(root) {
        if page.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let folder = page.parent().unwrap();
        for link in String::from_utf8(content).unwrap().split("](").skip(1) {
            let target = link.split([')', '#', ' ']).next().unwrap();
            // What is no file of the repository is a URL, a directory, or a finding of the lints.
            let Ok(source) = repository().join(folder).join(target).canonicalize() else {
                continue;
            };
            let source = source.strip_prefix(repository().canonicalize().unwrap()).unwrap();
            let code = ["benches", "engines", "scripts", "src", "tests"];
            if repository().join(source).is_file() && !code.iter().any(|c| source.starts_with(c)) {
                assert!(
                    root.join(folder).join(target).is_file(),
                    "{}: no {target}",
                    page.display()
                );
                links += 1;
            }
        }
    }
    assert!(links > 100, "only {links} links in {}", root.display());
}

#[test]
fn packages_have_the_files_that_units_alerts_and_pages_link_to() {
    needs::require!(Slow, Program("python3"), Program("git"), Program("dpkg-deb"));
    let packages = Packages::make();
    let package = packages.out.join(format!("quorate_{VERSION}_amd64.deb"));
    let root = packages.temp.path().join("installed");
    run(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root));
    for file in [
        "systemd/quorate.service",
        "systemd/quorate-backup.service",
        "systemd/quorate-verify.service",
        "systemd/quorate-proxy.service",
        "prometheus/quorate.rules.yml",
    ] {
        let text = fs::read_to_string(repository().join("deploy").join(file)).unwrap();
        assert!(text.contains("file:///"), "{file} has no link");
        for link in text.split("file:///").skip(1) {
            let page = link.split(['#', '\n']).next().unwrap();
            assert!(root.join(page).is_file(), "{file}: the package has no {page}");
        }
    }
    let name = format!("quorate-{VERSION}-linux-amd64");
    let unpacked = packages.unpacked(&format!("{name}.tar.gz")).join(name);
    for documents in [root.join("usr/share/doc/quorate"), unpacked] {
        assert_links_work(&documents);
        // In the repository, it is a link into the chart.
        let rules = documents.join("deploy/prometheus/quorate.rules.yml");
        assert!(!rules.is_symlink() && fs::read_to_string(rules).unwrap().contains("- alert:"));
    }
}

/// Checks hash and size of a part of an image, and returns its bytes.
fn blob(image: &Path, descriptor: &Value) -> Vec<u8> {
    let digest = descriptor["digest"].as_str().expect("a part has a hash");
    let content = fs::read(image.join("blobs").join(digest.replace(':', "/"))).unwrap();
    assert_eq!(hash(&content), digest);
    assert_eq!(descriptor["size"], content.len());
    content
}

fn hash(content: &[u8]) -> String {
    format!("sha256:{}", quorate_core::bbolt::hex(&Sha256::digest(content)))
}

fn json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).expect("it is JSON")
}

/// Whether `path` is an executable file, and no symbolic link.
fn is_program(path: &Path) -> bool {
    fs::symlink_metadata(path)
        .is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o777 == 0o755)
}

#[test]
fn the_packages_for_deployers_have_etcds_names_and_say_that_they_are_quorate() {
    needs::require!(Slow, Program("python3"), Program("git"));
    let packages = Packages::make();
    let name = format!("etcd-v{ETCD_VERSION}-linux-amd64");
    for program in ["etcd", "etcdctl", "etcdutl"] {
        let (folder, path) = (tempfile::tempdir().unwrap(), format!("{name}/{program}"));
        let tarball = packages.out.join(format!("{name}.tar.gz"));
        run(Command::new("tar").arg("xf").arg(tarball).arg(&path).current_dir(&folder));
        assert!(is_program(&folder.path().join(path)), "{program}");
    }

    let image = packages.unpacked(&format!("{name}-image.tar"));
    let read = |name: &str| json(&fs::read(image.join(name)).unwrap());
    let tags = [format!("v{ETCD_VERSION}"), ETCD_VERSION.to_owned(), format!("{ETCD_VERSION}-0")];
    let names = tags.map(|tag| format!("localhost/etcd:{tag}"));
    assert_eq!(read("manifest.json")[0]["RepoTags"], serde_json::json!(names));
    for (at, name) in names.iter().enumerate() {
        let named = &read("index.json")["manifests"][at];
        assert_eq!(named["annotations"]["io.containerd.image.name"], **name);
        let config = &json(&blob(&image, &json(&blob(&image, named))["config"]))["config"];
        assert_eq!(config["Cmd"], serde_json::json!(["/usr/local/bin/etcd"]));
        assert_eq!(config["Env"][1], "QUORATE_UNDER_DEPLOYER=true");
        assert_eq!(config["Labels"]["org.opencontainers.image.title"], "quorate");
        assert_eq!(config["Labels"]["org.opencontainers.image.version"], VERSION);
    }
}

#[test]
fn an_image_has_all_programs_and_a_command_that_can_be_replaced() {
    needs::require!(Slow, Program("python3"), Program("git"));
    let packages = Packages::make();
    let image = packages.unpacked(&format!("quorate-{VERSION}-linux-arm64-image.tar"));
    let read = |name: &str| json(&fs::read(image.join(name)).unwrap());
    assert_eq!(read("oci-layout")["imageLayoutVersion"], "1.0.0");
    let named = &read("index.json")["manifests"][0];
    assert_eq!(named["platform"]["architecture"], "arm64");
    let manifest = json(&blob(&image, named));
    let config = json(&blob(&image, &manifest["config"]));
    assert_eq!((&config["architecture"], &config["os"]), (&"arm64".into(), &"linux".into()));
    assert_eq!(config["config"]["Cmd"], serde_json::json!(["/usr/local/bin/quorate"]));
    assert!(config["config"]["Entrypoint"].is_null());

    let mut layer = Vec::new();
    let compressed = blob(&image, &manifest["layers"][0]);
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut layer).unwrap();
    assert_eq!(config["rootfs"]["diff_ids"], serde_json::json!([hash(&layer)]));
    fs::write(packages.out.join("layer.tar"), &layer).unwrap();
    let root = packages.unpacked("layer.tar");
    for program in ["quorate", "etcd", "etcdctl", "etcdutl"] {
        let path = root.join("usr/local/bin").join(program);
        assert!(is_program(&path), "{program}");
    }
    let entries = run(Command::new("tar").arg("tvf").arg(packages.out.join("layer.tar")));
    let data = entries.lines().find(|line| line.ends_with(" var/lib/etcd/"));
    assert!(data.is_some_and(|line| line.starts_with("drwxrwxrwt")), "not for any user: {data:?}");

    // The list for `docker load` and podman names the same parts.
    let listed = &read("manifest.json")[0];
    assert_eq!(listed["RepoTags"], serde_json::json!([format!("quorate:{VERSION}")]));
    let path =
        |part: &Value| format!("blobs/{}", part["digest"].as_str().unwrap().replace(':', "/"));
    assert_eq!(listed["Config"], path(&manifest["config"]));
    assert_eq!(listed["Layers"], serde_json::json!([path(&manifest["layers"][0])]));
}

#[test]
fn one_tag_serves_the_images_of_both_architectures() {
    needs::require!(Slow, Program("python3"), Program("git"));
    let packages = Packages::make();
    let tagged =
        |image: &Path| json(&fs::read(image.join("index.json")).unwrap())["manifests"].take();
    for name in [format!("quorate-{VERSION}"), format!("etcd-v{ETCD_VERSION}")] {
        let both = packages.unpacked(&format!("{name}-image.tar"));
        for (at, architecture) in ["amd64", "arm64"].into_iter().enumerate() {
            let single = packages.unpacked(&format!("{name}-linux-{architecture}-image.tar"));
            for (tag, expected) in tagged(&single).as_array().unwrap().iter().enumerate() {
                let named = &tagged(&both)[tag];
                assert_eq!(named["annotations"], expected["annotations"]);
                assert_eq!(named["mediaType"], "application/vnd.oci.image.index.v1+json");
                let own = &json(&blob(&both, named))["manifests"][at];
                assert_eq!(own["platform"]["architecture"], architecture);
                assert_eq!(own["digest"], expected["digest"]);
                blob(&both, &json(&blob(&both, own))["layers"][0]);
            }
        }
    }
}

#[test]
fn a_program_without_names_or_aslr_is_refused() {
    needs::require!(Slow, Program("python3"), Program("cc"));
    let temp = tempfile::tempdir().unwrap();
    let source = "void quorate_server(void) {} int main(void) { return 0; }";
    fs::write(temp.path().join("main.c"), source).unwrap();
    let own = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let other = if own == "amd64" { "arm64" } else { "amd64" };
    for (flags, architecture, glibc, fault) in [
        ("-fPIE -pie -s", own, Some("--glibc=2.36"), "has no function names"),
        ("-no-pie", own, Some("--glibc=2.36"), "gets no ASLR"),
        ("-fPIE -pie", other, Some("--glibc=2.36"), "is not built for"),
        ("-fPIE -pie", own, None, "needs shared libraries"),
    ] {
        run(Command::new("cc").args(flags.split(' ')).arg("main.c").current_dir(&temp));
        let mut pack = Command::new("python3");
        pack.arg("-B").arg(repository().join("deploy/packages/pack.py")).current_dir(&temp);
        pack.args(["--out=out", "--papers=.", &format!("--binary={architecture}=a.out")]);
        let output = pack.args(glibc).output().unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && !temp.path().join("out").exists());
        assert!(said.contains(fault) && said.lines().count() == 1, "{flags}: {said}");
    }
}

#[test]
fn the_manual_and_the_completions_know_every_flag() {
    needs::require!(Slow, Program("python3"), Program("git"));
    let packages = Packages::make();
    let name = format!("quorate-{VERSION}-linux-amd64");
    let share = packages.unpacked(&format!("{name}.tar.gz")).join(name).join("share");
    let manual = fs::read_to_string(share.join("man/man8/quorate.8")).unwrap();
    let shells = ["quorate.bash", "_quorate", "quorate.fish"];
    let texts =
        shells.map(|name| fs::read_to_string(share.join("completions").join(name)).unwrap());
    for flag in FLAGS {
        let escaped = flag.name.replace('-', "\\-");
        assert!(
            manual.contains(&format!("\\fB\\-\\-{escaped}\\fR")),
            "no {} in the manual",
            flag.name
        );
        for (shell, text) in shells.iter().zip(&texts) {
            assert!(text.contains(flag.name), "no {} in {shell}", flag.name);
        }
    }
    let tools = [("man1/quorate-ctl.1", "move\\-leader"), ("man1/quorate-utl.1", "hashkv")];
    for (page, command) in tools {
        let text = fs::read_to_string(share.join("man").join(page)).unwrap();
        assert!(text.contains(command), "no {command} in {page}");
    }
    let completed = |words: &str| {
        let ask = format!(
            "source \"$0\"; COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             _quorate quorate \"${{COMP_WORDS[-1]}}\" \"${{COMP_WORDS[-2]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        run(Command::new("bash").args(["-c", &ask]).arg(share.join("completions/quorate.bash")))
    };
    let temp = packages.temp.path().display();
    for (typed, offered) in [
        ("local", "local-cluster"),
        ("--name a --snapshot-c", "--snapshot-count --snapshot-catchup-entries"),
        ("serve --founding", "--founding-record"),
        ("ctl mem", "member"),
        ("ctl member add --le", "--learner"),
        ("ctl get --order D", "DESCEND"),
        ("utl snapshot res", "restore"),
        ("rehearse --mani", "--manifest"),
        ("bench eng", "engines"),
        ("local-cluster --mem", "--members"),
        ("grpc-proxy st", "start"),
        (&format!("--data-dir {temp}/pap"), &format!("{temp}/papers")),
    ] {
        assert_eq!(completed(&format!("quorate {typed}")).trim_end(), offered, "{typed}");
    }
    let offered = completed("quorate ''");
    for line in quorate_config::help::USAGE.lines().skip(1) {
        let word = line.split_whitespace().nth(1).unwrap().trim_matches(['[', ']']);
        assert!(offered.split_whitespace().any(|it| it == word), "no {word} in {offered}");
    }
}

#[test]
fn the_debian_package_keeps_data_and_configuration() {
    needs::require!(Slow, Full, Namespaces("--mount --net"));
    needs::require!(Program("python3"), Program("git"), Program("dpkg"));
    let packages = Packages::make();
    let package = packages.out.join(format!("quorate_{VERSION}_amd64.deb"));
    let copy = packages.temp.path().join("copy");
    fs::create_dir(&copy).unwrap();
    let said = run(Command::new("unshare")
        .args(["--mount", "--net"])
        .arg(repository().join("tests/project/packages/install.sh"))
        .args([&package, &copy]));
    assert!(said.ends_with("all steps done\n"), "{said}");
}

#[test]
fn the_service_runs_under_systemd_and_keeps_its_data() {
    needs::require!(Slow, Full, Namespaces("--mount --net"));
    needs::require!(Program("python3"), Program("git"), Program("dpkg"), Program("systemd-nspawn"));
    let packages = Packages::make();
    let package = packages.out.join(format!("quorate_{VERSION}_amd64.deb"));
    let said = run(Command::new("unshare")
        .arg("--mount")
        .arg(repository().join("tests/project/packages/service.sh"))
        .args([&packages.temp.path().join("machine"), &package])
        .env("PROGRAM", binary()));
    assert!(said.ends_with("all steps done\n"), "{said}");
    if !said.contains("taken over") {
        needs::missing("Debian's package etcd-server is not installed");
    }
}

#[test]
fn the_bill_of_materials_lists_what_is_linked() {
    needs::require!(Slow, Program("python3"));
    let papers = tempfile::tempdir().unwrap();
    run(Command::new("python3")
        .env("CARGO", env!("CARGO"))
        .env("CARGO_NET_OFFLINE", "true")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(repository().join("deploy/packages/materials.py"))
        .arg(papers.path())
        .arg("x86_64-unknown-linux-gnu"));
    let bill = json(&fs::read(papers.path().join("bill-of-materials.json")).unwrap());
    assert_eq!(bill["metadata"]["component"]["purl"], format!("pkg:cargo/quorate@{VERSION}"));
    let components = bill["components"].as_array().unwrap();
    let find = |name: &str| components.iter().find(|component| component["name"] == name);
    let redb = find("redb").expect("the default engine is listed");
    assert!(redb["hashes"][0]["content"].is_string() && redb["licenses"].is_array(), "{redb}");
    // One generates code, the other is for tests.
    assert!(find("thiserror-impl").is_none() && find("proptest").is_none());
    let licences = fs::read_to_string(papers.path().join("LICENSES")).unwrap();
    assert!(licences.contains("\nredb ") && licences.contains("Permission is hereby granted"));
    // The console's page.
    assert!(find("preact").unwrap()["purl"].as_str().unwrap().starts_with("pkg:npm/preact@"));
    assert!(licences.contains("SIL OPEN FONT LICENSE"));
    // The licence of LMDB itself, which its package keeps in a folder.
    assert!(licences.contains("The OpenLDAP Public License"));
}

#[test]
fn scheduled_backups_keep_the_newest_ten() {
    needs::require!(Slow);
    let setup = Setup::new(&[]);
    let _member = setup.start();
    let folder = setup.temp.path().join("backups");
    fs::create_dir(&folder).unwrap();
    for hour in 10..22 {
        fs::write(folder.join(format!("20200101T{hour}0000Z.db")), "old").unwrap();
    }
    let backup = |etcdctl: &str| {
        let mut backup = Command::new(repository().join("deploy/systemd/backup"));
        backup.arg(&folder).env("ETCDCTL", etcdctl).env("ETCDCTL_API", "3");
        backup.env("ETCDCTL_ENDPOINTS", setup.client.to_string());
        backup.env("ETCDCTL_DIAL_TIMEOUT", format!("{:?}", launcher::TIMEOUT));
        backup
    };
    assert!(!backup("false").status().unwrap().success());
    assert_eq!(files(&folder).len(), 12, "a backup that failed deletes others");

    run(backup("etcdctl").env("PATH", crate::kit::tools::path()));
    let kept = files(&folder);
    assert_eq!(kept.len(), 10);
    let (oldest, newest) = (kept.first_key_value().unwrap(), kept.last_key_value().unwrap());
    assert_eq!(oldest.0, Path::new("20200101T130000Z.db"));
    assert!(newest.1.len() > 10_000, "{} is no snapshot", newest.0.display());
}
