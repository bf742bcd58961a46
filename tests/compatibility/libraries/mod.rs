//! Runs the upstream test suites of client libraries in other languages. A test that passes against
//! etcd must pass against Quorate.
//!
//! Each suite runs twice in parallel: against three members of the installed etcd, and against
//! three members of the binary under test. etcd's result is the baseline, so a test that fails
//! against every current server does not count against Quorate. Such tests are listed by name, and
//! so are tests that are known to fail against Quorate. The lists must be accurate: an unlisted
//! test that fails is an error, and so is a listed test that passes.
//!
//! The libraries are installed once from their registries, under the target directory. If that is
//! impossible, the tests are skipped. `QUORATE_SKIP_CLIENTS=1` skips them too.

use crate::kit::rig;

mod cluster;
pub mod environment;
mod junit;
mod node;
mod python;
mod verdict;

use std::thread;

use cluster::Cluster;
use rig::program::Program;
use verdict::{Results, Verdict};

/// Runs a suite against both programs, and fails if they differ where they should not.
fn compare(expected: &Verdict, suite: impl Fn(&Cluster) -> Results + Sync) {
    let against = |program| suite(&Cluster::start(program));
    let (etcd, quorate) = thread::scope(|scope| {
        let etcd = scope.spawn(|| against(Program::Etcd));
        let quorate = against(Program::Quorate);
        (etcd.join().expect("the suite against etcd"), quorate)
    });
    print!("{}", verdict::table(&etcd, &quorate));
    let problems = expected.problems(&etcd, &quorate);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn etcd3_of_python_finds_what_it_finds_with_etcd() {
    needs::require!(Slow, ClientLibraries, Etcd34, Python, Program("kill"));
    let suite = python::Suite {
        library: "etcd3",
        requirements: include_str!("requirements-etcd3.txt"),
        arguments: &["tests/test_etcd3.py"],
        own: &[("test_auth.py", include_str!("auth_of_etcd3.py"))],
    };
    let expected = Verdict {
        passes_min: 83,
        unfit: &[(
            "tests.test_etcd3.TestClient::test_user_pwd_auth",
            "it patches a module `etcdrpc`, which the library does not have under that name",
        )],
        later: &[],
    };
    let Some(suite) = suite.prepare() else { return };
    compare(&expected, |cluster| suite.run(cluster));
}

#[test]
fn aetcd_of_python_finds_what_it_finds_with_etcd() {
    needs::require!(Slow, ClientLibraries, Etcd34, Python, Program("kill"));
    let suite = python::Suite {
        library: "aetcd",
        requirements: include_str!("requirements-aetcd.txt"),
        arguments: &["tests/integration", "--with-cluster"],
        own: &[],
    };
    let expected = Verdict { passes_min: 60, unfit: &[], later: &[] };
    let Some(suite) = suite.prepare() else { return };
    compare(&expected, |cluster| suite.run(cluster));
}

#[test]
fn etcd3gw_of_python_finds_what_it_finds_with_etcd() {
    needs::require!(Slow, ClientLibraries, Etcd34, Python, Program("kill"));
    let suite = python::Suite {
        library: "etcd3gw",
        requirements: include_str!("requirements-etcd3gw.txt"),
        arguments: &["etcd3gw/tests/test_etcd3gw.py"],
        own: &[],
    };
    let expected = Verdict { passes_min: 22, unfit: &[], later: &[] };
    let Some(suite) = suite.prepare() else { return };
    compare(&expected, |cluster| suite.run(cluster));
}

#[test]
fn etcd3_of_node_finds_what_it_finds_with_etcd() {
    needs::require!(Slow, ClientLibraries, Etcd34, Program("node"), Program("npm"));
    let expected = Verdict { passes_min: 23, unfit: &[], later: &[] };
    let Some(suite) = node::Suite::prepare() else { return };
    compare(&expected, |cluster| suite.run(cluster));
}
