//! The cluster that a command's flags name, and what the command can ask of it.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::HeaderValue;
use quorate_client::{Endpoint, Options, TlsError};
use serde_json::Value;

use crate::error::{Code, Error};
use crate::{
    Access, Answering, Cluster, Connections, Mode, Peers, doctor, leader, limits, settled, survey,
};

/// The cluster that the command's flags name.
pub struct Target {
    connections: Arc<Connections>,
    endpoints: Vec<Endpoint>,
    user: Option<String>,
}

/// The error when no endpoint returned a member list.
#[derive(Debug)]
pub struct NoSurvey {
    pub message: String,
    pub hint: Option<String>,
    /// Whether the credentials were rejected, in which case retrying does not help.
    pub is_denied: bool,
    /// Whether the endpoints lead to a gRPC proxy, in which case it does not help either.
    pub is_proxy: bool,
}

impl Target {
    /// `metrics_urls` serve the metrics of members whose client URLs do not.
    ///
    /// # Errors
    /// If a TLS file is invalid.
    pub fn new(
        options: Options,
        endpoints: Vec<Endpoint>,
        metrics_urls: Vec<Endpoint>,
    ) -> Result<Self, TlsError> {
        let user = match (&options.credentials, options.headers.get("token")) {
            (Some(credentials), _) => Some(credentials.name().to_owned()),
            (None, Some(token)) => user_of_jwt(token),
            (None, None) => options.security.common_name(),
        };
        let connections = Arc::new(Connections::new(options)?.with_metrics_urls(metrics_urls));
        Ok(Target { connections, endpoints, user })
    }

    pub fn options(&self) -> &Options {
        self.connections.dialer().options()
    }

    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// A client with the credentials of the flags.
    pub fn client(&self) -> quorate_client::Client {
        self.connections.client(None, &self.endpoints)
    }

    /// A client of other endpoints, with the same credentials.
    pub fn client_of(&self, endpoints: &[Endpoint]) -> quorate_client::Client {
        self.connections.client(None, endpoints)
    }

    /// Surveys all members. `patience` is the timeout of each call, and `grace` is how long members
    /// may disagree.
    ///
    /// # Errors
    /// If no endpoint lists the members.
    pub async fn survey(&self, patience: Duration, grace: Duration) -> Result<Cluster, NoSurvey> {
        let found = settled(&Access { patience, ..self.access(None) }, grace).await;
        found.map(|(_, cluster)| cluster).map_err(no_survey)
    }

    /// Surveys all members once, after `pause`. The answers of `earlier` are timed from now on.
    ///
    /// # Errors
    /// If no endpoint lists the members.
    pub async fn survey_after(
        &self,
        earlier: &Answering,
        pause: Duration,
        patience: Duration,
    ) -> Result<Cluster, NoSurvey> {
        let found = survey::after(&Access { patience, ..self.access(None) }, earlier, pause).await;
        found.map(|(_, cluster)| cluster).map_err(no_survey)
    }

    /// Returns the user's name, if it is known.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Sends `request` to every member. `listing` is the timeout for listing the members, and
    /// `patience` the timeout for each member's response.
    ///
    /// # Errors
    /// If no endpoint lists the members.
    pub async fn ask_all<Q: prost::Message, R: limits::FromMember>(
        &self,
        method: quorate_client::Method<Q, R>,
        request: &Q,
        listing: Duration,
        patience: Duration,
    ) -> Result<Vec<limits::Answer<R>>, NoSurvey> {
        let access = Access { patience: listing, ..self.access(None) };
        limits::list_and_ask(access, method, request, patience).await.map_err(no_survey)
    }

    /// Whether members answer, but have no leader. This needs no login.
    pub async fn is_leaderless(&self) -> bool {
        leader::is_leaderless(&self.access(None)).await
    }

    /// Diagnoses the cluster. `patience` is the timeout of each call to a member.
    pub async fn examine(&self, patience: Duration, checks: doctor::Checks) -> doctor::Report {
        doctor::examine(Access { patience, ..self.access(None) }, checks).await
    }

    /// Returns the access with `token`, or else with the credentials of the flags.
    pub fn access(&self, token: Option<HeaderValue>) -> Access {
        let Target { connections, endpoints, user } = self;
        let dialer = connections.dialer();
        let needs_tls = endpoints.iter().all(|endpoint| dialer.speaks_tls(endpoint));
        Access {
            mode: Mode::Command,
            client: connections.client(token.as_ref(), endpoints),
            servers: endpoints.iter().map(|at| connections.server(token.as_ref(), at)).collect(),
            peers: Ok(Peers { connections: connections.clone(), needs_tls }),
            patience: dialer.options().dial_timeout,
            token,
            user: user.clone(),
            serializable: false,
        }
    }
}

fn no_survey(error: Error) -> NoSurvey {
    let is_denied = matches!(error.code, Code::Login | Code::Denied);
    NoSurvey { is_denied, is_proxy: error.is_from_proxy, message: error.message, hint: error.hint }
}

/// Returns the user name in a JWT. The token is not verified, so the name is only for display.
pub fn user_of_jwt(token: &HeaderValue) -> Option<String> {
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.to_str().ok()?.split('.').nth(1)?).ok()?;
    Some(serde_json::from_slice::<Value>(&claims).ok()?["username"].as_str()?.to_owned())
}
