//! Tests of the transport actor, and a stand-in for raft that other tests use too.

use parking_lot::Mutex;

use super::*;
use crate::actors::lease::LeaseManager;
use crate::runtime::spawn::Mailbox;

struct Recorder(Vec<Requests>);

impl Actor for Recorder {
    type Context = Context<Self>;
}

impl Handler<Requests> for Recorder {
    type Result = ();

    fn handle(&mut self, requests: Requests, _: &mut Self::Context) {
        self.0.push(requests);
    }
}

#[derive(Message)]
#[rtype(result = "Vec<Requests>")]
struct Take;

impl Handler<Take> for Recorder {
    type Result = Vec<Requests>;

    fn handle(&mut self, _: Take, _: &mut Self::Context) -> Vec<Requests> {
        std::mem::take(&mut self.0)
    }
}

/// A stand-in for raft that records `Requests` and never replies. It can be created without a
/// runtime.
pub struct FakeRaft {
    addr: Addr<Recorder>,
    unstarted: Mutex<Option<Mailbox<Recorder>>>,
}

impl Default for FakeRaft {
    fn default() -> Self {
        let mailbox = Mailbox::new(16);
        FakeRaft { addr: mailbox.addr(), unstarted: Mutex::new(Some(mailbox)) }
    }
}

impl FakeRaft {
    pub fn recipient(&self) -> Recipient<Requests> {
        self.addr.clone().recipient()
    }

    /// Lets this thread's transport actor flush, and returns the messages since the last call.
    pub async fn take(&self) -> Vec<Requests> {
        if let Some(mailbox) = self.unstarted.lock().take() {
            mailbox.start(Recorder(Vec::new()));
        }
        tokio::task::yield_now().await;
        self.addr.send(Take).await.expect("the recorder runs")
    }

    /// Returns the last request for a read index since the last call.
    pub async fn take_read(&self) -> Option<ReadWaiter> {
        self.take().await.pop()?.reads.pop()
    }
}

fn transports(raft: &FakeRaft) -> Transports {
    Transports::new(Dependencies {
        raft: raft.recipient(),
        leases: Mailbox::<LeaseManager>::new(1).addr().recipient(),
        read_timeout: Duration::from_secs(7),
        metrics: Box::leak(Box::new(Metrics::new())),
    })
}

fn propose(transports: &Transports, id: u64) -> oneshot::Receiver<ProposalResult> {
    let (reply, result) = oneshot::channel();
    transports.send(Propose { id, data: Bytes::new(), reply, is_refusable: false });
    result
}

fn read(transports: &Transports) -> oneshot::Receiver<Result<(), RequestError>> {
    let (reply, result) = oneshot::channel();
    transports.send(Read(reply));
    result
}

#[test]
fn the_requests_of_all_ready_calls_reach_raft_in_order_as_one_message() {
    System::new().block_on(async {
        let raft = FakeRaft::default();
        let transports = Arc::new(transports(&raft));
        let calls = [1, 2, 3].map(|id| {
            let transports = transports.clone();
            actix::spawn(async move { (propose(&transports, id), read(&transports)) })
        });
        let calls = futures_util::future::join_all(calls).await;
        let mut sent = raft.take().await;
        let [Requests { proposals, reads }] = &mut sent[..] else { panic!("not one message") };
        assert_eq!(proposals.iter().map(|it| it.id).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(reads.len(), 1);
        answer(reads.remove(0), ());
        for call in calls {
            assert!(matches!(call.unwrap().1.await, Ok(Ok(()))));
        }
    });
}

/// Sharing an earlier read index would miss the writes that were committed in between.
#[test]
fn a_later_read_waits_for_its_own_read_index_until_it_times_out() {
    System::new().block_on(async {
        let raft = FakeRaft::default();
        let transports = transports(&raft);
        tokio::time::pause();
        let first = read(&transports);
        let waiter = raft.take_read().await.unwrap();
        let second = read(&transports);
        answer(waiter, ());
        assert!(matches!(first.await, Ok(Ok(()))));
        assert!(matches!(second.await, Ok(Err(RequestError::TimedOut))));
    });
}

#[test]
fn each_thread_gets_its_replies_in_one_message() {
    System::new().block_on(async {
        let raft = FakeRaft::default();
        let transports = Arc::new(transports(&raft));
        let (other, there) = (Arbiter::new(), transports.clone());
        let (started, remote) = oneshot::channel();
        other.spawn_fn(move || answer(started, propose(&there, 0)));
        let mut results = vec![remote.await.unwrap()];
        let mut sent = Vec::new();
        for id in [1, 2] {
            results.push(propose(&transports, id));
            while sent.len() < results.len() {
                sent.extend(raft.take().await);
            }
        }
        let mut batch = ReplyBatch::default();
        for proposal in sent.into_iter().flat_map(|requests| requests.proposals) {
            batch.add(proposal.reply, Err(RequestError::TooLarge));
        }
        assert_eq!(batch.messages(), 2);
        batch.send();
        for result in results {
            assert!(matches!(result.await, Ok(Err(RequestError::TooLarge))));
        }
        other.stop();
    });
}

#[test]
fn callers_notice_that_raft_or_the_lease_manager_has_stopped() {
    System::new().block_on(async {
        let transports = transports(&FakeRaft::default());
        assert!(propose(&transports, 1).await.is_err());
        assert!(matches!(read(&transports).await, Ok(Err(RequestError::Stopped))));
        let (reply, renewed) = oneshot::channel();
        transports.send(Renew(LeaseId(1), reply));
        assert!(renewed.await.is_err());
    });
}
