//! Renders the Helm chart with Helm, and checks the result.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::kit::ports::free_listener;
use crate::kit::process::{copy_dir, files};

/// A further template, by which Helm itself converts the objects of the `TEMPLATES` to JSON.
const AS_JSON: &str = r#"
{{- $objects := list }}
{{- range list TEMPLATES }}
{{- range include (printf "%s/%s" $.Template.BasePath .) $ | splitList "\n---\n" }}
{{- $objects = append $objects (fromYaml .) }}
{{- end }}
{{- end }}
# objects: {{ toJson $objects }}
"#;

/// The objects of the release `prod`.
pub struct Release(Vec<Value>);

impl Release {
    /// Runs `helm template`. The error is Helm's message.
    pub fn render(values: &Value, args: &[&str]) -> Result<Release, String> {
        Self::render_changed(values, args, |_| {})
    }

    /// Renders a copy of the chart, after `change` has worked on its folder.
    fn render_changed(values: &Value, args: &[&str], change: fn(&Path)) -> Result<Release, String> {
        let dir = tempfile::tempdir().unwrap();
        let chart = dir.path().join("chart");
        copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/helm/quorate"), &chart);
        change(&chart);
        let files = fs::read_dir(chart.join("templates")).unwrap();
        let mut templates: Vec<String> = files
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.ends_with(".yaml"))
            .map(|name| format!("{name:?}"))
            .collect();
        templates.sort();
        let as_json = AS_JSON.replace("TEMPLATES", &templates.join(" "));
        fs::write(chart.join("templates/json.yaml"), as_json).unwrap();
        fs::write(dir.path().join("values.json"), values.to_string()).unwrap();
        let mut helm = Command::new(needs::path("helm"));
        // Helm must not find the user's cluster.
        helm.env_clear().env("HOME", dir.path()).current_dir(dir.path());
        helm.args(["template", "prod", "./chart", "--values=values.json", "--kube-version=1.33.0"]);
        let output = helm.args(args).output().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8(output.stderr).unwrap());
        }
        let text = String::from_utf8(output.stdout).unwrap();
        let objects = text.lines().find_map(|line| line.strip_prefix("# objects: ")).unwrap();
        Ok(Release(serde_json::from_str(objects).unwrap()))
    }

    fn of(values: Value) -> Release {
        Self::render(&values, &[]).unwrap()
    }

    fn set(values: &str) -> Release {
        Self::render(&json!({}), &["--set", values]).unwrap()
    }

    pub fn object(&self, kind: &str) -> &Value {
        self.0.iter().find(|object| object["kind"] == kind).unwrap_or_else(|| panic!("no {kind}"))
    }

    pub fn pod(&self) -> &Value {
        &self.object("StatefulSet")["spec"]["template"]
    }

    fn claim(&self) -> &Value {
        &self.object("StatefulSet")["spec"]["volumeClaimTemplates"][0]["spec"]
    }

    fn container(&self) -> &Value {
        &self.pod()["spec"]["containers"][0]
    }

    fn variable(&self, name: &str) -> &Value {
        let mut variables = self.container()["env"].as_array().unwrap().iter();
        variables.find(|variable| variable["name"] == name).unwrap_or(&Value::Null)
    }

    /// Checks that all objects select by `labels`, and that the pods have them.
    fn assert_selects(&self, labels: &Value) {
        for kind in ["StatefulSet", "PodDisruptionBudget"] {
            assert_eq!(&self.object(kind)["spec"]["selector"]["matchLabels"], labels, "{kind}");
        }
        let services = self.0.iter().filter(|object| object["kind"] == "Service");
        let selectors: Vec<_> = services.map(|service| &service["spec"]["selector"]).collect();
        assert_eq!(selectors, [labels, labels]);
        for (name, value) in labels.as_object().unwrap() {
            assert_eq!(&self.pod()["metadata"]["labels"][name], value);
        }
    }
}

/// The selector of Bitnami's chart before version 9.
fn old_selector() -> Value {
    json!({"app.kubernetes.io/name": "etcd", "app.kubernetes.io/instance": "prod"})
}

#[test]
fn names_selectors_and_volumes_can_be_those_of_bitnamis_chart() {
    needs::require!(Program("helm"));
    let release = Release::set(
        "nameOverride=etcd,persistence.selector.matchLabels.a=b,global.defaultStorageClass=ssd",
    );
    let mut selector = old_selector();
    selector["app.kubernetes.io/component"] = "etcd".into();
    release.assert_selects(&selector);
    let set = release.object("StatefulSet");
    assert_eq!(set["metadata"]["name"], "prod-etcd");
    assert_eq!(set["spec"]["serviceName"], "prod-etcd-headless");
    assert_eq!(release.claim()["selector"], json!({"matchLabels": {"a": "b"}}));
    assert_eq!(release.claim()["storageClassName"], "ssd");

    let old = Release::of(json!({"nameOverride": "etcd", "selectorLabels": old_selector()}));
    old.assert_selects(&old_selector());
}

#[tokio::test]
async fn an_upgrade_keeps_the_selector_and_the_size_of_the_volumes() {
    needs::require!(Program("helm"));
    const ADMISSION: &str = "admissionregistration.k8s.io";
    let resources = |version: &str, kinds: &[&str]| {
        let resource = |kind: &&str| json!({"name": kind.to_lowercase() + "s", "kind": kind, "namespaced": true});
        let resources: Vec<Value> = kinds.iter().map(resource).collect();
        json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources})
    };
    let groups = ["apps", "policy", "rbac.authorization.k8s.io", ADMISSION].map(|name| {
json!({"name": name, "versions": [{"groupVersion": format!("{name}/v1"), "version": "v1"}]})
});
    let claim = json!({"metadata": {"name": "data"}, "spec": {"resources": {"requests": {"storage": "8Gi"}}}});
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet",
        "spec": {"selector": {"matchLabels": old_selector()}, "volumeClaimTemplates": [claim]},
    });
    let page = |body: Value| {
        axum::routing::get(([("content-type", "application/json")], body.to_string()))
    };
    let api = axum::Router::new()
        .route("/version", page(json!({"gitVersion": "v1.33.0"})))
        .route("/api", page(json!({"versions": ["v1"]})))
        .route(
            "/api/v1",
            page(resources("v1", &["Service", "ConfigMap", "ServiceAccount", "Secret"])),
        )
        .route(
            "/apis/rbac.authorization.k8s.io/v1",
            page(resources("rbac.authorization.k8s.io/v1", &["Role", "RoleBinding"])),
        )
        .route(
            &format!("/apis/{ADMISSION}/v1"),
            page(resources(
                &format!("{ADMISSION}/v1"),
                &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
            )),
        )
        .route("/apis", page(json!({"groups": groups})))
        .route("/apis/policy/v1", page(resources("policy/v1", &["PodDisruptionBudget"])))
        .route("/apis/apps/v1", page(resources("apps/v1", &["StatefulSet"])))
        .route("/apis/apps/v1/namespaces/default/statefulsets/prod-etcd", page(set));
    let listener = free_listener();
    listener.set_nonblocking(true).unwrap();
    let server = format!("--kube-apiserver=http://{}", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), api).into_future(),
    );

    let render = move || {
        let args = ["--dry-run=server", "--is-upgrade", "--disable-openapi-validation", &server];
        Release::render(&json!({"nameOverride": "etcd", "global": {"storageClass": "ssd"}}), &args)
    };
    let release = tokio::task::spawn_blocking(render).await.unwrap().unwrap();
    release.assert_selects(&old_selector());
    assert_eq!(release.claim()["resources"]["requests"]["storage"], "8Gi");
    assert!(release.claim()["storageClassName"].is_null());
}

#[test]
fn security_contexts_can_be_left_to_the_platform() {
    needs::require!(Program("helm"));
    let contexts = |release: Release| {
        [&release.pod()["spec"], release.container()].map(|of| of["securityContext"].clone())
    };
    let [pod, container] = contexts(Release::of(json!({})));
    assert_eq!(pod, json!({"fsGroup": 1001, "fsGroupChangePolicy": "OnRootMismatch"}));
    assert!(container["runAsUser"] == 1001 && container["enabled"].is_null(), "{container}");

    let off =
        Release::set("podSecurityContext.enabled=false,containerSecurityContext.enabled=false");
    assert_eq!(contexts(off), [Value::Null, Value::Null]);

    let openshift = Release::render(&json!({}), &["--api-versions=security.openshift.io/v1"]);
    let [pod, container] = contexts(openshift.unwrap());
    assert_eq!(pod, json!({"fsGroupChangePolicy": "OnRootMismatch"}));
    assert!(container["runAsUser"].is_null() && container["runAsNonRoot"] == true, "{container}");
}

#[test]
fn values_may_have_templates_and_the_variables_of_the_pod() {
    needs::require!(Program("helm"));
    let name = "{{ .Release.Name }}";
    let release = Release::of(json!({
        "extraEnvVars": [{"name": "A", "value": format!("{name}-$(MY_POD_IP)")}],
        "podLabels": {"a": name},
        "nodeSelector": format!("a: {name}"),
        "auth": {"peer": {"secureTransport": true, "existingSecret": name}},
        "autoCompactionRetention": 1_000_000,
    }));
    // Kubernetes expands only variables that come earlier.
    let last = release.container()["env"].as_array().unwrap().last().unwrap();
    assert_eq!(last["value"], "prod-$(MY_POD_IP)");
    for (name, field) in [("MY_POD_NAME", "metadata.name"), ("MY_POD_IP", "status.podIP")] {
        assert_eq!(release.variable(name)["valueFrom"]["fieldRef"]["fieldPath"], field);
    }
    assert_eq!(release.pod()["metadata"]["labels"]["a"], "prod");
    assert_eq!(release.pod()["spec"]["nodeSelector"]["a"], "prod");
    assert_eq!(release.pod()["spec"]["volumes"][0]["secret"]["secretName"], "prod");
    assert_eq!(release.variable("ETCD_AUTO_COMPACTION_RETENTION")["value"], "1000000");
}

#[test]
fn the_image_is_pulled_only_from_where_the_user_says() {
    needs::require!(Program("helm"));
    for (values, image, policy) in [
        ("", "quorate:v", "Never"),
        ("image.pullPolicy=Always", "quorate:v", "Always"),
        ("image.registry=a.test", "a.test/quorate:v", "IfNotPresent"),
        ("image.registry=a.test,global.imageRegistry=b.test", "b.test/quorate:v", "IfNotPresent"),
        ("image.repository=a.test/q,image.digest=sha256:0", "a.test/q@sha256:0", "IfNotPresent"),
    ] {
        let release = Release::set(&format!("image.tag=v,{values}"));
        assert_eq!(release.container()["image"], image);
        assert_eq!(release.container()["imagePullPolicy"], policy, "{values}");
    }
    let release = Release::set("global.imagePullSecrets[0].name=a,image.pullSecrets={b}");
    assert_eq!(release.pod()["spec"]["imagePullSecrets"], json!([{"name": "a"}, {"name": "b"}]));
}

#[test]
fn a_security_value_without_effect_is_refused_by_name() {
    needs::require!(Program("helm"));
    for value in [
        "auth.rbac.rootPassword=hunter2",
        "auth.rbac.create=true",
        "auth.rbac.existingSecret=s",
        "auth.rbac.allowNoneAuthentication=false",
        "auth.peer.useAutoTLS=true",
        "auth.client.enableAuthentication=true",
        "auth.client.securetransport=true",
        "auth.token.type=jwt",
        "auth.token.ttl=1m",
        "networkPolicy.enabled=true",
        "networkPolicy.allowExternal=false",
        "service.loadBalancerSourceRanges={10.0.0.0/8}",
        "existingConfigmap=c",
        "extraEnvVarsSecret=s",
        "extraEnvVars[0].name=ETCD_ROOT_PASSWORD,extraEnvVars[0].value=hunter2",
        "extraEnvVars[0].name=ALLOW_NONE_AUTHENTICATION,extraEnvVars[0].value=no",
        "serviceAccount.name=a",
        "runtimeClassName=sandbox",
        "metrics.podMonitor.scheme=https",
        "disasterRecovery.enabled=true",
    ] {
        let Err(error) = Release::render(&json!({}), &["--set", value]) else {
            panic!("{value} is ignored");
        };
        let name = value.split(['=', '[']).next().unwrap();
        assert!(error.contains(&format!("  {name}: ")) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_missing_feature_may_be_switched_off() {
    needs::require!(Program("helm"));
    let off = Release::of(json!({
        "auth": {
            "rbac": {"create": false, "allowNoneAuthentication": true, "rootPassword": ""},
            "peer": {"useAutoTLS": false},
            "token": {"type": "simple", "privateKey": {"existingSecret": "s"}},
        },
        "networkPolicy": {"enabled": false, "allowExternal": false},
        "sidecars": [],
    }));
    assert_eq!(off.0, Release::of(json!({})).0);
}

#[test]
fn mtls_and_signed_tokens_reach_the_member() {
    needs::require!(Program("helm"));
    let tls = json!({"secureTransport": true, "existingSecret": "s", "enableAuthentication": true});
    let token = json!({"type": "jwt", "ttl": "1m", "privateKey": {"existingSecret": "t"}});
    let release = Release::of(json!({"auth": {"client": tls, "peer": tls, "token": token}}));
    let jwt = "jwt,priv-key=/etc/quorate/token/jwt-token.pem,sign-method=RS256,ttl=1m";
    assert_eq!(release.variable("ETCD_AUTH_TOKEN")["value"], jwt);
    assert_eq!(release.pod()["spec"]["volumes"][2]["secret"]["secretName"], "t");
    for name in ["ETCD_CLIENT_CERT_AUTH", "ETCD_PEER_CLIENT_CERT_AUTH"] {
        assert_eq!(release.variable(name)["value"], "true");
    }
}

#[test]
fn the_backup_reaches_the_members_and_a_restore_goes_before_them() {
    needs::require!(Program("helm"));
    let plain = Release::of(json!({}));
    assert!(plain.variable("QUORATE_BACKUP_TO").is_null());
    assert!(plain.pod()["spec"]["initContainers"].is_null());

    let to = "s3://backups/prod?region=eu-west-1&profile=a";
    let flags = "--history 20261224-170000-1a2b3c4d --index 9  --bump-revision 1000000000 \
                 --new-history 20261225-170000-1a2b3c4d\n";
    let restore = json!({"flags": flags, "privateKeySecret": "key"});
    let backup = json!({"to": to, "retention": 0, "existingSecret": "s3", "restore": restore});
    let release = Release::of(json!({ "backup": backup }));
    assert_eq!(release.variable("QUORATE_BACKUP_TO")["value"], to);
    assert_eq!(release.variable("QUORATE_BACKUP_RETENTION")["value"], "0");
    let restore = &release.pod()["spec"]["initContainers"][0];
    for container in [release.container(), restore] {
        assert_eq!(container["envFrom"], json!([{"secretRef": {"name": "s3"}}]));
    }
    let words = ["command", "args"].map(|part| restore[part].as_array().unwrap().clone()).concat();
    let words: Vec<&str> = words.iter().map(|word| word.as_str().unwrap()).collect();
    quorate_utl::command().try_get_matches_from(&words[1..]).unwrap();
    for (flag, variable) in [
        ("initial-advertise-peer-urls", "ETCD_INITIAL_ADVERTISE_PEER_URLS"),
        ("data-dir", "ETCD_DATA_DIR"),
    ] {
        let value = release.variable(variable)["value"].as_str().unwrap();
        assert!(words.contains(&&*format!("--{flag}={value}")), "{flag} in {words:?}");
    }
    let members = release.object("ConfigMap")["data"]["initial-cluster"].as_str().unwrap();
    assert!(words.contains(&&*format!("--initial-cluster={members}")), "{words:?}");
    assert_eq!(restore["env"], release.container()["env"]);
    // Only the restore sees the private key.
    assert!(!release.container().to_string().contains("backup-key"));

    let shared = Release::set("backup.to=file:///backup/prod,backup.existingClaim=nfs");
    assert_eq!(shared.pod()["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"], "nfs");
    for (backup, named) in [
        (json!({"to": "file:///backup/prod"}), "backup.to:"),
        (json!({"to": "file:///var/lib/quorate/backup"}), "backup.to:"),
        (json!({"publicKey": "key"}), "needs backup.to"),
        (json!({"to": to, "publickey": "key"}), "backup.publickey:"),
        (json!({"to": to, "restore": {"flags": "--revision 5"}}), "backup.restore.flags:"),
        (
            json!({"to": to, "restore": {"flags": flags.split("--new").next()}}),
            "backup.restore.flags:",
        ),
        (json!({"to": "az://b?ca-file=/a", "caSecret": "ca"}), "backup.caSecret:"),
        (json!({"to": to, "publicKey": "k", "verify": {"schedule": "@daily"}}), "privateKeySecret"),
    ] {
        let error = Release::render(&json!({ "backup": backup }), &[]).err().unwrap();
        assert!(error.contains(named), "{error}");
    }
}

#[test]
fn the_pod_that_verifies_is_not_taken_for_a_member() {
    needs::require!(Program("helm"));
    let release = Release::of(json!({
        "backup": {"to": "az://backups", "caSecret": "ca", "verify": {"schedule": "@daily"}},
        "selectorLabels": {"app": "etcd"},
        "podLabels": {"app": "etcd", "team": "a"},
    }));
    let pod = &release.object("CronJob")["spec"]["jobTemplate"]["spec"]["template"];
    assert_eq!(
        pod["metadata"]["labels"],
        json!({"app.kubernetes.io/component": "backup-verify", "team": "a"})
    );
    assert_eq!(
        pod["spec"]["containers"][0]["args"][0],
        "--from=az://backups?ca-file=/etc/quorate/store/ca.crt"
    );
}

#[test]
fn the_initial_state_and_the_members_change_without_a_rolling_update() {
    needs::require!(Program("helm"));
    let (new, existing) =
        (Release::of(json!({})), Release::set("initialClusterState=existing,replicaCount=5"));
    assert_eq!(new.pod(), existing.pod());
    for (release, state) in [(new, "new"), (existing, "existing")] {
        let from = &release.variable("ETCD_INITIAL_CLUSTER_STATE")["valueFrom"]["configMapKeyRef"];
        let map = release.object("ConfigMap");
        assert_eq!(map["metadata"]["name"], from["name"]);
        assert_eq!(map["data"][from["key"].as_str().unwrap()], state);
    }
}

#[test]
fn no_manifest_has_the_founding_record_unless_there_are_no_volumes() {
    needs::require!(Program("helm"));
    const NAME: &str = "prod-quorate-founding";
    let record = |release: &Release| {
        let mut objects = release.0.iter();
        objects.find(|it| it["kind"] == "ConfigMap" && it["metadata"]["name"] == NAME).cloned()
    };
    // A release from before the record has no such value.
    for release in [Release::of(json!({})), Release::set("foundingRecord=null")] {
        assert_eq!(release.variable("QUORATE_FOUNDING_RECORD")["value"], NAME);
        assert_eq!(release.object("Role")["rules"][0]["resourceNames"], json!([NAME]));
        assert_eq!(release.pod()["spec"]["serviceAccountName"], "default");
        assert_eq!(record(&release), None);
        // The kubelet starts the pod without the token.
        assert_eq!(release.pod()["spec"]["volumes"][0]["secret"]["optional"], true);
    }
    assert!(record(&Release::set("persistence.enabled=false")).unwrap()["data"].is_null());
    let off = Release::set("foundingRecord=false");
    assert!(!json!(off.0).to_string().contains(NAME));
}

#[test]
fn only_the_named_pod_is_forced() {
    needs::require!(Program("helm"));
    let release = Release::set("recoverFrom=prod-quorate-2");
    let spec = &release.object("StatefulSet")["spec"];
    assert_eq!((&spec["replicas"], &spec["ordinals"]["start"]), (&json!(1), &json!(2)));
    assert_eq!(release.variable("ETCD_FORCE_NEW_CLUSTER")["value"], "true");
    assert!(release.variable("ETCD_FORCE_NEW_CLUSTER_BUMP_AMOUNT").is_null());
    assert!(Release::set("recoverFrom=").variable("ETCD_FORCE_NEW_CLUSTER").is_null());
    for wrong in ["recoverFrom=0", "recoverFrom=2", "recoverFrom=other-2"] {
        let error = Release::render(&json!({}), &["--set", wrong]).err().expect(wrong);
        assert!(error.contains("recoverFrom: it is the name of a pod"), "{error}");
    }
}

#[test]
fn an_extra_variable_replaces_that_of_the_chart() {
    needs::require!(Program("helm"));
    let own = Release::of(json!({})).container()["env"].as_array().unwrap().clone();
    let extra =
        ["ETCD_INITIAL_CLUSTER", "ETCD_LOG_LEVEL"].map(|it| json!({"name": it, "value": "a"}));
    let release = Release::of(json!({"extraEnvVars": [extra[0], own[0], extra[1]]}));
    assert_eq!(release.container()["env"][0]["name"], "MY_POD_NAME");
    let variables = release.container()["env"].as_array().unwrap();
    assert!(variables.len() == own.len() && variables.ends_with(&extra), "{variables:?}");
}

#[test]
fn limits_reach_the_members_and_change_without_a_rolling_update() {
    needs::require!(Program("helm"));
    let as_list =
        Release::of(json!({"limits": [{"name": "a", "prefix": "/a/", "max-keys": 5_000_000}]}));
    let as_file = Release::of(json!({"limits": "- name: a\n  prefix: /a/\n  max-keys: 5M\n"}));
    assert_eq!(as_list.pod(), as_file.pod());
    for release in [as_list, as_file] {
        let named = |all: &Value| {
            all.as_array().unwrap().iter().find(|it| it["name"] == "limits").unwrap().clone()
        };
        let name = &named(&release.pod()["spec"]["volumes"])["configMap"]["name"];
        let map = release.0.iter().find(|object| object["metadata"]["name"] == *name).unwrap();
        let folder = named(&release.container()["volumeMounts"])["mountPath"].clone();
        let path = release.variable("QUORATE_LIMITS_FILE")["value"].as_str().unwrap();
        let file = path.strip_prefix(folder.as_str().unwrap()).unwrap().trim_start_matches('/');
        let rules =
            quorate_config::limits::parse(map["data"][file].as_str().unwrap().as_bytes(), None);
        assert_eq!(Vec::from_iter(rules.unwrap()[0].limits().map(|(_, max)| max)), [5e6]);
    }
    assert!(Release::of(json!({})).variable("QUORATE_LIMITS_FILE").is_null());
}

#[test]
fn alerts_link_to_the_users_copy_of_the_runbook() {
    needs::require!(Program("helm"));
    let rule = json!({"enabled": true, "runbookUrl": "https://wiki.test/q"});
    let release = Release::of(json!({"metrics": {"prometheusRule": rule}}));
    let rules = release.object("PrometheusRule").to_string();
    assert!(
        rules.contains("\"https://wiki.test/q#quoratenospace\"") && !rules.contains("file:"),
        "{rules}"
    );
}

/// Flux drops symbolic links from a Git source.
#[test]
fn the_chart_has_no_links_and_fails_without_its_alerts() {
    needs::require!(Program("helm"));
    const RULES: &str = "files/quorate.rules.yml";
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/helm/quorate");
    for file in files(&chart).keys() {
        assert!(!chart.join(file).is_symlink(), "{} is a link", file.display());
    }
    let changes: [fn(&Path); 3] = [
        |chart| fs::remove_file(chart.join(RULES)).unwrap(),
        |chart| fs::write(chart.join(RULES), "").unwrap(),
        |chart| fs::write(chart.join(RULES), "../../../prometheus/quorate.rules.yml").unwrap(),
    ];
    let values = json!({"metrics": {"prometheusRule": {"enabled": true}}});
    for change in changes {
        let error = Release::render_changed(&values, &[], change).err().unwrap();
        assert!(error.contains("is missing or has no alerts"), "{error}");
    }
}

#[test]
fn only_the_guard_of_updates_needs_rights_beyond_the_namespace() {
    needs::require!(Program("helm"));
    let has_guard =
        |values| json!(Release::set(values).0).to_string().contains("ValidatingAdmissionPolicy");
    // A release from before the guard has no such value.
    assert!(has_guard("pdb.guardUpdates=null"));
    assert!(!has_guard("pdb.guardUpdates=false") && !has_guard("pdb.create=false"));
}

#[test]
fn without_a_memory_limit_the_budget_follows_the_request() {
    needs::require!(Program("helm"));
    const BUDGET: &str = "QUORATE_MEMORY_BUDGET_BYTES";
    let request = |memory: Value| json!({"resources": {"requests": {"memory": memory}}});
    for (values, budget) in [
        (json!({}), Some(128 << 20)),
        (request(json!("1.5Gi")), Some(384 << 20)),
        (request(json!("2G")), Some(500_000_000)),
        (request(json!(1 << 30)), Some(256 << 20)),
        (request(json!("100Mi")), Some(64 << 20)),
        (request(json!("{{ 16 }}Gi")), Some(1 << 30)),
        (json!({"resources": {"limits": {"memory": "2Gi"}}}), None),
        (json!({"resources": {"requests": null}}), None),
        (json!({"extraEnvVars": [{"name": BUDGET, "value": "0"}]}), Some(0)),
    ] {
        let expected = json!(budget.map(|bytes: u64| bytes.to_string()));
        assert_eq!(Release::of(values.clone()).variable(BUDGET)["value"], expected, "{values}");
    }
}

#[test]
fn the_default_volume_has_room_for_a_repair_at_the_default_quotas() {
    use quorate_core::repair::policy::{Need, repair_bytes};
    needs::require!(Program("helm"));
    let release = Release::of(json!({}));
    let size = release.claim()["resources"]["requests"]["storage"].as_str().unwrap();
    let gib: u64 = size.strip_suffix("Gi").unwrap().parse().unwrap();
    let (live, engine, wal) = (2 << 30, 4 << 30, 1 << 30);
    assert!(
        gib << 30
            >= 2 * engine
                + wal
                + repair_bytes(Need::Barrier, live, quorate_core::wal::SEGMENT_BYTES)
    );
    assert!(
        include_str!("../../docs/operations/setup.md")
            .contains(&format!(" {gib} GiB<!-- the chart's volume -->"))
    );
}
