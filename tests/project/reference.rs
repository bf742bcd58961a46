//! Generates docs/reference from the tables of flags and metrics, and fails if a page is stale.
//! `REWRITE_REFERENCE=1` writes the pages instead.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command};
use quorate_config::flags::{DEPRECATED, FILE_ONLY, FLAGS, Flag, Group, IGNORED};
use quorate_config::slot::Slot;
use quorate_config::{Config, Gate};
use quorate_flags::command::is_switch;
use quorate_telemetry::metrics::{AT_ZERO, CATALOGUE, Description};

const REWRITE: &str = "REWRITE_REFERENCE=1 cargo test --test server reference::";

fn check(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference").join(name);
    let page = format!("<!-- Generated, do not edit. To update: {REWRITE} -->\n\n{text}");
    if env::var_os("REWRITE_REFERENCE").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        return fs::write(path, page).unwrap();
    }
    let committed = fs::read_to_string(path).unwrap_or_default();
    let stale = format!("docs/reference/{name} is stale. Run: {REWRITE}");
    for (found, expected) in committed.lines().zip(page.lines()) {
        assert_eq!(found, expected, "{stale}");
    }
    assert!(committed == page, "{stale}");
}

/// `text` as Markdown that reads the same. Its code spans stay.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.replace('*', "\\*").replace('<', "&lt;"),
        _ => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

/// Code spans with commas between them. Empty words are left out.
fn code(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let words = words.into_iter().filter(|word| !word.as_ref().is_empty());
    Vec::from_iter(words.map(|word| format!("`{}`", word.as_ref()))).join(", ")
}

fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let lines = [head, ["---"; N]].map(|line| line.map(str::to_owned)).into_iter().chain(rows);
    let cell = |text: String| text.replace('|', "\\|").replace('\n', " ");
    lines.fold("\n".to_owned(), |text, line| text + "| " + &line.map(cell).join(" | ") + " |\n")
}

fn flag_row(flag: &Flag) -> [String; 4] {
    let mut config = Config::default();
    let slot = (flag.slot)(&mut config);
    let kind = match &slot {
        Slot::Bool(_) => "boolean".to_owned(),
        Slot::Choice(_, words) | Slot::Choices(_, words) => code(*words),
        _ => slot.value_name().trim_matches(['<', '>']).to_owned(),
    };
    let mut help = escape(flag.help);
    if DEPRECATED.iter().any(|(name, _)| *name == flag.name) {
        help += " **Deprecated.**";
    }
    match flag.key() {
        None => help += " No key.",
        Some(key) if key != flag.name => help += &format!(" Key: `{key}`."),
        Some(_) => {}
    }
    if let Some(variable) = flag.old_env() {
        help += &format!(" `{variable}` sets it too.");
    }
    [format!("`--{}`", flag.name), kind, code([flag.default_text()]), help]
}

const FLAGS_HEAD: &str = "\
# Server flags

The flags of a member, as `quorate --help` lists them. [Commands](commands.md) has those of the
tools and proxies, and the [rules for flags](flag-syntax.md) say how values are written.

Each setting can also be an environment variable, or a key in the YAML file of `--config-file`:

| | flag | variable | key |
| --- | --- | --- | --- |
| etcd's settings | `--data-dir` | `ETCD_DATA_DIR` | `data-dir` |
| [Quorate's own](#quorate) | `--backup-to` | `QUORATE_BACKUP_TO` | `backup-to` under `quorate:` |

The tables name a key only where it differs from the flag. A dot in a key stands for nesting. Beside
a configuration file, etcd's flags and variables are ignored. Among Quorate's own, a flag outranks a
variable, which outranks the file.
In [a file](../configuration.md), durations and sizes take units.
";

#[test]
fn the_page_of_flags_is_current() {
    let mut page = FLAGS_HEAD.to_owned();
    for &group in Group::ALL {
        page += &format!("\n## {group}\n");
        if group == Group::Own {
            page += "\nQuorate's own settings. etcd 3.7 does not have them.\n";
        }
        let flags = FLAGS.iter().filter(|flag| flag.group == group);
        page += &table(["flag", "type", "default", "description"], flags.map(flag_row));
    }
    page += "\n## Feature gates\n\nThe names for `--feature-gates`, which are etcd's. `NonBlockingDefrag` is accepted without effect, because Quorate always defragments online.\n";
    let gates = Gate::ALL.iter().map(|gate| {
        [code([gate.name()]), gate.stage().label().to_lowercase(), gate.default().to_string()]
    });
    page += &table(["gate", "stage", "default"], gates);
    let keys = code(FILE_ONLY.iter().map(|setting| setting.key));
    page += &format!("\n## Keys without a flag\n\n{keys}\n");
    let idle = FLAGS.iter().filter(|flag| flag.help.starts_with("No effect")).map(|flag| flag.name);
    let idle = code(idle.chain(IGNORED.iter().copied()).map(|name| format!("--{name}")));
    page += &format!("\n## Accepted without effect\n\n{idle}\n");
    page +=
        "\nSee also the [settings of older releases](flag-syntax.md#settings-of-older-releases).\n";
    check("flags.md", &page);
}

/// The flag with its short form and its value, or the name of a positional argument.
fn spelling(arg: &Arg) -> String {
    let value = arg.get_value_names().and_then(<[_]>::first);
    let value = value.map_or(arg.get_id().as_str(), |name| name.as_str());
    let name = match arg.get_long() {
        Some(long) if is_switch(arg) => format!("--{long}"),
        Some(long) => format!("--{long} {value}"),
        None => value.to_owned(),
    };
    code(arg.get_short().map(|short| format!("-{short}")).into_iter().chain([name]))
}

fn argument_row(arg: &Arg) -> [String; 3] {
    let defaults = arg.get_default_values().iter().filter(|_| !arg.is_hide_default_value_set());
    let mut help = escape(&arg.get_help().map(ToString::to_string).unwrap_or_default());
    let values = arg.get_possible_values();
    if !is_switch(arg) && !values.is_empty() {
        help += &format!(" ({})", code(values.iter().map(|value| value.get_name())));
    }
    [spelling(arg), code(defaults.map(|value| value.to_string_lossy())), help]
}

/// The sections of `command` and its subcommands. `seen` has the command that first had each row:
/// the tools and the workloads of `bench` share dozens of flags, which are described once.
fn sections(name: &str, command: &Command, seen: &mut BTreeMap<[String; 3], String>) -> String {
    let level = if name.split(' ').count() == 2 { "##" } else { "###" };
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
    let mut text = format!("\n{level} {name}\n");
    for paragraph in about.unwrap_or_default().trim().split("\n\n") {
        text += &match paragraph.starts_with("  ") {
            true => format!("\n```text\n{paragraph}\n```\n"),
            false => format!("\n{}\n", escape(paragraph)),
        };
    }
    let (mut rows, mut shared) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    // ctl takes its positional arguments as undescribed words, and parses them itself.
    let is_described = |arg: &&Arg| !arg.is_positional() || arg.get_help().is_some();
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()).filter(is_described) {
        let row = argument_row(arg);
        let first = seen.entry(row.clone()).or_insert_with(|| name.to_owned());
        match arg.get_long().filter(|_| first.as_str() != name) {
            Some(long) => shared.entry(first.clone()).or_default().push(format!("--{long}")),
            None => rows.push(row),
        }
    }
    if !rows.is_empty() {
        text += &table(["argument", "default", "description"], rows);
    }
    for (first, flags) in shared {
        text += &format!("\nAs in [{first}](#{}): {}.\n", first.replace(' ', "-"), code(flags));
    }
    for next in command.get_subcommands().filter(|next| !next.is_hide_set()) {
        text += &sections(&format!("{name} {}", next.get_name()), next, seen);
    }
    text
}

const COMMANDS_HEAD: &str = "\
# Commands

The commands and flags of [config](#quorate-config), [init](#quorate-init), [cert](#quorate-cert),
[ctl](#quorate-ctl), [console](#quorate-console), [utl](#quorate-utl),
[bench](#quorate-bench), the [gateway](#quorate-gateway) and the [gRPC proxy](#quorate-grpc-proxy).
The flags of a command also apply to its subcommands, and `--help` shows its usage line.
[Server flags](flags.md) has the flags of a member, and the [rules for flags](flag-syntax.md) say how
values are written. For `quorate local-cluster`, `quorate engines` and `ctl` with
`ETCDCTL_API=2`, see their `--help`.
";

#[test]
fn the_page_of_commands_is_current() {
    let tools = [
        ("config", quorate::config_command::command()),
        ("init", quorate_init::init_command()),
        ("cert", quorate_init::cert_command()),
        ("ctl", quorate_ctl::command()),
        ("console", quorate_ctl::console_command()),
        ("rehearse", quorate_rehearse::command()),
        ("utl", quorate_utl::command()),
        ("bench", quorate_bench::command()),
    ];
    let proxies = quorate_proxy::command();
    let tools = tools.iter().map(|(name, tool)| (*name, tool));
    let mut page = COMMANDS_HEAD.to_owned();
    let mut seen = BTreeMap::new();
    for (name, command) in tools.chain(proxies.get_subcommands().map(|p| (p.get_name(), p))) {
        page += &sections(&format!("quorate {name}"), command, &mut seen);
    }
    check("commands.md", &page);
}

fn metric_row(metric: &Description) -> [String; 4] {
    let mut help = escape(metric.help);
    if AT_ZERO.iter().any(|(name, _)| *name == metric.name) {
        help = help.replace("; always 0 here", "") + " **Always 0.**";
    }
    [code([metric.name]), metric.kind.to_owned(), code(metric.labels), help]
}

const METRICS_HEAD: &str = "\
# Metrics

A member serves these Prometheus metrics at `/metrics`, on its client URLs and on
`--listen-metrics-urls`. A metric with labels appears with its first sample.

[Quorate's own metrics](#quorate-storage) begin with `quorate_`. The others have etcd's names,
types, labels and buckets, so its dashboards and alerts work unchanged. Those marked **Always 0**
exist on a member only for that reason. The metrics of Go's runtime are left out, except for two
about threads and CPUs. The [proxies](../proxies.md) serve metrics of their own.
";

#[test]
fn the_secure_example_is_what_init_writes() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/secure.yml");
    if env::var_os("REWRITE_REFERENCE").is_some() {
        fs::write(&path, quorate_init::example()).unwrap();
    }
    assert_eq!(fs::read_to_string(path).unwrap(), quorate_init::example(), "Run: {REWRITE}");
}

#[test]
fn the_page_of_metrics_is_current() {
    let mut page = METRICS_HEAD.to_owned();
    for (group, metrics) in CATALOGUE {
        page += &format!("\n## {group}\n");
        page += &table(["metric", "type", "labels", "description"], metrics.iter().map(metric_row));
    }
    check("metrics.md", &page);
}
