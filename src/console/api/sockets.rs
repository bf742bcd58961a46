//! Bounds the WebSockets. A browser cannot send a token with the handshake, so a socket has no
//! owner until the cluster accepts its first watch.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::shares::Pool;

const SOCKETS_MAX: usize = 64;
/// The maximum number of watches over all sockets. Each watch may hold a batch of events and an
/// HTTP/2 window.
const WATCHES_MAX: usize = 64;
/// The maximum number of sockets without an owner.
const NEW_SOCKETS_MAX: usize = 64;
/// How long a socket may be without an owner. The page sends its watch at once.
pub const LOGIN_TIME: Duration = Duration::from_secs(10);

pub struct Sockets {
    pub owned: Pool,
    pub watches: Pool,
    /// The sockets without an owner, oldest first. Dropping a sender closes its socket.
    new: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl Default for Sockets {
    fn default() -> Self {
        Sockets {
            owned: Pool::new(SOCKETS_MAX, |owner| owner.share(SOCKETS_MAX)),
            watches: Pool::new(WATCHES_MAX, |owner| owner.share(WATCHES_MAX)),
            new: Mutex::default(),
        }
    }
}

impl Sockets {
    /// Adds a socket without an owner. The receiver completes when it has to make room for a newer
    /// one. Refusing the newer one would let anybody keep all users out, without a login.
    pub fn open(&self) -> oneshot::Receiver<()> {
        let (sender, displaced) = oneshot::channel();
        let mut new = self.new.lock();
        new.retain(|socket| !socket.is_closed());
        if new.len() == NEW_SOCKETS_MAX {
            new.pop_front();
        }
        new.push_back(sender);
        displaced
    }
}
