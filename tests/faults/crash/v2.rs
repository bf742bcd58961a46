//! A v2 API client that keeps writing while members crash, and then verifies its writes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::compatibility::v2::member::Call;
use crate::kit::process::wait_for;

/// Puts numbers into a queue, each once.
pub struct Queue {
    members: Vec<SocketAddr>,
    done: Arc<AtomicBool>,
    /// Ends with the acknowledged numbers.
    thread: JoinHandle<Vec<usize>>,
}

impl Queue {
    /// Begins with the members at these ports of this machine.
    pub fn start(ports: &[u16]) -> Self {
        let members: Vec<SocketAddr> =
            ports.iter().map(|port| ([127, 0, 0, 1], *port).into()).collect();
        let done = Arc::<AtomicBool>::default();
        let (to, ends) = (members.clone(), done.clone());
        let thread = std::thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for n in 0.. {
                // Calls to dead members take their time. Too few writes would show nothing.
                if ends.load(Ordering::Relaxed) && acknowledged.len() > 10 {
                    break;
                }
                let call = Call::new("POST", "/v2/keys/queue").form(&format!("value={n}"));
                if call.reply(to[n % to.len()]).is_ok_and(|reply| reply.status == 201) {
                    acknowledged.push(n);
                }
                std::thread::sleep(Duration::from_millis(5));
            }
            acknowledged
        });
        Queue { members, done, thread }
    }

    /// Checks that every member has each acknowledged number, and no number twice.
    pub fn verify(self) {
        self.done.store(true, Ordering::Relaxed);
        let acknowledged = self.thread.join().expect("it does not panic");
        for member in self.members {
            let get = Call::new("GET", "/v2/keys/queue?quorum=true&sorted=true");
            let mut found: Vec<usize> = Vec::new();
            wait_for("the queue", || {
                let reply = get.reply(member).map_err(|error| error.to_string())?;
                if reply.status != 200 {
                    return Err(format!("{reply:?}"));
                }
                let json = reply.json();
                let nodes = json["node"]["nodes"].as_array().cloned().unwrap_or_default();
                let number =
                    |node: &serde_json::Value| node["value"].as_str()?.parse::<usize>().ok();
                found = nodes.iter().filter_map(number).collect();
                Ok(())
            });
            // A write without an answer may be done later than the next.
            found.sort_unstable();
            assert!(found.is_sorted_by(|one, next| one < next), "{member}: {found:?}");
            let lost: Vec<_> = acknowledged.iter().filter(|n| !found.contains(n)).collect();
            assert!(lost.is_empty(), "{member} has lost {lost:?}");
        }
    }
}
