//! `--founding-record`: a Kubernetes ConfigMap that says that the cluster has been founded.
//!
//! A member without a WAL founds no cluster if the record exists. A member without client data
//! serves only once the record names its cluster. So the record precedes the first write, and
//! outlives all volumes. A member with client data never waits for Kubernetes' API.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_config::Config;
use quorate_core::types::ClusterId;
use quorate_server::bootstrap::join::others;
use quorate_server::peer::client::Dialer;
use quorate_server::peer::cluster_info;
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::logging::with_causes;
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};

/// Where a pod has the token of its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const KEY: &str = "cluster-id";
const TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);
const LOG_EVERY: Duration = Duration::from_secs(60);

pub(super) struct FoundingRecord {
    name: String,
}

/// What a write does to the record of another cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Other {
    Keep,
    Replace,
}

/// Why a call to Kubernetes has failed.
enum Failure {
    /// A file of the account is missing or empty, or Kubernetes does not accept the token.
    Token(String),
    Api(String),
}

impl Failure {
    fn log(&self, configmap: &str) {
        let (error, hint) = match self {
            Failure::Token(error) => (
                error,
                "the pod has no valid token, and Kubernetes does not renew that of the chart. If \
                 this lasts, delete the Secret that has this ConfigMap's name, and let an upgrade \
                 or a sync create it again. Until then, a member without data waits",
            ),
            Failure::Api(error) => (
                error,
                "the pod has to reach Kubernetes' API, with the rights to get, create and patch \
                 this ConfigMap. Until then, a member without data waits",
            ),
        };
        tracing::warn!(configmap, error = error.as_str(), hint, "cannot use the founding record");
    }
}

impl FoundingRecord {
    pub(super) fn of(config: &Config) -> Option<Self> {
        let name = &config.founding_record;
        (!name.is_empty()).then(|| FoundingRecord { name: name.clone() })
    }

    /// Returns whether a member without a WAL may found a cluster. Waits for Kubernetes' API,
    /// unless a peer shows that it may not.
    pub(super) async fn allows_founding(&self, config: &Config, dialer: &Dialer) -> bool {
        let cluster = if let Some(cluster) = served_cluster(config, dialer).await {
            // The members of an earlier release have written no record. A failure must not delay a
            // repair, and the next start tries again.
            self.write(cluster, Other::Keep).await.ok();
            cluster.to_string()
        } else if let Some(recorded) = self.retry(async || self.read().await).await {
            recorded
        } else {
            return true;
        };
        tracing::warn!(
            "cluster-id" = cluster,
            configmap = self.name,
            hint = "a new member has to be added first. If a majority of the volumes is lost, or \
                    all, see \"Helm\" in deploy/README.md. Only to begin again without any data, \
                    delete this ConfigMap",
            "the cluster has been founded, so this member can only join it"
        );
        false
    }

    /// Records `cluster`, which has no client data yet. Waits for Kubernetes' API.
    ///
    /// # Errors
    /// If another cluster is recorded.
    pub(super) async fn claim(&self, cluster: ClusterId) -> Result<(), String> {
        if self.retry(async || self.write(cluster, Other::Keep).await).await {
            return Ok(());
        }
        Err(format!(
            "this member belongs to the empty cluster {cluster}, but the ConfigMap {} records \
             another one. To join that one, delete this member's volume, and add the member. If \
             that one is gone, delete the ConfigMap",
            self.name
        ))
    }

    /// Records `cluster`, which has client data. It may have been restored under a new ID.
    pub(super) async fn renew(self, cluster: ClusterId) {
        self.retry(async || self.write(cluster, Other::Replace).await).await;
    }

    async fn retry<T>(&self, call: impl AsyncFn() -> Result<T, Failure>) -> T {
        let (log, mut pause) = (Seldom::every(LOG_EVERY), PAUSE_MIN);
        loop {
            match call().await {
                Ok(answer) => return answer,
                Err(failure) if log.is_due() => failure.log(&self.name),
                Err(_) => {}
            }
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Returns the ID of the recorded cluster.
    async fn read(&self) -> Result<Option<String>, Failure> {
        match self.call(Method::GET, "", String::new()).await? {
            (StatusCode::OK, map) if map["kind"] == "ConfigMap" => {
                Ok(map["data"][KEY].as_str().map(str::to_owned))
            }
            // A proxy in front of the API answers 404 for other reasons.
            (StatusCode::NOT_FOUND, status) if status["details"]["kind"] == "configmaps" => {
                Ok(None)
            }
            (code, status) => Err(refusal(code, &status)),
        }
    }

    /// Returns whether the record names `cluster` now.
    async fn write(&self, cluster: ClusterId, other: Other) -> Result<bool, Failure> {
        // Server-side apply refuses to change a field of another manager, so the first write wins.
        // Unlike a POST, it can be permitted for a single name.
        let query = format!("?fieldManager=quorate-{cluster}&force={}", other == Other::Replace);
        // It has no labels, because GitOps tools prune what has those of their release.
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": self.name},
            "data": {KEY: cluster.to_string()},
        });
        match self.call(Method::PATCH, &query, map.to_string()).await? {
            (StatusCode::OK | StatusCode::CREATED, map) if map["kind"] == "ConfigMap" => Ok(true),
            (StatusCode::CONFLICT, status)
                if status["details"]["causes"][0]["reason"] == "FieldManagerConflict" =>
            {
                Ok(false)
            }
            (code, status) => Err(refusal(code, &status)),
        }
    }

    /// Reads the account's files anew, because they change when their Secret is created again.
    async fn call(
        &self,
        method: Method,
        query: &str,
        body: String,
    ) -> Result<(StatusCode, Value), Failure> {
        let failed = |error: reqwest::Error| Failure::Api(with_causes(&error));
        let authorities = Certificate::from_pem_bundle(account("ca.crt")?.as_bytes());
        let client = Client::builder().no_proxy().timeout(TIMEOUT);
        let client = client.tls_certs_only(authorities.map_err(failed)?).build().map_err(failed)?;
        let (server, namespace) = (api_server().map_err(Failure::Api)?, account("namespace")?);
        let url = format!("{server}/api/v1/namespaces/{namespace}/configmaps/{}{query}", self.name);
        let request = client.request(method, url).bearer_auth(account("token")?);
        let request = request.header("content-type", "application/apply-patch+yaml").body(body);
        let response = request.send().await.map_err(failed)?;
        let code = response.status();
        let body = response.bytes().await.map_err(failed)?;
        Ok((code, serde_json::from_slice(&body).unwrap_or_default()))
    }
}

/// Returns the cluster of a listed peer, if one of its members has served.
async fn served_cluster(config: &Config, dialer: &Dialer) -> Option<ClusterId> {
    let urls = others(&config.cluster.initial, &config.member.name);
    let answers = join_all(urls.chunks(1).map(|url| cluster_info::cluster(dialer, url, false)));
    let mut answers = answers.await.into_iter().flatten();
    Some(answers.find(|it| it.members.iter().any(|member| !member.client_urls.is_empty()))?.id)
}

fn account(file: &str) -> Result<String, Failure> {
    let path = Path::new(ACCOUNT).join(file);
    match std::fs::read_to_string(&path) {
        Ok(text) if text.trim().is_empty() => {
            Err(Failure::Token(format!("{} is empty", path.display())))
        }
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(Failure::Token(format!("cannot read {}: {error}", path.display()))),
    }
}

fn api_server() -> Result<String, String> {
    let variable = |name| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    Ok(if host.contains(':') {
        format!("https://[{host}]:{port}")
    } else {
        format!("https://{host}:{port}")
    })
}

fn refusal(code: StatusCode, status: &Value) -> Failure {
    let message = status["message"].as_str().unwrap_or("no message");
    let error = format!("Kubernetes answers {code}: {message}");
    if code == StatusCode::UNAUTHORIZED { Failure::Token(error) } else { Failure::Api(error) }
}
