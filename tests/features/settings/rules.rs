//! Checks every flag of every command against the rules in docs/reference/flag-syntax.md.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::{Arg, ArgAction, Command, Id};
use quorate_config::Config;
use quorate_config::flags::FLAGS;
use quorate_config::slot::Slot;
use quorate_flags::command::{is_switch, prepare};

use crate::features::settings::loader::{flags, load};

/// `command` without required arguments, so that each flag can be given alone.
fn optional(command: Command) -> Command {
    let groups: Vec<Id> = command.get_groups().map(|group| group.get_id().clone()).collect();
    let relax = |command: Command, id| command.mut_group(id, |group| group.required(false));
    groups
        .into_iter()
        .fold(command, relax)
        .mut_args(|arg| {
            let none = || Resettable::<Id>::Reset;
            arg.required(false).required_unless_present(none()).requires(none())
        })
        .mut_subcommands(optional)
}

/// The values of `flag` after it was given once for each of `given`.
fn values(root: &Command, names: &[&str], flag: &Arg, given: &[&str]) -> Option<Vec<String>> {
    let given = given.iter().map(|value| format!("--{}={value}", flag.get_long().unwrap()));
    let args: Vec<String> = names.iter().map(ToString::to_string).chain(given).collect();
    let matches =
        root.clone().no_binary_name(true).try_get_matches_from(prepare(root, &args).1).ok()?;
    let own =
        names.iter().fold(&matches, |matches, name| matches.subcommand_matches(name).unwrap());
    let values = own.get_raw(flag.get_id().as_str()).into_iter().flatten();
    Some(values.map(|value| value.to_string_lossy().into_owned()).collect())
}

fn check(root: &Command, names: &[&str], flag: &Arg) {
    let place = format!("{} {names:?} {}", root.get_name(), flag.get_id());
    let read = |given: &[&str]| values(root, names, flag, given);
    let expect = |given: &[&str], expected: &[&str]| {
        assert_eq!(
            read(given).unwrap_or_else(|| panic!("{place}: {given:?}")),
            expected,
            "{place}"
        );
    };
    if is_switch(flag) {
        return expect(&["T", "0"], &["0"]);
    }
    let possible = flag.get_possible_values();
    let forms = ["128", "1s", "a:1", "now", "/a", "20261224-170000-1a2b3c4d"];
    let mut samples = possible.iter().map(|value| value.get_name()).chain(forms);
    let sample = samples.find(|sample| read(&[sample]).is_some()).expect(&place);
    let is_list = matches!(flag.get_action(), ArgAction::Append);
    expect(&[sample, sample], &[sample, sample][..1 + usize::from(is_list)]);
    if flag.get_value_delimiter().is_some() {
        expect(&[&format!("{sample}, {sample},")], &[sample, sample]);
    }
    let kind = flag.get_value_parser().type_id();
    if root.get_name().contains("bench")
        && matches!(flag.get_long(), Some("cacert" | "cert" | "key"))
    {
        assert_eq!(read(&[""]), None, "{place}");
    } else if kind == TypeId::of::<PathBuf>() {
        // An empty path unsets a flag, and adds nothing to a list.
        assert_eq!(read(&[sample, ""]), read(&[sample][..usize::from(is_list)]), "{place}");
    } else if sample == "128" && read(&["1.5"]).is_none() {
        expect(&["0x8_0"], &["128"]);
    }
}

/// Checks the flags of `command` and its subcommands. Returns their number.
fn walk(root: &Command, names: &[&str], command: &Command) -> usize {
    // A group cannot run, so its flags are given to its first command.
    let below = std::iter::successors(Some(command), |group| group.get_subcommands().next());
    let leaf: Vec<&str> =
        names.iter().copied().chain(below.skip(1).map(Command::get_name)).collect();
    let mut count = 0;
    for flag in command.get_arguments().filter(|arg| !arg.is_positional()) {
        check(root, &leaf, flag);
        count += 1;
    }
    for next in command.get_subcommands() {
        count += walk(root, &[names, &[next.get_name()]].concat(), next);
    }
    count
}

#[test]
fn all_flags_of_tools_and_proxies_follow_the_rules() {
    needs::require!(Slow);
    for root in [
        quorate_ctl::command(),
        quorate_utl::command(),
        quorate_bench::command(),
        quorate_proxy::command(),
    ] {
        root.clone().debug_assert();
        let root = optional(root);
        assert!(walk(&root, &[], &root) > 30, "{}", root.get_name());
    }
    quorate_ctl::console_command().debug_assert();
    quorate_rehearse::command().debug_assert();
}

#[test]
fn all_flags_of_a_member_follow_the_rules() {
    for flag in FLAGS {
        let (given, same): (&[&str], _) = match (flag.slot)(&mut Config::default()) {
            Slot::Bool(_) => (&["T", "0"], Some("false")),
            Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => (&["1", "0x8_0"], Some("128")),
            Slot::Duration(_) => (&["1s", "1m"], Some("60s")),
            Slot::Path(_) => (&["a", ""], None),
            Slot::Urls(_) | Slot::Origins(_) | Slot::UniqueList(_) => {
                (&["unix://a", "unix://b, unix://c,"], Some("unix://b,unix://c"))
            }
            Slot::Text(_) | Slot::Set(_) | Slot::List(_) => (&["a", "b"], Some("b")),
            Slot::Choice(_, words) | Slot::Choices(_, words) => (words, words.last().copied()),
            Slot::Gates(_) | Slot::Options(_) => (&[" AllBeta=false, "], Some("AllBeta=false")),
        };
        let read = |values: &[&str]| {
            let args: Vec<_> =
                values.iter().map(|value| format!("--{}={value}", flag.name)).collect();
            let args: Vec<_> = args.iter().map(String::as_str).collect();
            load(&args, &[]).0.map_err(|error| error.to_string())
        };
        assert_eq!(read(given), read(same.as_slice()), "{}", flag.name);
    }
    let unset =
        ["--cipher-suites=", "--max-concurrent-streams=0", "--distributed-tracing-address="];
    assert_eq!(flags(&unset), Config::default());
    assert_eq!(flags(&["--peer-cert-allowed-cn="]).peer_tls.allowed_cn, [""]);
}
