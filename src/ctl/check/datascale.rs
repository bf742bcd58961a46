//! `check datascale`

use http::Method;
use indicatif::ProgressBar;
use quorate_client::v2::{Client, Options, Request};

use super::load::{Load, PutSchedule, run as put};
use super::{CheckContext, report_errors};
use crate::failure::{Exit, Failure};
use crate::output::{self, tell};

/// The number of keys and the number of clients for each load size.
const LOADS: [(u64, usize); 4] =
    [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)];
const PAIR_BYTES: usize = 1024;

const METRIC: &str = "process_resident_memory_bytes";

/// Extracts the value of `METRIC` from a page of Prometheus metrics.
fn resident(page: &str) -> Option<f64> {
    let value = page.lines().find_map(|line| line.strip_prefix(METRIC)?.strip_prefix(' '))?;
    value.trim().parse().ok()
}

/// Returns the resident memory of the first server, or `None` if it is unknown. A failed request is
/// reported on standard error.
async fn memory(site: &CheckContext) -> Option<f64> {
    let security = site.access.options.security.clone();
    let options = Options { security, ..Options::default() };
    let endpoint = site.servers[0].endpoint.clone();
    let client = match Client::new(&options, vec![endpoint]) {
        Ok(client) => client,
        Err(error) => {
            tell(error);
            return None;
        }
    };
    let page = match client.send(&Request::new(Method::GET, "/metrics")).await {
        Ok(reply) => String::from_utf8_lossy(&reply.body).into_owned(),
        Err(error) => {
            tell(error);
            return None;
        }
    };
    resident(&page)
}

pub async fn run(site: &CheckContext, index: usize) -> Result<(), Failure> {
    let (pairs, clients) = LOADS[index];
    let unread = |when: &str| {
        output::line(format_args!("FAIL: Could not read {METRIC} {when} the put operations."))?;
        Err(Failure::silent(Exit::Error as u8))
    };
    let Some(before) = memory(site).await else { return unread("before") };
    output::line(format_args!(
        "Start data scale check for work load [{pairs} key-value pairs, {PAIR_BYTES} bytes per key-value, {clients} \
         concurrent clients]."
    ))?;
    let load = Load {
        clients,
        key_bytes: PAIR_BYTES / 2,
        value_bytes: PAIR_BYTES / 2,
        turns: PutSchedule::Count(pairs),
        bar: ProgressBar::new(pairs),
    };
    let work = async {
        let tally = put(site, load).await?;
        // Memory has to be measured before the keys are deleted.
        Ok((tally, memory(site).await))
    };
    let ((tally, after), deleted) = site.cleaned(work).await?;
    site.reclaim(Some(deleted?)).await?;
    let Some(after) = after else { return unread("after") };
    if !report_errors(&tally)? {
        return Err(Failure::silent(Exit::Error as u8));
    }
    let used = (after - before) / (1 << 20) as f64;
    output::line(format_args!("PASS: Approximate system memory used : {used:.2} MB."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_is_found_on_its_page() {
        let page =
            "# TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes 2.5e+07\n";
        assert_eq!(resident(page), Some(2.5e7));
        assert_eq!(resident("process_resident_memory_bytes_max 1\n"), None);
    }
}
