//! `/debug/pprof/`: profiles of this process, for `go tool pprof` and every other tool that reads
//! its format.
//!
//! It serves the same pages as a Go program, as far as they apply here. The remaining pages return
//! 404 with the reason. Pages are served only with `--enable-pprof`, and then to every client that
//! can reach the port.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request};
use axum::response::Response;
use axum::routing::any;
use http::header::{CONTENT_DISPOSITION, LOCATION};
use http::{HeaderValue, StatusCode};
use http_body_util::{BodyExt, Limited};
use quorate_telemetry::metrics::anonymous_bytes;
use quorate_telemetry::profiler::{self, Encoding};

use super::pages::query_values;
use super::response::{PLAIN_TEXT, page, plain, text_error};
use crate::runtime::spawn::blocking;

/// The default duration of a CPU profile.
const SECONDS: u64 = 30;
/// The maximum duration of a CPU profile.
const SECONDS_MAX: u64 = 3600;
/// The maximum body size of a symbol lookup.
const QUESTION_MAX: usize = 1 << 20;

/// The pages, with their descriptions in the index.
const PAGES: [(&str, &str); 6] = [
    ("profile", "CPU time by function, for ?seconds=30. Read it with: go tool pprof URL"),
    ("goroutine", "Where each thread is now. Add ?debug=2 for text."),
    ("threadcreate", "How many threads there are, by name."),
    ("heap", "How much memory the process holds. Nothing notes which function asked for it."),
    ("cmdline", "The command line, its parts separated by zero bytes."),
    ("symbol", "The functions at addresses: ?0x1234+0x5678, or the same in a POST."),
];

/// The other profiles of a Go program, with the reason why each is missing.
const MISSING: [(&str, &str); 4] = [
    ("allocs", "nothing notes which function asks for memory; heap tells the total"),
    (
        "block",
        "nothing notes how long threads wait for one another; goroutine shows who waits where",
    ),
    ("mutex", "nothing notes how long threads wait for locks; goroutine shows who waits where"),
    ("trace", "it is a record of Go's scheduler; profile shows what runs"),
];

/// Returns the routes, to be merged into those of a client port.
pub fn router() -> Router {
    let to_index = || async {
        let mut response = plain(StatusCode::TEMPORARY_REDIRECT, String::new());
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("/debug/pprof/"));
        response
    };
    Router::new()
        .route("/debug/pprof", any(to_index))
        .route("/debug/pprof/", any(index))
        .route("/debug/pprof/cmdline", any(cmdline))
        .route("/debug/pprof/symbol", any(symbol))
        .route("/debug/pprof/profile", any(cpu))
        .route("/debug/pprof/goroutine", any(threads))
        .route("/debug/pprof/threadcreate", any(thread_counts))
        .route("/debug/pprof/heap", any(heap))
        .route("/debug/pprof/{name}", any(missing))
}

async fn index() -> Response {
    let mut text = String::from(
        "<html><head><title>/debug/pprof/</title></head><body><h1>/debug/pprof/</h1><table>\n",
    );
    for (name, what) in PAGES {
        let _ = writeln!(text, "<tr><td><a href=\"{name}\">{name}</a></td><td>{what}</td></tr>");
    }
    for (name, why) in MISSING {
        let _ = writeln!(text, "<tr><td>{name}</td><td>Not here: {why}.</td></tr>");
    }
    text.push_str("</table></body></html>\n");
    page(StatusCode::OK, HeaderValue::from_static("text/html; charset=utf-8"), text)
}

async fn missing(Path(name): Path<String>) -> Response {
    let why = MISSING.iter().find(|(missing, _)| *missing == name).map(|(_, why)| why);
    let text = why.map_or("Unknown profile".to_string(), |why| format!("No such profile: {why}"));
    text_error(StatusCode::NOT_FOUND, &text)
}

async fn cmdline() -> Response {
    plain(StatusCode::OK, super::pages::command_line().join("\0"))
}

/// Returns the function names for the requested addresses, which are separated by plus signs.
async fn symbol(request: Request) -> Response {
    let query = request.uri().query().unwrap_or_default().to_string();
    let Ok(body) = Limited::new(request.into_body(), QUESTION_MAX).collect().await else {
        return text_error(StatusCode::BAD_REQUEST, "cannot read the addresses");
    };
    let asked = format!("{query}+{}", String::from_utf8_lossy(&body.to_bytes()));
    work(move |_| {
        let parse = |part: &str| u64::from_str_radix(part.trim().trim_start_matches("0x"), 16).ok();
        let mut text = String::from("num_symbols: 1\n");
        for (address, function) in profiler::symbols(asked.split('+').filter_map(parse)) {
            let _ = writeln!(text, "{address:#x} {function}");
        }
        plain(StatusCode::OK, text)
    })
    .await
}

/// Cancels a profile when its client disconnects.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Builds a response on a blocking thread. `make` gets a flag that is set when the client
/// disconnects.
async fn work(make: impl FnOnce(&AtomicBool) -> Response + Send + 'static) -> Response {
    let gone = Arc::<AtomicBool>::default();
    let asker = CancelOnDrop(gone.clone());
    let made = blocking(move || make(&gone)).await;
    drop(asker);
    made.unwrap_or_else(|_| text_error(StatusCode::SERVICE_UNAVAILABLE, "member is stopping"))
}

fn respond(name: &'static str, encoding: Encoding, profile: Vec<u8>) -> Response {
    if encoding == Encoding::Text {
        return page(StatusCode::OK, PLAIN_TEXT, profile);
    }
    let kind = HeaderValue::from_static("application/octet-stream");
    let mut response = page(StatusCode::OK, kind, profile);
    let file = format!("attachment; filename=\"{name}\"");
    let file = HeaderValue::try_from(file).expect("the names here are plain");
    response.headers_mut().insert(CONTENT_DISPOSITION, file);
    response
}

fn busy() -> Response {
    text_error(
        StatusCode::INTERNAL_SERVER_ERROR,
        "Could not take a profile: another one is being taken",
    )
}

fn encoding(request: &Request) -> Encoding {
    match query_values(request.uri(), "debug").first() {
        Some(debug) if debug != "0" => Encoding::Text,
        _ => Encoding::Pprof,
    }
}

async fn cpu(request: Request) -> Response {
    let seconds = query_values(request.uri(), "seconds");
    let seconds = seconds.first().and_then(|it| it.parse().ok()).filter(|seconds| *seconds > 0);
    let duration = Duration::from_secs(seconds.unwrap_or(SECONDS).min(SECONDS_MAX));
    work(move |gone| {
        let taken = profiler::cpu(duration, || gone.load(Ordering::Acquire));
        taken.map_or_else(busy, |taken| respond("profile", Encoding::Pprof, taken))
    })
    .await
}

async fn threads(request: Request) -> Response {
    let encoding = encoding(&request);
    work(move |_| {
        profiler::threads(encoding).map_or_else(busy, |taken| respond("goroutine", encoding, taken))
    })
    .await
}

async fn thread_counts(request: Request) -> Response {
    let encoding = encoding(&request);
    respond("threadcreate", encoding, profiler::thread_counts(encoding))
}

async fn heap(request: Request) -> Response {
    let encoding = encoding(&request);
    respond("heap", encoding, profiler::heap(anonymous_bytes(), encoding))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::mpsc;

    use flate2::read::GzDecoder;
    use prost::Message as _;

    use super::super::test_support::{Answer, send};
    use super::profiler::format::{self, Profile};
    use super::*;

    async fn get(path: &str) -> Answer {
        loop {
            let answer = send(router(), Request::get(path)).await;
            // Tests run in parallel, and only one profile can be taken at a time.
            if answer.status != 500 {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn unpacked(answer: &Answer) -> Profile {
        let mut bytes = Vec::new();
        GzDecoder::new(answer.body.as_slice()).read_to_end(&mut bytes).expect("it is gzip");
        Profile::decode(bytes.as_slice()).expect("it is a profile")
    }

    /// Returns each sample's stack (innermost function first), last value and thread name.
    fn samples(profile: &Profile) -> Vec<(Vec<&str>, i64, &str)> {
        let text = |at: i64| profile.string_table[at as usize].as_str();
        let by_id = |id: u64| &profile.location[id as usize - 1];
        let name = |line: &format::Line| text(profile.function[line.function_id as usize - 1].name);
        let stacks = profile.sample.iter().map(|sample| {
            let lines = sample.location_id.iter().flat_map(|id| &by_id(*id).line);
            let thread = sample.label.first().map_or("", |label| text(label.str));
            (lines.map(name).collect(), *sample.value.last().expect("a value"), thread)
        });
        stacks.collect()
    }

    fn is_in(functions: &[&str], name: &str) -> bool {
        functions.iter().any(|function| function.ends_with(name))
    }

    /// A thread that is stopped and joined on drop.
    struct Thread(Arc<AtomicBool>, Option<std::thread::JoinHandle<()>>);

    impl Thread {
        fn start(name: &str, run: fn(&AtomicBool)) -> Thread {
            let end = Arc::<AtomicBool>::default();
            let seen = end.clone();
            let builder = std::thread::Builder::new().name(name.to_string());
            Thread(end, Some(builder.spawn(move || run(&seen)).expect("a thread")))
        }
    }

    impl Drop for Thread {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
            let thread = self.1.take().expect("it ends once");
            thread.thread().unpark();
            thread.join().expect("it ends well");
        }
    }

    #[inline(never)]
    fn spins(end: &AtomicBool) {
        while !end.load(Ordering::Acquire) {
            std::hint::spin_loop();
        }
    }

    #[inline(never)]
    fn waits(end: &AtomicBool) {
        while !end.load(Ordering::Acquire) {
            std::thread::park();
        }
    }

    #[tokio::test]
    async fn who_runs_is_seen_with_its_callers_and_who_waits_is_not() {
        needs::require!(Slow);
        let _threads = (Thread::start("busy", spins), Thread::start("lazy", waits));
        loop {
            let answer = get("/debug/pprof/profile?seconds=1").await;
            assert_eq!(answer.status, 200, "{}", answer.text());
            let profile = unpacked(&answer);
            let samples = samples(&profile);
            assert!(samples.iter().all(|(_, _, thread)| *thread != "lazy"), "{samples:?}");
            let busy = samples.iter().filter(|(_, _, thread)| *thread == "busy");
            let nanos: i64 = busy.clone().map(|(_, nanos, _)| nanos).sum();
            assert!(nanos <= 2 * profile.duration_nanos, "{nanos} in {}", profile.duration_nanos);
            // On a busy machine the thread may hardly run, so retry until it is sampled.
            if busy
                .clone()
                .any(|(functions, _, _)| is_in(functions, "tests::spins") && functions.len() > 5)
            {
                return;
            }
        }
    }

    #[tokio::test]
    async fn all_threads_are_told_with_where_they_are() {
        needs::require!(Slow);
        let _thread = Thread::start("lazy", waits);
        loop {
            let answer = get("/debug/pprof/goroutine").await;
            let profile = unpacked(&answer);
            let found = samples(&profile).iter().any(|(functions, _, thread)| {
                *thread == "lazy" && is_in(functions, "tests::waits")
            });
            let text = get("/debug/pprof/goroutine?debug=2").await;
            // The thread may only just have started, so retry until it is seen.
            if found && text.text().contains("(lazy):\n") && text.text().contains("tests::waits\n")
            {
                return;
            }
        }
    }

    #[tokio::test]
    async fn a_profile_ends_when_its_asker_has_gone() {
        let (sender, ended) = mpsc::channel();
        let asked = work(move |gone| {
            while !gone.load(Ordering::Acquire) {
                std::thread::sleep(Duration::from_millis(1));
            }
            sender.send(()).expect("the test waits");
            busy()
        });
        let asked = tokio::spawn(asked);
        tokio::task::yield_now().await;
        asked.abort();
        asked.await.expect_err("it was dropped");
        ended.recv_timeout(launcher::TIMEOUT).expect("the work ends");
    }

    #[tokio::test]
    async fn functions_are_named_by_address() {
        needs::require!(Slow);
        let address = spins as fn(&AtomicBool) as usize;
        let answer = get(&format!("/debug/pprof/symbol?{address:#x}+0x1")).await;
        let lines: Vec<_> = answer.text().lines().collect();
        assert_eq!(lines[0], "num_symbols: 1");
        assert!(lines[1].starts_with(&format!("{address:#x} ")), "{lines:?}");
        assert!(lines[1].ends_with("tests::spins") && lines.len() == 2, "{lines:?}");
    }

    #[tokio::test]
    async fn what_is_not_there_says_why() {
        let index = get("/debug/pprof/").await;
        for (name, _) in PAGES {
            assert!(index.text().contains(&format!("href=\"{name}\"")), "{name}");
        }
        assert_eq!(get("/debug/pprof").await.header("location"), Some("/debug/pprof/"));
        let trace = get("/debug/pprof/trace").await;
        assert_eq!(trace.status, 404);
        assert!(trace.text().starts_with("No such profile: "), "{}", trace.text());
        assert_eq!(get("/debug/pprof/nonsense").await.text(), "Unknown profile\n");
        let heap = get("/debug/pprof/heap").await;
        let profile = unpacked(&heap);
        assert!(samples(&profile)[0].1 > 1 << 20);
        assert!(get("/debug/pprof/threadcreate?debug=1").await.text().lines().count() > 0);
        assert!(get("/debug/pprof/cmdline").await.text().contains("quorate"));
    }
}
