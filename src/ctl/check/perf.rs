//! `check perf`

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::load::{Load, PutSchedule, Tally, run as put};
use super::{CheckContext, report_errors};
use crate::failure::{Exit, Failure};
use crate::output;

/// The puts per second and the number of clients for each load size.
const LOADS: [(u32, usize); 4] = [(150, 50), (1000, 200), (8000, 500), (15000, 1000)];
const TIME: Duration = Duration::from_secs(60);

/// The limits, in seconds, for the slowest put and for the standard deviation of the latency.
const SLOWEST_MAX: f64 = 0.5;
const DEVIATION_MAX: f64 = 0.1;

/// Returns whether the cluster passes, and the lines of the report.
fn judge(tally: &Tally, per_second: u32) -> (bool, [String; 3]) {
    let (rate, slowest, deviation) = (tally.per_second(), tally.slowest(), tally.deviation());
    let is_fast = rate / f64::from(per_second) > 0.9;
    let rate = rate as u64 + 1;
    let lines = [
        match is_fast {
            true => format!("PASS: Throughput is {rate} writes/s"),
            false => format!("FAIL: Throughput too low: {rate} writes/s"),
        },
        match slowest > SLOWEST_MAX {
            false => format!("PASS: Slowest request took {slowest:.6}s"),
            true => format!("Slowest request took too long: {slowest:.6}s"),
        },
        match deviation > DEVIATION_MAX {
            false => format!("PASS: Stddev is {deviation:.6}s"),
            true => format!("Stddev too high: {deviation:.6}s"),
        },
    ];
    (is_fast && slowest <= SLOWEST_MAX && deviation <= DEVIATION_MAX, lines)
}

pub async fn run(site: &CheckContext, index: usize) -> Result<(), Failure> {
    let (per_second, clients) = LOADS[index];
    let puts = u64::from(per_second) * TIME.as_secs();
    let style = ProgressStyle::with_template("{wide_bar} {elapsed} {per_sec}")
        .expect("the template is a constant");
    let load = Load {
        clients,
        key_bytes: 256,
        value_bytes: 1024,
        turns: PutSchedule::Pace { per_second, time: TIME },
        bar: ProgressBar::new(puts).with_style(style),
    };
    let (tally, deleted) = site.cleaned(put(site, load)).await?;
    // A failed cleanup must not discard the result of a minute-long run.
    if let Err(failure) = &deleted {
        output::line(format_args!("FAIL: Cleanup failed during key deletion: ERROR({failure})"))?;
    }
    site.reclaim(deleted.ok()).await?;
    let is_clean = report_errors(&tally)?;
    let (is_good, lines) = judge(&tally, per_second);
    lines.iter().try_for_each(output::line)?;
    if is_good && is_clean {
        return output::line("PASS");
    }
    output::line("FAIL")?;
    Err(Failure::silent(Exit::Error as u8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_passes_if_it_is_fast_and_steady() {
        let tally = Tally { took: vec![0.01; 95], time: 1.0, ..Tally::default() };
        let (is_good, lines) = judge(&tally, 100);
        assert!(is_good);
        assert_eq!(lines[0], "PASS: Throughput is 96 writes/s");
        assert_eq!(lines[1], "PASS: Slowest request took 0.010000s");
        assert_eq!(lines[2], "PASS: Stddev is 0.000000s");
        let tally = Tally { took: vec![0.01, 0.6], time: 1.0, ..Tally::default() };
        let (is_good, lines) = judge(&tally, 100);
        assert!(!is_good);
        assert_eq!(lines[0], "FAIL: Throughput too low: 3 writes/s");
        assert_eq!(lines[1], "Slowest request took too long: 0.600000s");
        assert_eq!(lines[2], "Stddev too high: 0.295000s");
    }
}
