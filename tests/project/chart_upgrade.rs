//! Upgrades the Helm chart beside an unready member, under a real API server and a real controller
//! manager. The test plays the kubelets, so no pod runs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::kit::Process;
use crate::kit::ports::free_port;
use crate::kit::process::{binary, copy_dir};

const TOKENS: &str = "admin,admin,admin,system:masters\n\
                      manager,system:kube-controller-manager,manager\n";
const REFUSAL: &str = "another member is not ready";

/// Each look starts processes, so a fast poll would starve the control plane.
fn pause() {
    std::thread::sleep(Duration::from_millis(200));
}

/// Polls until `look` finds something.
fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    launcher::wait_for(what, || look().ok_or_else(|| "not yet".to_owned()).inspect_err(|_| pause()))
}

/// A control plane, with the charts `new` and `old`. The latter lacks all protection.
struct Plane {
    url: String,
    ca: PathBuf,
    processes: Vec<Process>,
    dir: TempDir,
}

impl Plane {
    fn start() -> Plane {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let ca = dir.path().join("own.crt");
        let url = format!("https://127.0.0.1:{port}");
        let mut plane = Plane { url, ca, processes: Vec::new(), dir };
        plane.write_files();

        let [store, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
        let flags = format!(
            "--data-dir=data --listen-client-urls={store} --advertise-client-urls={store} \
             --listen-peer-urls={peer}"
        );
        plane.spawn(binary().into(), &flags);
        let flags = format!(
            "--etcd-servers={store} --secure-port={port} --bind-address=127.0.0.1 \
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
             --tls-cert-file=own.crt --tls-private-key-file=own.key --token-auth-file=tokens \
             --service-account-issuer=test --service-account-key-file=own.crt \
             --service-account-signing-key-file=own.key --service-cluster-ip-range=10.96.0.0/16 \
             --authorization-mode=RBAC"
        );
        plane.spawn(needs::path("kube-apiserver"), &flags);
        until("the API server", || plane.curl("GET", "/readyz", None));
        // As under kubeadm, each controller has its own account.
        plane.spawn(
            needs::path("kube-controller-manager"),
            "--kubeconfig=manager --secure-port=0 --leader-elect=false \
             --use-service-account-credentials --controllers=statefulset,disruption,serviceaccount",
        );
        plane
    }

    fn write_files(&self) {
        let dir = self.dir.path();
        let args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=test \
                    -addext subjectAltName=IP:127.0.0.1 -keyout own.key -out own.crt";
        assert!(self.command(needs::path("openssl"), args).output().unwrap().status.success());
        fs::write(dir.join("tokens"), TOKENS).unwrap();
        for user in ["admin", "manager"] {
            let cluster = json!({"server": self.url, "certificate-authority": self.ca});
            let config = json!({
                "clusters": [{"name": "test", "cluster": cluster}],
                "users": [{"name": "test", "user": {"token": user}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                "current-context": "test",
            });
            fs::write(dir.join(user), config.to_string()).unwrap();
        }
        let chart = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("deploy/helm/quorate");
        for name in ["new", "old"] {
            copy_dir(&chart, &dir.join(name));
        }
        fs::remove_file(dir.join("old/templates/guard.yaml")).unwrap();
        let set = dir.join("old/templates/statefulset.yaml");
        let text = fs::read_to_string(&set).unwrap();
        fs::write(set, text.replace(r#"include "quorate.holdsPods" ."#, "false")).unwrap();
    }

    fn command(&self, program: PathBuf, args: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("HOME", self.dir.path()).current_dir(self.dir.path());
        command.args(args.split_whitespace());
        command
    }

    fn spawn(&mut self, program: PathBuf, args: &str) {
        let log = self.dir.path().join(format!("{}.log", self.processes.len()));
        self.processes.push(Process::spawn(self.command(program, args), &log));
    }

    /// The answer to a request that succeeds. A PATCH is a server-side apply.
    fn curl(&self, method: &str, path: &str, body: Option<&str>) -> Option<Value> {
        let args = format!("-sf --max-time 30 --oauth2-bearer admin -X {method}");
        let mut curl = self.command(needs::path("curl"), &args);
        curl.arg("--cacert").arg(&self.ca).arg(format!("{}{path}", self.url));
        if let Some(body) = body {
            let kind = if method == "PATCH" { "apply-patch+yaml" } else { "json" };
            curl.args(["-H", &format!("content-type: application/{kind}"), "--data-raw", body]);
        }
        let output = curl.output().unwrap();
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap_or_default())
    }
}

/// A release of three members, in a namespace of the same name. Its pods are `q-0` to `q-2`.
struct Release<'a>(&'a Plane, &'static str);

impl<'a> Release<'a> {
    fn install(plane: &'a Plane, name: &'static str, chart: &str) -> Self {
        let release = Release(plane, name);
        release.helm(&format!("install q {chart} --create-namespace"));
        (0..3).for_each(|pod| release.set_ready(pod, true));
        release.wait_for_budget(3);
        release
    }

    fn helm(&self, args: &str) -> String {
        let values = if args.starts_with("uninstall") { "" } else { "--set fullnameOverride=q" };
        let args = format!("{args} {values} --kubeconfig=admin --namespace={}", self.1);
        let output = self.0.command(needs::path("helm"), &args).output().unwrap();
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Applies the StatefulSet as Argo CD does: rendered without a look at the cluster.
    fn sync(&self, values: &str) {
        let set = self.helm(&format!("template q ./new -s templates/statefulset.yaml {values}"));
        let path = self.path("apis/apps/v1", "statefulsets/q?fieldManager=helm&force=true");
        self.0.curl("PATCH", &path, Some(&set)).expect("the StatefulSet is applied");
    }

    fn path(&self, group: &str, object: &str) -> String {
        format!("/{group}/namespaces/{}/{object}", self.1)
    }

    fn get(&self, group: &str, object: &str) -> Value {
        self.0.curl("GET", &self.path(group, object), None).unwrap_or_default()
    }

    fn pod(&self, pod: usize) -> Value {
        self.get("api/v1", &format!("pods/q-{pod}"))
    }

    /// A pod without a node ends at once.
    fn delete(&self, pod: usize) {
        self.0.curl("DELETE", &self.path("api/v1", &format!("pods/q-{pod}")), None).unwrap();
    }

    fn set_ready(&self, pod: usize, is_ready: bool) {
        let path = self.path("api/v1", &format!("pods/q-{pod}/status"));
        // The time is long ago, so that `minReadySeconds` has passed.
        let (status, since) = (if is_ready { "True" } else { "False" }, "2020-01-01T00:00:00Z");
        let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": since});
        until(&path, || {
            let mut pod = self.pod(pod);
            pod["status"] = json!({"phase": "Running", "conditions": [ready]});
            self.0.curl("PUT", &path, Some(&pod.to_string()))
        });
    }

    fn wait_for_budget(&self, healthy: u64) {
        until("the controllers to count the ready pods", || {
            let budget = self.get("apis/policy/v1", "poddisruptionbudgets/q");
            let set = self.get("apis/apps/v1", "statefulsets/q");
            let counts = [&budget["status"]["currentHealthy"], &set["status"]["readyReplicas"]];
            (counts == [healthy, healthy]).then_some(())
        });
    }

    fn fail(&self, pod: usize) {
        self.set_ready(pod, false);
        self.wait_for_budget(2);
    }

    /// The image tag of each pod, or nothing for a pod that is missing.
    fn tags(&self) -> [String; 3] {
        [0, 1, 2].map(|pod| {
            let pod = self.pod(pod);
            let image = pod["spec"]["containers"][0]["image"].as_str().unwrap_or_default();
            image.trim_start_matches("quorate:").replace(env!("CARGO_PKG_VERSION"), "first")
        })
    }

    fn wait_for_tags(&self, tags: [&str; 3]) {
        launcher::wait_for(&format!("{tags:?} in {}", self.1), || {
            let found = self.tags();
            (found == tags)
                .then_some(())
                .ok_or_else(|| format!("{found:?}"))
                .inspect_err(|_| pause())
        });
    }

    /// Waits until the guard has refused to delete `pod`.
    fn wait_for_refusal(&self, pod: usize) {
        until(&format!("the refusal to delete pod {pod} in {}", self.1), || {
            let set = self.get("apis/apps/v1", "statefulsets/q");
            let uid = set["metadata"]["uid"].as_str()?;
            let events =
                self.get("api/v1", &format!("events?fieldSelector=involvedObject.uid={uid}"));
            let mut texts = events["items"].as_array()?.iter().map(|it| it["message"].to_string());
            texts.find(|text| text.contains(REFUSAL) && text.contains(&format!("q-{pod}")))
        });
    }

    /// Waits until the controller has acted on the newest StatefulSet.
    fn wait_for_controller(&self) {
        until("the controller", || {
            let set = self.get("apis/apps/v1", "statefulsets/q");
            (set["status"]["observedGeneration"] == set["metadata"]["generation"]).then_some(())
        });
    }
}

#[test]
fn an_upgrade_beside_an_unready_member_keeps_the_quorum() {
    needs::require!(
        Slow,
        KubeApiserver,
        Program("kube-controller-manager"),
        Program("helm"),
        Curl,
        Openssl
    );
    let plane = Plane::start();
    the_guard_holds_an_upgrade(&plane);
    // Meanwhile no release has a guard, which must not blind the next one.
    the_old_chart_stops_a_second_member(&plane);
    a_sync_goes_on_when_the_member_is_back(&plane);
    the_upgrade_that_brings_the_guard_replaces_no_pod(&plane);
}

fn the_guard_holds_an_upgrade(plane: &Plane) {
    let release = Release::install(plane, "guarded", "./new");
    release.fail(0);
    release.helm("upgrade q ./new --set image.tag=a");
    release.wait_for_refusal(2);
    assert_eq!(release.tags(), ["first"; 3]);
    release.helm("uninstall q");
    (0..3).for_each(|pod| release.delete(pod));
}

fn a_sync_goes_on_when_the_member_is_back(plane: &Plane) {
    let release = Release::install(plane, "guarded", "./new");
    release.fail(0);
    release.sync("--set image.tag=a");
    release.wait_for_refusal(2);
    assert_eq!(release.tags(), ["first"; 3]);

    // The unready member gets its fix first, and then the update goes on by itself.
    release.delete(0);
    release.wait_for_tags(["a", "first", "first"]);
    release.set_ready(0, true);
    release.wait_for_tags(["a", "first", "a"]);

    // A member fails in the middle of the update.
    release.set_ready(0, false);
    release.wait_for_budget(1);
    release.set_ready(2, true);
    release.wait_for_refusal(1);
    assert_eq!(release.tags(), ["a", "first", "a"]);
    release.set_ready(0, true);
    release.wait_for_tags(["a"; 3]);
    release.set_ready(1, true);

    // A bad image stops at the first pod, and the next upgrade replaces that pod.
    release.helm("upgrade q ./new --set image.tag=bad");
    release.wait_for_tags(["a", "a", "bad"]);
    release.helm("upgrade q ./new --set image.tag=a");
    release.wait_for_tags(["a"; 3]);

    // The recovery stops even ready members beside an unready one.
    release.wait_for_budget(2);
    release.helm("upgrade q ./new --set image.tag=b,recoverFrom=q-2");
    release.wait_for_tags(["", "", "b"]);
    release.set_ready(2, true);
    release.helm("upgrade q ./new --set image.tag=c");
    release.delete(2);
    release.wait_for_tags(["c"; 3]);
}

/// The control.
fn the_old_chart_stops_a_second_member(plane: &Plane) {
    let release = Release::install(plane, "control", "./old");
    release.fail(0);
    release.helm("upgrade q ./old --set image.tag=a");
    release.wait_for_tags(["first", "first", "a"]);
    release.wait_for_budget(1);
}

fn the_upgrade_that_brings_the_guard_replaces_no_pod(plane: &Plane) {
    let release = Release::install(plane, "earlier", "./old");
    release.fail(0);
    assert!(release.helm("upgrade q ./new --set image.tag=a").contains("replaces no pod"));
    release.wait_for_controller();
    assert_eq!(release.tags(), ["first"; 3]);
    release.delete(0);
    release.wait_for_tags(["a", "first", "first"]);

    // The same holds for an account that cannot create the guard.
    let notes = release.helm("upgrade q ./new --set image.tag=a,pdb.guardUpdates=false");
    assert!(notes.contains("replaces no pod"), "{notes}");
    release.set_ready(0, true);
    release.wait_for_budget(3);
    release.helm("upgrade q ./new --set image.tag=a,pdb.guardUpdates=true");
    release.wait_for_tags(["a", "first", "a"]);
}
