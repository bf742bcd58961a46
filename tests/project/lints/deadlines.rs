//! Checks that only `launcher::TIMEOUT` limits how long a step of a test may take, so that a stall
//! of the machine changes no verdict. `tests/kit/deadlines.rs` has the names of all other limits.

use std::fs;
use std::path::Path;

/// Paths below `tests/` that define the limits, have a clock of their own, or have examples.
const EXEMPT: [&str; 4] =
    ["launcher", "kit/deadlines.rs", "faults/sim", "project/lints/deadlines.rs"];

/// The file, a part of the finding, and why it is right.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("compatibility/libraries/environment.rs", "INSTALLATION", "a download takes minutes"),
    ("compatibility/libraries/node.rs", "CASES", "a library's whole suite takes minutes"),
    ("compatibility/libraries/python.rs", "SUITE", "a library's whole suite takes minutes"),
    ("compatibility/parity/run.rs", "LOOP_WAIT", "it is the moment for a fault, and no limit"),
    ("faults/fuzz/main.rs", "HANG", "it is the watchdog of a program without the launcher"),
];

/// A limit is right if it has one of these words.
const ALLOWED: [&str; 4] = ["TIMEOUT", "ATTEMPT", "BRIEFLY", "expiring"];

fn is_of_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c| !is_of_word(c)).filter(|word| !word.is_empty())
}

/// Returns the start of `code`, up to one of `ends` outside of brackets, or to the closing bracket.
fn until<'a>(code: &'a str, ends: &[char]) -> &'a str {
    let mut depth = 0;
    let end = code.find(|c| {
        depth += i32::from("([{".contains(c)) - i32::from(")]}".contains(c));
        depth < 0 || depth == 0 && ends.contains(&c)
    });
    &code[..end.unwrap_or(code.len())]
}

/// Whether `limit` has a length of its own. `before` is the code before it, where its variables are
/// bound. A parameter or a field is judged at the call that gives it.
fn is_own(limit: &str, before: &str) -> bool {
    if words(limit).any(|word| ALLOWED.contains(&word)) {
        return limit.contains('/');
    }
    // A number behind a dot is a field.
    words(&limit.replace(".0", "")).any(|word| {
        let is_literal_or_constant = !word.contains(char::is_lowercase);
        let function = before.rfind("fn ").unwrap_or(0);
        let binding = before[function..].rfind(&format!("let {word} =")).map(|at| function + at);
        let is_bound_to_own = binding.is_some_and(|at| {
            let value = until(before[at..].split_once('=').expect("it was found").1, &[';']);
            is_own(value, &before[..at])
        });
        is_literal_or_constant || word == "Duration" || is_bound_to_own
    })
}

/// Returns the limit of the call whose arguments begin `rest`, if `name` takes one.
fn limit_of_call<'a>(name: &str, rest: &'a str) -> Option<&'a str> {
    let first = until(rest, &[',']);
    match name {
        "client_within" => Some(until(rest.get(first.len() + 1..)?, &[','])),
        _ if name.ends_with("timeout") || name.ends_with("_within") => Some(first),
        _ => None,
    }
}

/// Returns each upper bound of its own in `source`, with its line.
fn own_limits(source: &str) -> Vec<(usize, String)> {
    let without_comment = |line: &'_ str| line.split("// ").next().unwrap_or_default().to_owned();
    let code = Vec::from_iter(source.lines().map(without_comment)).join("\n");
    let mut found = Vec::new();
    let mut judge = |at: usize, limit: &str| {
        if is_own(limit, &code[..at]) {
            let limit = Vec::from_iter(limit.split_whitespace()).join(" ");
            found.push((code[..at].matches('\n').count() + 1, limit));
        }
    };
    for (at, _) in code.match_indices('(') {
        let (before, rest) = (&code[..at], &code[at + 1..]);
        let head = before.trim_end_matches(is_of_word);
        let name = &before[head.len()..];
        if let Some(limit) = limit_of_call(name, rest).filter(|_| !head.ends_with("fn ")) {
            judge(at, limit);
        } else if let Some(sum) = rest.strip_prefix(") + ").filter(|_| head.ends_with("Instant::"))
        {
            judge(at, until(sum, &[',', ';']));
        } else if before.ends_with("assert!") {
            let condition = until(rest, &[',']);
            let bound = condition.split_once(".elapsed()").and_then(|(_, it)| it.split_once(" <"));
            if let Some((_, limit)) = bound {
                judge(at, limit.trim_start_matches('='));
            }
        }
    }
    for (at, _) in code.match_indices("const ") {
        let Some((name, rest)) = until(&code[at..], &[';']).split_once(": ") else { continue };
        let gives_up = ["TIMEOUT", "DEADLINE", "PATIENCE", "WITHIN"].map(|end| name.ends_with(end));
        if gives_up.contains(&true) && rest.contains("Duration =") {
            judge(at, rest);
        }
    }
    found.sort();
    found
}

/// Adds the findings in `path`, which begins at `tests/`.
fn check(path: &Path, found: &mut Vec<String>) {
    let whole = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(path);
    let is_foreign = path.ends_with("node_modules") || path.ends_with("target");
    if is_foreign || EXEMPT.iter().any(|exempt| path == Path::new(exempt)) {
        return;
    }
    if whole.is_dir() {
        for entry in fs::read_dir(whole).unwrap() {
            check(&path.join(entry.unwrap().file_name()), found);
        }
    } else if path.extension() == Some("rs".as_ref()) {
        let source = fs::read_to_string(whole).unwrap();
        if !source.contains("start_paused = true") {
            let finding = |(line, limit)| format!("{}:{line}: {limit}", path.display());
            found.extend(own_limits(&source).into_iter().map(finding));
        }
    }
}

#[test]
fn only_the_watchdog_limits_a_step_that_has_to_succeed() {
    let mut found = Vec::new();
    check(Path::new(""), &mut found);
    for (file, part, reason) in EXCEPTIONS {
        let excused = found.extract_if(.., |it| it.starts_with(file) && it.contains(part));
        assert!(excused.count() > 0, "{file} needs no exception for {part} any more ({reason})");
    }
    assert!(found.is_empty(), "use a limit of tests/kit/deadlines.rs instead: {found:#?}");
}

#[test]
fn each_form_of_an_upper_bound_is_found() {
    for source in [
        "timeout(Duration::from_secs(5), call(TIMEOUT))",
        "stream.set_read_timeout(Some(SOON))",
        "cluster.client_within(\n    f(a, b),\n    3 * election,\n)",
        "let limit = Duration::from_secs(5);\nlines.recv_timeout(limit)",
        "timeout(TIMEOUT / 10, call)",
        "assert!(began.elapsed() <= REQUEST_TIMEOUT, \"{TIMEOUT}\")",
        "assert!(began.elapsed().as_secs() < 120)",
        "let deadline = Instant::now() + Duration::from_secs(5);",
        "const DEADLINE: Duration = Duration::from_secs(10);",
    ] {
        assert_eq!(own_limits(source).len(), 1, "{source}");
    }
}

#[test]
fn lower_bounds_pacing_and_named_limits_are_no_findings() {
    for source in [
        "timeout(rig::TIMEOUT, sleep(Duration::from_secs(5)))",
        "cluster.client_within(0, expiring(3 * election))",
        "let limit = 2 * ATTEMPT;\nlines.recv_timeout(limit)",
        "fn connect(limit: Duration) { endpoint.connect_timeout(limit) }",
        "fn ended_within(limit: Duration) {}",
        "assert!(began.elapsed() >= Duration::from_secs(5), \"{}\", a < 5)",
        "while began.elapsed() < Duration::from_secs(5) {}",
        "// timeout(Duration::from_secs(5), call)",
    ] {
        assert_eq!(own_limits(source), [], "{source}");
    }
}
