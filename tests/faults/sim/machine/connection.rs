//! A simulated member's connection to its backup store.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_backup::keys::PublicKey;
use quorate_backup::store::{Listing, Store, StoreError};
use quorate_core::backup::upkeep::Thresholds;
use quorate_server::actors::backup::Destination;
use tokio::sync::{mpsc, oneshot};

#[derive(Hash)]
pub enum Call {
    Create(String),
    Get(String),
    List(String),
    Delete(Vec<String>),
}

/// The field that belongs to the call is set.
#[derive(Default)]
pub struct Answer {
    pub is_created: bool,
    pub object: Option<Bytes>,
    pub listing: Listing,
}

/// The process that makes a request.
#[derive(Clone, Copy)]
pub struct Caller {
    pub at: usize,
    pub has_restarted: bool,
}

pub struct Request {
    pub from: Caller,
    pub call: Call,
    pub object: Bytes,
    /// It is closed when the process ends.
    pub reply: oneshot::Sender<Answer>,
}

/// What a machine needs to reach the store.
#[derive(Clone)]
pub struct Target {
    pub requests: mpsc::UnboundedSender<Request>,
    pub key: Option<PublicKey>,
    pub thresholds: Thresholds,
}

impl Target {
    /// The store of a new process on the machine `at`.
    pub fn connect(&self, at: usize, has_restarted: bool) -> Destination {
        let store = Connection(Caller { at, has_restarted }, self.requests.clone());
        Destination { store: Arc::new(store), key: self.key.clone(), thresholds: self.thresholds }
    }
}

struct Connection(Caller, mpsc::UnboundedSender<Request>);

impl Connection {
    async fn ask(&self, call: Call, object: Bytes) -> Result<Answer, StoreError> {
        let (reply, answer) = oneshot::channel();
        self.1.send(Request { from: self.0, call, object, reply }).ok();
        answer.await.map_err(|_| StoreError::transient("no answer".to_owned()))
    }
}

#[async_trait]
impl Store for Connection {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        Ok(self.ask(Call::Create(name.to_owned()), object).await?.is_created)
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        Ok(self.ask(Call::Get(name.to_owned()), Bytes::new()).await?.object)
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        Ok(self.ask(Call::List(folder.to_owned()), Bytes::new()).await?.listing)
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.ask(Call::Delete(names.to_vec()), Bytes::new()).await.map(drop)
    }
}
