//! Builds a healthy cluster, into which tests inject faults.

use crate::Id;
use crate::{Cluster, Member, Metrics, Progress, State, Status};

/// Seconds of Unix time.
pub const NOW: u64 = 1_000_000;

/// Returns a cluster of members `m1`, `m2` and so on, with peer TLS, at index 10 and with a quota
/// of 100 bytes. `m1` is the leader, and also exports the lines in `metrics`. `judge` has not been
/// called yet.
pub fn healthy(size: u64, metrics: &str) -> Cluster {
    let page = |id| {
        let mut page =
            "quorate_db_live_bytes 0\nquorate_build_info{version=\"0.5.0\"} 1\n".to_owned();
        page += &format!("quorate_process_info{{process=\"a{id}\"}} 1\n");
        page += &format!("quorate_configured_peer_url_info{{url=\"https://m{id}:2380\"}} 1\n");
        for peer in (1..=size).filter(|peer| *peer != id) {
            page += &format!("etcd_network_active_peers{{Remote=\"{peer}\"}} 1\n");
            page +=
                &format!("quorate_peer_process_info{{peer=\"{peer}\",process=\"a{peer}\"}} 1\n");
            page += &format!("quorate_peer_reconnectable{{To=\"{peer}\"}} 1\n");
        }
        page + if id == 1 { metrics } else { "" }
    };
    let member = |id| Member {
        id: Id(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("https://m{id}:2380")],
        client_urls: Vec::new(),
        learner: false,
        state: State::Up,
        note: None,
        status: Some(Status {
            leader: Some(Id(1)),
            term: 2,
            raft_index: 10,
            applied_index: 10,
            revision: 5,
            revision_within: (10, 10),
            quota: Some(100),
            progress: Progress::CaughtUp,
            ..Status::default()
        }),
        metrics: Some(Metrics::read(&page(id))),
        endpoint: None,
        view: None,
        server: None,
        slowest: Default::default(),
        is_at_peer_url: false,
    };
    let mut cluster = Cluster {
        id: Id(9),
        time: NOW * 1000,
        revision: 0,
        leader: None,
        members: (1..=size).map(member).collect(),
        alarms: Default::default(),
        health: Default::default(),
        problems: Vec::new(),
        endpoints: Vec::new(),
        live_bytes: None,
        is_probed: false,
        is_undecided: false,
    };
    agree(&mut cluster);
    cluster
}

/// Makes every responding member report the cluster's current membership.
pub fn agree(cluster: &mut Cluster) {
    let view = cluster.view();
    for member in cluster.members.iter_mut().filter(|member| member.status.is_some()) {
        member.view = Some(view.clone());
    }
}
