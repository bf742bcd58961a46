//! Tests the last log line of a member that panics.

use crate::kit::process::{Setup, use_debug_build};

#[test]
fn a_panic_is_logged_with_its_backtrace_on_request() {
    use_debug_build();
    for is_wanted in [true, false] {
        let mut setup = Setup::new(&[]);
        setup.env.insert("GOFAIL_FAILPOINTS".to_owned(), "walBeforeSync=panic".into());
        setup.env.insert("RUST_BACKTRACE".to_owned(), u8::from(is_wanted).to_string().into());
        let mut daemon = setup.spawn();
        assert!(!daemon.wait().success());
        let line = daemon.logged("panic").unwrap_or_else(|| panic!("{}", daemon.log_text()));
        let has_names = line["stacktrace"].as_str().map(|it| it.contains("quorate_storage::wal"));
        assert_eq!(has_names, is_wanted.then_some(true), "{line}");
    }
}
