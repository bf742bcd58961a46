//! Measures the effect of limits. The tests print figures, and assert nothing about timing.
//!
//! `cargo test --release --test server limits::measured -- --ignored --nocapture --test-threads=1`

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_proto::authpb::permission::Type;
use tokio::time::{interval, sleep};

use super::{Ctl, Rules, assert_refused};
use crate::kit::login::{Session, User, secured_with};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::scenario::with_own_cluster;
use crate::kit::server::{Kind, said};

#[tokio::test]
#[ignore = "a measurement"]
async fn the_p99_of_a_light_client_beside_a_flood_at_ten_times_its_limit() {
    const USERS: &[User] =
        &[("light", &[(Type::Write, "/", "0")]), ("flood", &[(Type::Write, "/", "0")])];
    const PHASE: Duration = Duration::from_secs(10);
    // A debug build needs a whole CPU for 2,000 calls a second, whatever it does with them.
    const PER_TICK: usize = if cfg!(debug_assertions) { 1 } else { 10 };
    let limit = 20 * PER_TICK;
    let rules = Rules::new(&format!("- {{name: users, user: flood, writes-per-second: {limit}}}"));
    let (member, _root) = secured_with(Kind::Redb, &[&rules.flag()], USERS).await;
    let light = Session::of(member.api(), "light").await;
    let flood = std::sync::Arc::new(Session::of(member.api(), "flood").await);
    let mut latencies = [Vec::new(), Vec::new()];
    for phase in 0..8 {
        let flood = flood.clone();
        let flooding = tokio::spawn(async move {
            let (mut ticks, mut puts) =
                (interval(Duration::from_millis(5)), tokio::task::JoinSet::new());
            if phase % 2 == 0 {
                return;
            }
            loop {
                ticks.tick().await;
                for flood in std::iter::repeat_n(flood.clone(), PER_TICK) {
                    puts.spawn(async move { flood.put("/flood", &"v".repeat(1000)).await });
                }
                while puts.try_join_next().is_some() {}
            }
        });
        let began = Instant::now();
        while began.elapsed() < PHASE {
            let asked = Instant::now();
            light.put("/light", "v").await.unwrap();
            latencies[phase % 2].push(asked.elapsed());
            sleep(Duration::from_millis(5)).await;
        }
        flooding.abort();
    }
    let [alone, beside] = latencies.map(|mut all| {
        all.sort();
        all[all.len() * 99 / 100]
    });
    println!(
        "p99 alone {alone:?}, beside the flood {beside:?}: {:.2}",
        beside.div_duration_f64(alone)
    );
    assert_ne!(
        Ctl::at(member.client_port).with("--user=root:root-secret").rule("users").await["refused"],
        0
    );
}

#[test]
#[ignore = "a measurement"]
fn the_overshoot_of_a_byte_limit_under_a_flood_through_three_members() {
    const LIMIT: usize = 64 << 20;
    for value_bytes in [4 << 10, 64 << 10, 1 << 20] {
        with_own_cluster(async {
            let rules = Rules::new(&format!("- {{name: flood, prefix: /f/, max-bytes: {LIMIT}}}"));
            let options = Options { is_direct: true, ..Options::default() }.with(&[&rules.flag()]);
            let cluster = Cluster::start(Program::Quorate, 3, options).await;
            let flood = async |writer: usize| {
                let client = cluster.client_within(writer % 3, Duration::from_secs(120));
                let mut stored = 0;
                loop {
                    let key = format!("/f/{writer}/{stored}");
                    match client.put(&key, vec![0; value_bytes]).await {
                        Ok(_) => stored += key.len() + value_bytes,
                        Err(status) => {
                            assert_refused::<()>(Err(said(status)), "flood");
                            return stored;
                        }
                    }
                }
            };
            let stored: usize = join_all((0..96).map(flood)).await.into_iter().sum();
            let over = stored as f64 - LIMIT as f64;
            let (mebibytes, percent) = (over / f64::from(1 << 20), 100.0 * over / LIMIT as f64);
            println!("values of {value_bytes} bytes: {mebibytes:.2} MiB over, {percent:.1} %");
        });
    }
}
