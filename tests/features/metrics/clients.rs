//! Tests what the metrics say about clients: their names, and the time until their last byte.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::kit::page::Prometheus;
use crate::kit::process::{Daemon, Setup, binary, http_with, runtime, wait_for};

fn value(member: &Daemon, series: &str) -> Result<f64, String> {
    let page = member.http("/metrics").body;
    let found = page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
    found.ok_or_else(|| format!("no {series}"))
}

#[test]
fn a_real_prometheus_names_a_noisy_user_only_where_that_is_turned_on() {
    needs::require!(Slow, Program("prometheus"));
    let [named, silent] = [true, false].map(|is_on| {
        let setup = Setup::new(&[&format!("--metrics-top-clients={is_on}"), "--bcrypt-cost=4"]);
        let member = setup.start();
        for line in [
            "user add root:p",
            "user add noisy:p",
            "role add all",
            "role grant-permission all write / --prefix",
            "user grant-role noisy all",
            "auth enable",
        ] {
            let mut ctl = std::process::Command::new(binary());
            ctl.args(["ctl", &format!("--endpoints={}", setup.client)])
                .args(crate::kit::deadlines::ctl_timeouts());
            assert!(ctl.args(line.split(' ')).output().unwrap().status.success(), "{line}");
        }
        member
    });
    let prometheus = Prometheus::start(named.client);
    let post = |member: &Daemon, path, token: &str, body: &str| {
        let answer =
            http_with(member.client, "POST", path, &[("Authorization", token)], body).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.body);
        serde_json::from_str::<serde_json::Value>(&answer.body).unwrap()
    };
    for member in [&silent, &named] {
        let login =
            post(member, "/v3/auth/authenticate", "", r#"{"name": "noisy", "password": "p"}"#);
        // The key is /jobs/1/k.
        let put = format!(r#"{{"key": "L2pvYnMvMS9r", "value": "{}"}}"#, "A".repeat(100_000));
        (0..20)
            .for_each(|_| drop(post(member, "/v3/kv/put", login["token"].as_str().unwrap(), &put)));
    }
    for (by, name) in [("user", "noisy"), ("address", "127.0.0.1"), ("prefix", "/jobs/1/")] {
        let query = format!("quorate_top_cost_ratio{{by=\"{by}\", name=\"{name}\"}}");
        prometheus.satisfies(&query, "nearly all", |share| share > 0.9);
    }
    let page = silent.http("/metrics").body;
    assert!(!page.contains("noisy") && !page.contains("/jobs/"), "{page}");
}

#[test]
fn a_request_lasts_until_its_client_has_taken_the_last_byte() {
    let setup = Setup::new(&[]);
    let member = setup.start();
    runtime().block_on(async {
        for key in 0..12 {
            member.client().put(&format!("k{key}"), vec![0; 1 << 20]).await.unwrap();
        }
    });
    let until_sent = |end, method| {
        value(&member, &format!("quorate_request_duration_seconds_{end}{{method=\"{method}\"}}"))
    };
    wait_for("the puts", || {
        until_sent("count", "Put")?.eq(&12.0).then_some(()).ok_or(String::new())
    });

    // The response is more than the sockets hold.
    let (body, mut stream) =
        (r#"{"key": "aw==", "range_end": "bA=="}"#, TcpStream::connect(setup.client).unwrap());
    let (host, length) = (setup.client, body.len());
    write!(
        stream,
        "POST /v3/kv/range HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    stream.read_exact(&mut [0]).unwrap();
    let pause = Instant::now();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(until_sent("count", "Range"), Ok(0.0));
    let paused = pause.elapsed().as_secs_f64();
    assert!(stream.read_to_end(&mut Vec::new()).unwrap() > 12 << 20);
    wait_for("the range", || {
        until_sent("count", "Range")?.eq(&1.0).then_some(()).ok_or(String::new())
    });
    assert!(until_sent("sum", "Range").unwrap() >= paused);
}
