//! Adds the names of the program under test to the released lists, for `scripts/release`. It only
//! adds: the other tests of this folder fail if a listed name has gone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quorate_config::flags::{FILE_ONLY, FLAGS, IGNORED};

use super::binary::{first_columns, help, member_metrics, output, rows, run_json_steps};
use super::console::{run_in_the_command, run_on_a_member};
use super::fields::Fields;
use crate::kit::process::{files, runtime};

/// A field that only some runs have would make the tests fail now and then.
const RUNS: usize = 3;

fn path(from_root: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(from_root)
}

pub(super) fn list(name: &str) -> PathBuf {
    path("tests/compatibility/released").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(list(name)).unwrap()
}

/// Appends those of `found` that the list lacks.
pub(super) fn grow(name: &str, found: impl IntoIterator<Item = String>) {
    let text = read(name);
    let new = found.into_iter().filter(|row| !rows(&text).any(|listed| listed == row));
    fs::write(list(name), new.fold(text.clone(), |text, row| text + &row + "\n")).unwrap();
}

/// Returns the subcommands and the flags that a help lists.
fn offered(help: &str) -> (Vec<&str>, Vec<&str>) {
    let sections = help.split("\n\n").filter_map(|it| it.trim_start().split_once('\n'));
    let commands = sections
        .filter(|(title, _)| title.to_lowercase().trim_end_matches(':').ends_with("commands"))
        .flat_map(|(_, lines)| lines.lines().filter(|line| !line.starts_with("        ")))
        .filter_map(|line| line.split([' ', ',']).find(|word| !word.is_empty()));
    let is_flag = |word: &&str| {
        let name = word.trim_start_matches('-');
        !name.is_empty() && name != *word && name.chars().all(|c| c.is_alphanumeric() || c == '-')
    };
    let flags = first_columns(help).into_iter().filter(is_flag);
    let is_own = |name: &&str| !["help", "h", "--help", "-h"].contains(name);
    (commands.filter(is_own).collect(), flags.filter(is_own).collect())
}

#[test]
#[ignore = "scripts/release runs it"]
fn commands() {
    let text = read("commands.txt");
    let mut listed = BTreeMap::<String, BTreeSet<String>>::new();
    for (command, names) in rows(&text).map(|row| row.split_once(": ").unwrap()) {
        listed.entry(command.to_owned()).or_default().extend(names.split(' ').map(str::to_owned));
    }
    let usage = output("quorate --help", &[]);
    let tools = usage.lines().filter_map(|line| line.strip_prefix("  quorate ")?.split(' ').next());
    let tools = tools.filter(|word| word.starts_with(char::is_alphabetic));
    let mut left = BTreeSet::from_iter(tools.map(|tool| format!("quorate {tool}")));
    left.extend(listed.keys().cloned());
    let mut new = Vec::new();
    // A command comes before its subcommands, whose help may repeat its flags.
    while let Some(command) = left.pop_first() {
        let help = help(&command);
        let (commands, flags) = offered(&help);
        // etcd's names lead to the same subcommands as Quorate's.
        if !command.starts_with("etcd") {
            left.extend(commands.iter().map(|name| format!("{command} {name}")));
        }
        let is_known = |name: &str| {
            listed.iter().filter(|(_, names)| names.contains(name)).any(|(other, _)| {
                let other = other.strip_suffix(" options").unwrap_or(other);
                other == command
                    || (name.starts_with('-') && command.starts_with(&format!("{other} ")))
                    || command == format!("{other} options")
            })
        };
        let names = Vec::from_iter(commands.into_iter().chain(flags).filter(|it| !is_known(it)));
        if !names.is_empty() {
            new.push(format!("{command}: {}", names.join(" ")));
            listed.entry(command).or_default().extend(names.into_iter().map(str::to_owned));
        }
    }
    grow("commands.txt", new);
}

#[test]
#[ignore = "scripts/release runs it"]
fn settings_metrics_and_methods() {
    let flags = FLAGS.iter().map(|it| [it.name, &it.env(), it.key().unwrap_or("-")].join(" "));
    let keys = FILE_ONLY.iter().map(|setting| format!("- - {}", setting.key));
    let ignored = IGNORED.iter().map(|name| format!("{name} - -"));
    grow("settings.txt", flags.chain(keys).chain(ignored));
    grow("member-metrics.txt", member_metrics());
    grow("metrics.txt", super::binary::check_routes_and_list_metrics());
    fs::write(list("descriptors.bin"), quorate_proto::DESCRIPTORS).unwrap();
}

/// The command or route of a step, without its marks and arguments.
fn subject(step: &str) -> Vec<&str> {
    let words = step.lines().next().unwrap_or_default().split(' ');
    let words = words.skip_while(|word| ["await", "backup"].contains(word));
    // `bench` has the same report for all its workloads.
    let length = if step.starts_with("bench ") { 1 } else { 3 };
    let is_name = |word: &&str| word.starts_with(char::is_alphabetic) && !word.ends_with('/');
    words.take_while(is_name).take(length).collect()
}

fn listed_fields(step: &str) -> &str {
    step.find("\n.").or(step.find("\n[")).map_or("", |at| &step[at..])
}

/// Adds the fields that all `runs` have found, and that no step with the same subject lists. A run
/// has no fields for a step that it has left out.
fn grow_steps(name: &str, runs: &[Vec<Fields>]) {
    let text = read(name);
    let mut steps = Vec::from_iter(text.trim_end().split("\n$ ").map(str::to_owned));
    for at in 1..steps.len() {
        let alike = steps.iter().filter(|step| subject(step) == subject(&steps[at]));
        let mut new = runs[0][at - 1].beyond(&String::from_iter(alike.map(|it| listed_fields(it))));
        let found = Vec::from_iter(runs.iter().map(|run| &run[at - 1]).filter(|it| !it.is_empty()));
        new.retain(|field| found.iter().all(|fields| fields.lacks(field).is_empty()));
        if !listed_fields(&steps[at]).is_empty() {
            new.chunks(3).for_each(|line| steps[at] += &format!("\n{}", line.join(" ")));
        }
    }
    fs::write(list(name), steps.join("\n$ ") + "\n").unwrap();
}

#[test]
#[ignore = "scripts/release runs it"]
fn json_fields() {
    grow_steps("json.txt", &[(); RUNS].map(|()| run_json_steps()));
    let both =
        || runtime().block_on(async { [run_in_the_command().await, run_on_a_member().await] });
    grow_steps("console.txt", [(); RUNS].map(|()| both()).as_flattened());
}

/// The texts between `before` and `after` in the Rust files below `folder`, outside their tests.
fn in_source(folder: &str, before: &str, after: &[char]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (file, content) in files(&path(folder)) {
        let name = file.to_string_lossy();
        if name.ends_with(".rs") && !name.contains("test") {
            let text = String::from_utf8(content).unwrap();
            let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
            let starts = code.split(before).skip(1);
            found.extend(starts.filter_map(|rest| rest.split(after).next().map(str::to_owned)));
        }
    }
    assert!(!found.is_empty(), "{folder} has no {before:?}: update this test");
    found
}

/// The program cannot list these, and a test of each needs a request.
#[test]
#[ignore = "scripts/release runs it"]
fn routes_are_listed_by_hand() {
    let mut lacking = Vec::new();
    let mut demand = |file: &str, prefix: &str, names: BTreeSet<String>| {
        let text = read(file);
        let words =
            BTreeSet::from_iter(text.split(|c: char| !c.is_alphanumeric() && !"_/-".contains(c)));
        for name in names.iter().map(|name| format!("{prefix}{name}")) {
            if !words.contains(&*name) && !text.contains(&format!("{name}/1")) {
                lacking.push(format!("{file} lacks {name}"));
            }
        }
    };
    let peer_routes = in_source("src/server/peer", "\"/quorate/", &['"', '{']);
    let peer_routes = peer_routes.iter().map(|route| route.trim_end_matches('/').to_owned());
    demand("routes.txt", "/quorate/", peer_routes.collect());
    let mut routes = in_source("src/console/api", "\n        \"", &['>']);
    routes = routes.iter().filter_map(|arm| arm.strip_suffix("\" =").map(str::to_owned)).collect();
    demand("console.txt", "", routes);
    assert!(lacking.is_empty(), "add these to tests/compatibility/released: {lacking:#?}");
}
