//! Hashes and compares passwords on threads of their own, which give way to those that serve
//! requests.
//!
//! bcrypt is slow on purpose: tens of milliseconds by default. Logins wait in a bounded queue, so
//! that any number of them does not slow down other requests. The clients take turns in it. A
//! password that has matched before skips the queue.

use std::sync::Arc;

use bcrypt::{BcryptResult, HashParts};
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_core::admission::Flow;
use quorate_core::auth::password;
use tokio::sync::oneshot;
use tonic::Status;

use super::password_cache::PasswordCache;
use super::password_queue::PasswordQueue;
use crate::status;

/// The maximum number of queued jobs. It bounds their memory, and not their wait: the callers have
/// deadlines of their own, and most jobs of a burst repeat a password and cost nothing.
const WAITING_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    waiting: PasswordQueue<Job>,
    /// No more jobs will come.
    closed: bool,
    started: bool,
}

struct Inner {
    queue: Mutex<Queue>,
    more: Condvar,
}

/// The threads and their queue. The threads start with the first job and end with this value.
pub struct Passwords {
    inner: Arc<Inner>,
    threads: usize,
    waiting_max: usize,
    cost: u32,
    /// A dummy hash to compare against when there is no real one, so that the duration of a login
    /// does not reveal whether the user exists.
    decoy: String,
    password_cache: Arc<PasswordCache>,
}

impl Passwords {
    /// Uses half of the CPUs, at least one. `cost` is the bcrypt cost of new hashes.
    pub fn new(cost: u32) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Passwords::with_threads((cores / 2).max(1), cost)
    }

    fn with_threads(threads: usize, cost: u32) -> Self {
        let inner = Inner { queue: Mutex::default(), more: Condvar::new() };
        // Salt and hash are all zero bits. No password with this hash is known.
        let decoy = format!("$2a${cost:02}${}", ".".repeat(53));
        let (inner, password_cache) = (Arc::new(inner), Arc::default());
        Passwords { inner, threads, waiting_max: WAITING_MAX, cost, decoy, password_cache }
    }

    /// The hash of a password, in the form for the raft log. The password itself never enters the
    /// raft log.
    ///
    /// # Errors
    /// Fails if the password is too long, if too many jobs are queued, or if bcrypt fails.
    pub async fn hash(&self, clear: String) -> Result<String, Status> {
        Ok(password::proposed(&self.hash_parts(clear).await?))
    }

    /// The hash of a password, as etcd stores it.
    pub async fn hash_stored(&self, clear: String) -> Result<String, Status> {
        Ok(password::stored(&self.hash_parts(clear).await?))
    }

    async fn hash_parts(&self, clear: String) -> Result<HashParts, Status> {
        if clear.len() > password::BYTES_MAX {
            return Err(status::password_too_long());
        }
        let cost = self.cost;
        let hashed =
            self.run(Flow::default(), move || bcrypt::hash_with_result(clear, cost)).await?;
        hashed.map_err(|error| Status::unknown(error.to_string()))
    }

    /// Returns whether `clear` matches `hash`. Without a hash, it returns false but takes just as
    /// long. A password that has already matched `hash` skips bcrypt. A wrong password never does.
    ///
    /// # Errors
    /// Fails if too many jobs are queued.
    pub async fn compare(
        &self,
        flow: Flow,
        clear: &str,
        hash: Option<String>,
    ) -> Result<bool, Status> {
        // bcrypt ignores further bytes, so a queued job need not hold them.
        let clear = &clear.as_bytes()[..clear.len().min(password::BYTES_MAX)];
        let mac = self.password_cache.mac(clear, hash.as_deref().unwrap_or_default());
        if self.password_cache.has(&mac) {
            return Ok(true);
        }
        let (password_cache, decoy) = (self.password_cache.clone(), self.decoy.clone());
        let clear = clear.to_vec();
        let compare = move || {
            // Check the cache again, because many logins with the same password may be queued at
            // once.
            let is_right = password_cache.has(&mac) || is_right(&clear, hash.as_deref(), &decoy);
            if is_right {
                password_cache.add(mac);
            }
            is_right
        };
        self.run(flow, compare).await
    }

    /// Like [`Passwords::compare`], but always runs bcrypt.
    ///
    /// # Errors
    /// Fails if too many jobs are queued.
    pub async fn compare_afresh(
        &self,
        flow: Flow,
        clear: &str,
        hash: Option<String>,
    ) -> Result<bool, Status> {
        let clear = clear.as_bytes()[..clear.len().min(password::BYTES_MAX)].to_vec();
        let decoy = self.decoy.clone();
        self.run(flow, move || is_right(&clear, hash.as_deref(), &decoy)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        flow: Flow,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (reply, done) = oneshot::channel();
        let waits = Arc::new(());
        let job: Job = Box::new(move || drop(reply.send(job())));
        {
            let mut queue = self.inner.queue.lock();
            if !queue.started {
                self.start()?;
                queue.started = true;
            }
            queue.waiting.push(flow, Arc::downgrade(&waits), job, self.waiting_max);
        }
        self.inner.more.notify_one();
        // A full queue drops a job.
        done.await.map_err(|_| status::too_many_logins())
    }

    fn start(&self) -> Result<(), Status> {
        for _ in 0..self.threads {
            let inner = self.inner.clone();
            let thread = std::thread::Builder::new().name("passwords".into());
            let started = thread.spawn(move || work(&inner));
            started.map_err(|error| Status::unknown(format!("cannot start a thread: {error}")))?;
        }
        Ok(())
    }
}

impl Drop for Passwords {
    fn drop(&mut self) {
        self.inner.queue.lock().closed = true;
        self.inner.more.notify_all();
    }
}

fn work(inner: &Inner) {
    quorate_priority::patient();
    let mut queue = inner.queue.lock();
    loop {
        if let Some(job) = queue.waiting.pop() {
            MutexGuard::unlocked(&mut queue, job);
        } else if queue.closed {
            return;
        } else {
            inner.more.wait(&mut queue);
        }
    }
}

/// Returns whether `clear` matches `hash`. Without a valid hash, it compares against `decoy` in
/// order to take the same time.
fn is_right(clear: &[u8], hash: Option<&str>, decoy: &str) -> bool {
    is_right_by(|hash| bcrypt::verify(clear, hash), hash, decoy)
}

fn is_right_by(
    mut verify: impl FnMut(&str) -> BcryptResult<bool>,
    hash: Option<&str>,
    decoy: &str,
) -> bool {
    match hash.map(&mut verify) {
        Some(Ok(right)) => right,
        None | Some(Err(_)) => {
            std::hint::black_box(verify(decoy)).ok();
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const CLEAR: &str = "secret";

    fn stored(clear: &str, cost: u32) -> String {
        bcrypt::hash_with_result(clear, cost).unwrap().to_string()
    }

    #[tokio::test]
    async fn only_the_right_password_is_right() {
        let passwords = Passwords::with_threads(1, 4);
        let compare = async |clear: &str, hash: Option<&str>| {
            passwords.compare(Flow::default(), clear, hash.map(Into::into)).await.unwrap()
        };
        let hash = stored(CLEAR, 4);
        assert!(compare(CLEAR, Some(&hash)).await);
        assert!(!compare("other", Some(&hash)).await);
        for hash in [None, Some(""), Some("no hash"), Some(&passwords.decoy)] {
            for clear in ["", CLEAR] {
                assert!(!compare(clear, hash).await, "{clear:?} {hash:?}");
            }
        }
        let proposed = passwords.hash(CLEAR.into()).await.unwrap();
        assert!(!proposed.contains(CLEAR));
        let long = passwords.hash("x".repeat(password::BYTES_MAX + 1)).await;
        assert_eq!(long.unwrap_err().message(), status::password_too_long().message());
    }

    /// A higher nice value would let every other program on the host delay logins.
    #[tokio::test]
    async fn a_hash_has_the_cpu_share_of_its_caller() {
        let passwords = Passwords::with_threads(1, 4);
        let nice = passwords.run(Flow::default(), quorate_priority::nice).await.unwrap();
        assert_eq!(nice, quorate_priority::nice());
    }

    #[tokio::test]
    async fn a_password_that_was_right_needs_no_thread() {
        let passwords = Arc::new(Passwords::with_threads(1, 4));
        let hash = stored(CLEAR, 4);
        let compare = async |clear: &str, hash: &str| {
            passwords.compare(Flow::default(), clear, Some(hash.into())).await.unwrap()
        };
        assert!(!compare("other", &hash).await);
        assert!(compare(CLEAR, &hash).await);
        assert!(!compare("other", &hash).await);
        assert!(!passwords.compare(Flow::default(), CLEAR, None).await.unwrap());

        // The only thread is busy until `release` is dropped.
        let (release, held) = mpsc::channel::<()>();
        let (entered, working) = oneshot::channel();
        let busy = tokio::spawn({
            let passwords = passwords.clone();
            let job = move || {
                entered.send(()).unwrap();
                held.recv().is_err()
            };
            async move { passwords.run(Flow::default(), job).await }
        });
        working.await.unwrap();
        assert!(compare(CLEAR, &hash).await);
        let mut afresh =
            Box::pin(passwords.compare_afresh(Flow::default(), CLEAR, Some(hash.clone())));
        assert!(futures_util::poll!(&mut afresh).is_pending(), "it has skipped the queue");
        drop(release);
        assert!(afresh.await.unwrap());
        assert!(busy.await.unwrap().unwrap());
        assert!(!compare(CLEAR, &stored("new", 4)).await, "the user has another password");
    }

    #[tokio::test]
    async fn a_burst_of_right_passwords_waits_and_is_accepted() {
        let passwords = Passwords::with_threads(1, 4);
        let hash = stored(CLEAR, 4);
        let (release, held) = mpsc::channel::<()>();
        let busy = passwords.run(Flow::default(), move || held.recv().is_err());
        let logins =
            (0..2000).map(|_| passwords.compare(Flow::default(), CLEAR, Some(hash.clone())));
        let queued = async {
            while passwords.inner.queue.lock().waiting.len() < 2000 {
                tokio::task::yield_now().await;
            }
            drop(release);
        };
        let (_, answers, ()) = tokio::join!(busy, futures_util::future::join_all(logins), queued);
        assert!(answers.into_iter().all(|answer| answer.unwrap()));
    }

    #[tokio::test]
    async fn only_the_first_72_bytes_count_as_in_etcd() {
        let passwords = Passwords::with_threads(1, 4);
        let clear = "x".repeat(password::BYTES_MAX);
        let hash = stored(&clear, 4);
        for (sent, is_right) in
            [(&clear[1..], false), (&(clear.clone() + "y"), true), (&clear, true)]
        {
            let answer = passwords.compare(Flow::default(), sent, Some(hash.clone())).await;
            assert_eq!(answer.unwrap(), is_right, "{sent}");
        }
    }

    /// The cost alone decides how long bcrypt takes, so the test counts hashes and reads no clock.
    #[test]
    fn who_does_not_exist_takes_as_long_to_refuse() {
        let passwords = Passwords::with_threads(1, 5);
        let known = stored(CLEAR, 5);
        for hash in [Some(known.as_str()), None, Some(""), Some("no hash")] {
            let mut costs = Vec::new();
            let verify = |hash: &str| {
                let right = bcrypt::verify("wrong", hash)?;
                costs.push(hash.parse::<HashParts>().unwrap().get_cost());
                Ok(right)
            };
            assert!(!is_right_by(verify, hash, &passwords.decoy));
            assert_eq!(costs, [5], "{hash:?}");
        }
    }

    #[tokio::test]
    async fn the_queue_is_bounded_and_those_who_leave_make_room() {
        const MAX: usize = 100;
        let mut passwords = Passwords::with_threads(1, 4);
        passwords.waiting_max = MAX;
        let passwords = Arc::new(passwords);
        let (release, held) = mpsc::channel::<()>();
        let (entered, working) = oneshot::channel();
        let blocking = tokio::spawn({
            let passwords = passwords.clone();
            async move {
                let job = move || {
                    entered.send(()).unwrap();
                    held.recv().unwrap();
                };
                passwords.run(Flow::default(), job).await
            }
        });
        working.await.unwrap();
        let waiting: Vec<_> = (0..MAX)
            .map(|n| {
                let passwords = passwords.clone();
                tokio::spawn(async move { passwords.run(Flow::default(), move || n).await })
            })
            .collect();
        while passwords.inner.queue.lock().waiting.len() < MAX {
            tokio::task::yield_now().await;
        }
        let refused = passwords.run(Flow::default(), || ()).await.unwrap_err();
        assert_eq!(refused.message(), status::too_many_logins().message());
        for waits in &waiting[1..] {
            waits.abort();
        }
        let last = tokio::spawn({
            let passwords = passwords.clone();
            async move { passwords.run(Flow::default(), || 7).await }
        });
        while passwords.inner.queue.lock().waiting.len() > 2 {
            tokio::task::yield_now().await;
        }
        release.send(()).unwrap();
        blocking.await.unwrap().unwrap();
        assert_eq!(last.await.unwrap().unwrap(), 7);
        for (n, waits) in waiting.into_iter().enumerate() {
            match waits.await {
                Ok(done) => assert_eq!((n, done.unwrap()), (0, 0)),
                Err(error) => assert!(error.is_cancelled()),
            }
        }
    }
}
