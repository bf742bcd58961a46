//! Runs the disaster recovery steps exactly as the manual prints them and the Helm chart renders
//! them. Only addresses, paths and the time are substituted.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{OFTEN, Store, after, assert_has, moment, succeeded, text};
use crate::kit::ports::free_address;
use crate::kit::process::{Daemon, binary};
use crate::kit::rig::{self, wait_for};
use crate::kit::s3::{self, CREDENTIALS, S3Server};
use crate::project::chart::Release;

pub struct Machine {
    pub name: String,
    /// Its working directory. Absolute paths become relative to it.
    pub dir: PathBuf,
    pub client: SocketAddr,
    pub peer: SocketAddr,
}

pub(super) fn machines(store: &Store, names: [&str; 3]) -> [Machine; 3] {
    names.map(|name| {
        let dir = store.path(name);
        fs::create_dir(&dir).unwrap();
        Machine { name: name.to_owned(), dir, client: free_address(), peer: free_address() }
    })
}

pub fn start(machines: &[Machine; 3], command: impl Fn(&Machine) -> Command) -> [Daemon; 3] {
    let mut members = machines.each_ref().map(|machine| {
        let mut command = command(machine);
        command.current_dir(&machine.dir).stderr(Stdio::piped());
        Daemon::of(command, machine.client)
    });
    members.iter_mut().for_each(Daemon::wait_ready);
    members
}

/// Runs `lines` in a shell in `dir`. Its `helm` prints the arguments, one in each line.
pub(super) fn paste(store: &Store, dir: &Path, lines: &str) -> String {
    let setup = r#"quorate() { "$0" "$@"; }; helm() { printf '%s\n' "$@"; }; URL=$1; cd "$2""#;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-ec", &format!("{setup}\n{lines}"), binary(), &store.url]).arg(dir);
    succeeded(&store.run(shell))
}

/// The value of the only key, and the ID of the cluster.
pub async fn read(member: &Daemon) -> (Vec<String>, u64) {
    let read = || async {
        member.client().range(crate::kit::server::get("k")).await.map_err(|it| it.to_string())
    };
    let found = wait_for("a read", read).await;
    let values = found.kvs.iter().map(|it| text(&crate::kit::server::kv(it).value));
    (values.collect(), found.header.unwrap().cluster_id)
}

/// Writes a good and a bad value, and loses all disks. Returns a time between the two, and the ID
/// of the cluster.
pub(super) async fn disaster(
    store: &Store,
    machines: &[Machine; 3],
    members: [Daemon; 3],
) -> (String, u64) {
    let client = &members[0].client();
    let put = |value: &'static str| {
        wait_for("a put", move || async move {
            client.put("k", value).await.map_err(|it| it.to_string())
        })
    };
    store.wait_for(put("good").await).await;
    let at = moment().await;
    store.wait_for(put("bad").await).await;
    let (_, cluster) = read(&members[0]).await;
    drop(members);
    for machine in machines {
        fs::remove_dir_all(&machine.dir).unwrap();
        fs::create_dir(&machine.dir).unwrap();
    }
    (at, cluster)
}

pub async fn assert_restored(members: &[Daemon; 3], old_cluster: u64) {
    let (_, cluster) = read(&members[0]).await;
    assert_ne!(cluster, old_cluster);
    for member in members {
        assert_eq!(read(member).await, (vec!["good".to_owned()], cluster));
    }
}

/// `data_dir` is the members' flag, with `NAME` for their names.
async fn follow_the_manual(data_dir: &str) {
    let store = Store::directory();
    let machines = machines(&store, ["n1.example.com", "n2.example.com", "n3.example.com"]);
    let all = machines.each_ref().map(|it| format!("{}=http://{}", it.name, it.peer)).join(",");
    let member = |Machine { name, client, peer, .. }: &Machine| {
        let flags = format!(
            "--name {name} --initial-cluster {all} --listen-peer-urls http://{peer} {OFTEN} {} \
             --initial-advertise-peer-urls http://{peer} --listen-client-urls http://{client} \
             --advertise-client-urls http://{client}",
            data_dir.replace("NAME", name)
        );
        let mut command = Command::new(binary());
        command.env_clear().args(flags.split_whitespace()).args(["--backup-to", &store.url]);
        command
    };
    let (at, old) = disaster(&store, &machines, start(&machines, member)).await;

    let peers = machines.each_ref().map(|it| it.peer.to_string());
    let changes: [(&str, &str); 5] = [
        ("2026-12-24 18:00", &at),
        ("--data-dir /var/lib/quorate", &data_dir.replace("NAME", &machines[0].name)),
        ("10.0.0.1:2380", &peers[0]),
        ("10.0.0.2:2380", &peers[1]),
        ("10.0.0.3:2380", &peers[2]),
    ];
    let first =
        crate::kit::manual::command("Restoring a cluster", "utl backup restore --from", &changes);
    let printed = paste(&store, &machines[0].dir, &first);
    for Machine { name, dir, .. } in &machines[1..] {
        let own = printed.lines().find(|line| line.contains(&format!("--name {name} ")));
        paste(&store, dir, own.expect(&printed));
    }
    assert_restored(&start(&machines, member), old).await;
}

#[test]
fn the_manual_restores_members_with_dots_in_their_names() {
    needs::require!(Slow);
    for data_dir in ["--data-dir var/lib/quorate", "", "--data-dir srv/etcd-NAME"] {
        rig::run(follow_the_manual(data_dir));
    }
}

/// The first of the `containers` of `pod`, as a kubelet would run it on `machine`. A secret is a
/// directory in `store`.
fn container(
    store: &Store,
    all: &[Machine; 3],
    machine: &Machine,
    release: &Release,
    pod: &Value,
    containers: &str,
) -> Command {
    let list = |json: &Value| json.as_array().cloned().unwrap_or_default();
    let string = |json: &Value| json.as_str().unwrap().to_owned();
    let container = &pod["spec"][containers][0];
    let mut places = vec![
        ("0.0.0.0:2379".to_owned(), machine.client.to_string()),
        ("0.0.0.0:2380".to_owned(), machine.peer.to_string()),
        ("0.0.0.0:9090".to_owned(), free_address().to_string()),
    ];
    for Machine { name, client, peer, .. } in all {
        let host = format!("{name}.prod-quorate-headless.default.svc.cluster.local");
        places.extend(
            [(2379, client), (2380, peer)]
                .map(|(port, to)| (format!("{host}:{port}"), to.to_string())),
        );
    }
    for mount in list(&container["volumeMounts"]) {
        let volume =
            list(&pod["spec"]["volumes"]).into_iter().find(|it| it["name"] == mount["name"]);
        let dir = match volume.unwrap_or_default()["secret"]["secretName"].as_str() {
            Some(secret) => store.path(secret),
            None => machine.dir.join(string(&mount["name"])),
        };
        fs::create_dir_all(&dir).unwrap();
        places.push((string(&mount["mountPath"]), dir.display().to_string()));
    }
    let expanded = |json: &Value, env: &BTreeMap<String, String>| {
        let text = env
            .iter()
            .fold(string(json), |text, (name, value)| text.replace(&format!("$({name})"), value));
        let text = places.iter().fold(text, |text, (from, to)| text.replace(from, to));
        // The job that verifies has the variable for the data directory, and no such volume.
        let text = text.replace("/var/lib/quorate", "unmounted");
        let strays = [".svc.", "0.0.0.0", "/etc/quorate"];
        assert!(!strays.iter().any(|it| text.contains(it)), "{text} is not the test's own");
        text
    };
    let mut env = BTreeMap::new();
    for variable in list(&container["env"]) {
        let name = string(&variable["name"]);
        let key = &variable["valueFrom"]["configMapKeyRef"]["key"];
        let value = match &*name {
            "MY_POD_NAME" | "ETCD_NAME" => machine.name.clone(),
            "MY_POD_IP" => machine.peer.ip().to_string(),
            _ if key.is_string() => {
                expanded(&release.object("ConfigMap")["data"][string(key)], &env)
            }
            _ => expanded(&variable["value"], &env),
        };
        env.insert(name, value);
    }
    let words = [list(&container["command"]), list(&container["args"])].concat();
    let mut command = Command::new(binary());
    command.current_dir(&machine.dir);
    command.args(words[1..].iter().map(|word| expanded(word, &env))).env_clear().envs(env);
    command
}

#[test]
fn the_chart_verifies_and_restores_from_a_store_with_a_self_signed_certificate() {
    needs::require!(Slow, Program("helm"), S3Servers, Openssl);
    rig::run(async {
        let (certificates, others) = (s3::self_signed(), s3::self_signed());
        let server = S3Server::minio_with(Some(certificates.path()));
        let to = s3::url(server.address, "prod").replace("http:", "https:");
        let trusting = |dir: &Path| Store::at(format!("{to}&ca-file={}/public.crt", dir.display()));
        assert_has(&trusting(others.path()).refused("list", &[]), &["unknown authority"]);
        let store = trusting(certificates.path());
        for secret in ["ca", "private"] {
            fs::create_dir(store.path(secret)).unwrap();
        }
        symlink(certificates.path().join("public.crt"), store.path("ca/ca.crt")).unwrap();
        let values = json!({
            // No Kubernetes runs here.
            "foundingRecord": false,
            "extraEnvVars": CREDENTIALS.map(|(name, value)| json!({"name": name, "value": value})),
            "backup": {
                "to": to, "interval": "10ms", "caSecret": "ca", "publicKey": store.keygen("private/key"),
                "verify": {"schedule": "@daily", "privateKeySecret": "private"},
                "restore": {"privateKeySecret": "private"},
            },
        });
        let pods = machines(&store, ["prod-quorate-0", "prod-quorate-1", "prod-quorate-2"]);
        let members = |release: &Release| {
            start(&pods, |it| container(&store, &pods, it, release, release.pod(), "containers"))
        };
        let run = |machine, release: &Release, pod: &Value, kind| {
            succeeded(&container(&store, &pods, machine, release, pod, kind).output().unwrap())
        };
        let release = Release::render(&values, &[]).unwrap();
        let (at, old) = disaster(&store, &pods, members(&release)).await;
        let job = &release.object("CronJob")["spec"]["jobTemplate"]["spec"]["template"];
        assert_has(&run(&pods[0], &release, job, "containers"), &["the backup is sound"]);

        let steps =
            after(after(include_str!("../../../deploy/README.md"), "**To restore it**"), "```sh");
        let steps = steps
            .split("```")
            .next()
            .unwrap()
            .replace("'10m ago'", &format!("{at} --private-key private/key"));
        let helm = paste(&store, store.dir.path(), &steps);
        let flags = after(&helm, "--set-string\n").lines().next().unwrap();
        let release = Release::render(&values, &["--set-string", flags]).unwrap();
        // A pod that restarts runs its init container again.
        for pod in pods.iter().chain(&pods[..1]) {
            run(pod, &release, release.pod(), "initContainers");
        }
        assert_restored(&members(&release), old).await;
    });
}
