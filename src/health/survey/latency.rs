//! Measures how long the members take to answer, without a gap. Surveys alone would miss a stall
//! that lies between two of them, or see only its end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use tokio::time::sleep;

use crate::access::Access;
use crate::connections::Server;
use crate::roster::in_time;
use crate::{Cluster, Id};

const PERIOD: Duration = Duration::from_millis(100);

/// The voters that have answered a survey. The default has none.
#[derive(Default)]
pub struct Answering(Vec<(Id, Server)>);

impl Answering {
    pub fn of(cluster: &Cluster) -> Self {
        Answering(cluster.voters().filter_map(|it| Some((it.id, it.server.clone()?))).collect())
    }

    /// Returns the result of `work`, and the longest time that each voter took to answer meanwhile.
    pub(super) async fn timed_during<T>(
        &self,
        access: &Access,
        work: impl Future<Output = T>,
    ) -> (T, Vec<(Id, Duration)>) {
        let is_done = AtomicBool::new(false);
        let work = async {
            let result = work.await;
            is_done.store(true, Ordering::Relaxed);
            result
        };
        let timed = self.0.iter().map(|(id, server)| longest(access, *id, server, &is_done));
        tokio::join!(work, join_all(timed))
    }
}

async fn longest(access: &Access, id: Id, server: &Server, is_done: &AtomicBool) -> (Id, Duration) {
    // A member answers this from its memory, whatever its peers do.
    let request = pb::MemberListRequest::default();
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let asked = Instant::now();
        // The survey reports a member that fails.
        in_time(access, server.client.call(methods::MEMBER_LIST, &request)).await.ok();
        longest = longest.max(asked.elapsed());
        sleep(PERIOD).await;
    }
    (id, longest)
}
