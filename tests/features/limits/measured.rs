//! Measures how far a flood exceeds a byte limit. The test prints its figures.
//!
//! `cargo test --test server limits::measured -- --ignored --nocapture`

use futures_util::future::join_all;

use super::{Rules, assert_refused};
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::server::said;

#[test]
#[ignore = "a measurement"]
fn the_overshoot_of_a_byte_limit_under_a_flood_through_three_members() {
    const LIMIT: usize = 64 << 20;
    for value_bytes in [4 << 10, 64 << 10, 1 << 20] {
        rig::run(async {
            let rules = Rules::new(&format!("- {{name: flood, prefix: /f/, max-bytes: {LIMIT}}}"));
            let options = Options { is_direct: true, ..Options::default() }.with(&[&rules.flag()]);
            let cluster = Cluster::start(Program::Quorate, 3, options).await;
            let flood = async |writer: usize| {
                let client = cluster.client(writer % 3);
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
