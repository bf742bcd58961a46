//! Caches connections to members between requests, because a handshake and a login for each poll
//! would load the cluster.

use std::time::{Duration, Instant};

use http::{HeaderValue, Method};
use parking_lot::Mutex;
use quorate_client::{Client, Connection, Dialer, Endpoint, Options, TlsError, v2};

use crate::Id;
use crate::traffic::Traffic;

const CLIENTS_MAX: usize = 64;
/// A client is replaced at this age, so that a renewed certificate of its server is seen.
const AGE_MAX: Duration = Duration::from_secs(300);
/// A learner's token is renewed at this age, because a learner that received a raft snapshot knows
/// no earlier simple token.
const LEARNER_TOKEN_AGE_MAX: Duration = Duration::from_secs(10);

/// A single server.
#[derive(Clone)]
pub struct Server {
    pub client: Client,
    pub metrics: MetricsPage,
}

/// Where a server's `/metrics` comes from.
#[derive(Clone)]
pub enum MetricsPage {
    /// The server is this process.
    Own(fn() -> String),
    Http(v2::Client),
}

impl MetricsPage {
    pub(crate) async fn read(&self) -> Result<String, String> {
        match self {
            MetricsPage::Own(render) => Ok(render()),
            MetricsPage::Http(client) => {
                let reply = client.send(&v2::Request::new(Method::GET, "/metrics")).await;
                let reply = reply.and_then(v2::Reply::accepted).map_err(|why| why.to_string())?;
                Ok(String::from_utf8_lossy(&reply.body).into_owned())
            }
        }
    }
}

/// A cache of clients, keyed by token and endpoints.
pub struct Connections {
    dialer: Dialer,
    /// For a single endpoint. A client with several fares better if a member that is not ready
    /// stays silent.
    status_dialer: Dialer,
    http: v2::Client,
    /// The oldest first.
    kept: Mutex<Vec<Kept>>,
    /// Additional URLs, each of which serves some member's metrics.
    metrics_urls: Vec<Endpoint>,
    learner_token: Mutex<Option<(Instant, HeaderValue)>>,
    pub(crate) traffic: Mutex<Traffic>,
}

struct Kept {
    token: Option<HeaderValue>,
    client: Client,
    since: Instant,
}

impl Connections {
    /// # Errors
    /// If a TLS file is invalid.
    pub fn new(options: Options) -> Result<Self, TlsError> {
        let http = v2::Options {
            security: options.security.clone(),
            call_timeout: None,
            ..v2::Options::default()
        };
        // Only this client's TLS settings are used: each server gets a copy with its own endpoint.
        let unused = "localhost:0".parse().expect("a valid endpoint");
        let http = v2::Client::for_status(&http, vec![unused])?;
        Ok(Connections {
            dialer: Dialer::new(options.clone())?,
            status_dialer: Dialer::for_status(options)?,
            http,
            kept: Mutex::default(),
            metrics_urls: Vec::new(),
            learner_token: Mutex::default(),
            traffic: Mutex::default(),
        })
    }

    pub(crate) fn with_metrics_urls(self, metrics_urls: Vec<Endpoint>) -> Self {
        Connections { metrics_urls, ..self }
    }

    pub(crate) fn metrics_pages(&self) -> Vec<MetricsPage> {
        self.metrics_urls.iter().map(|url| self.metrics_page(url)).collect()
    }

    fn metrics_page(&self, endpoint: &Endpoint) -> MetricsPage {
        MetricsPage::Http(self.http.with_endpoints(vec![endpoint.clone()]))
    }

    /// Returns the ID of the cluster whose member answers at a peer URL.
    pub(crate) async fn cluster_at_peer_url(&self, url: Endpoint) -> Option<Id> {
        let client = self.http.with_endpoints(vec![url]);
        let reply = client.send(&v2::Request::new(Method::GET, "/members")).await.ok()?;
        Id::parse(reply.headers.get("X-Etcd-Cluster-ID")?.to_str().ok()?)
    }

    /// Logs in at `voter` to get a token for learners, which do not accept logins. Returns `None`
    /// without a password.
    pub(crate) async fn token_for_learners(&self, voter: &Endpoint) -> Option<HeaderValue> {
        self.dialer.options().credentials.as_ref()?;
        let kept = self.learner_token.lock().clone();
        if let Some((_, token)) = kept.filter(|(since, _)| since.elapsed() < LEARNER_TOKEN_AGE_MAX)
        {
            return Some(token);
        }
        let token = Connection::open(&self.dialer, voter.clone()).await.ok()?.token()?;
        *self.learner_token.lock() = Some((Instant::now(), token.clone()));
        Some(token)
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns a client that authenticates with `token`, or else with the credentials in the
    /// options.
    pub(crate) fn client(&self, token: Option<&HeaderValue>, endpoints: &[Endpoint]) -> Client {
        let mut kept = self.kept.lock();
        kept.retain(|kept| kept.since.elapsed() < AGE_MAX);
        let fits = |it: &&Kept| it.token.as_ref() == token && it.client.endpoints().eq(endpoints);
        if let Some(found) = kept.iter().find(fits) {
            return found.client.clone();
        }
        if kept.len() == CLIENTS_MAX {
            kept.remove(0);
        }
        let dialer = if endpoints.len() == 1 { &self.status_dialer } else { &self.dialer };
        let dialer = match token {
            Some(token) => dialer.with_token(token.clone()),
            None => dialer.clone(),
        };
        let client = Client::new(dialer, endpoints.to_vec());
        kept.push(Kept { token: token.cloned(), client: client.clone(), since: Instant::now() });
        client
    }

    pub(crate) fn server(&self, token: Option<&HeaderValue>, endpoint: &Endpoint) -> Server {
        Server {
            client: self.client(token, std::slice::from_ref(endpoint)),
            metrics: self.metrics_page(endpoint),
        }
    }
}
