//! Writes numbered markers throughout a run. A watch has survived if it delivers all of them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::kit::rig::wait_for;

/// The writes end with this value.
pub struct Markers {
    acknowledged: Rc<RefCell<Vec<u64>>>,
    _writer: JoinSet<()>,
}

impl Markers {
    /// `write` returns whether its write was acknowledged.
    pub fn start(mut write: impl AsyncFnMut(u64) -> bool + 'static) -> Markers {
        let acknowledged = Rc::new(RefCell::new(Vec::new()));
        let list = acknowledged.clone();
        let mut writer = JoinSet::new();
        writer.spawn_local(async move {
            for number in 0..u64::MAX {
                if write(number).await {
                    list.borrow_mut().push(number);
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        });
        Markers { acknowledged, _writer: writer }
    }

    /// The acknowledged markers, of which the last was written after this call began.
    pub async fn until_now(&self) -> Vec<u64> {
        // The next one may be under way already.
        let wanted = self.acknowledged.borrow().len() + 2;
        wait_for("markers to be written", || async {
            let markers = self.acknowledged.borrow().clone();
            (markers.len() >= wanted).then_some(markers).ok_or("no write succeeds".to_owned())
        })
        .await
    }
}
