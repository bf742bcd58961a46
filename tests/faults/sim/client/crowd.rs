//! Simulates many clients that send requests at the same moment, and again as soon as they get a
//! response.
//!
//! Their requests form large batches.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Client;
use crate::world::World;

/// The names of the clients. A third of them goes to each member, and that is a large group
/// already.
const NAMES: Range<usize> = 100..170;
/// The calls of each client in a rush. The later ones come while the first group is on its way.
const CALLS: usize = 3;

/// Lets the crowd rush in now and then, until `end`.
pub async fn rush(world: Rc<World>, end: Instant) {
    let mut random = world.fork();
    let mut clients: Vec<_> = NAMES.map(|name| Client::new(&world, name)).collect();
    loop {
        tokio::time::sleep(Duration::from_millis(random.u64(100..1500))).await;
        if Instant::now() >= end {
            return;
        }
        // Requests are batched while the leader's WAL syncs, so syncs have to take time.
        let sync = Duration::from_millis(random.u64(2..20));
        for at in world.running() {
            world.slow_disk(at, sync, Duration::from_millis(200));
        }
        let calls = clients.iter_mut().map(|client| async {
            for _ in 0..CALLS {
                client.call().await;
            }
        });
        join_all(calls).await;
        world.count("crowd served");
    }
}
