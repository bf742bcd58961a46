//! `limit add`

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::methods;
use quorate_core::limits::{DURATION_MAX, Measure, Rule};
use quorate_flags::duration::GoDuration;
use quorate_health::limits::{Answer, Miss};
use quorate_proto::quoratepb as pb;

use super::{ANY_QUOTA, Members, QUICK, message, reach, report};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::program::wants_json;

#[derive(Args, Debug)]
pub struct AddArgs {
    words: Vec<OsString>,
    /// How long the rule lasts, such as 30m, 1h or 7d; at most 30d
    #[arg(long = "for", value_name = "string")]
    duration: Option<String>,
    /// Name of the rule (default: derived from the other flags). An existing temporary rule with
    /// this name is replaced
    #[arg(long, value_name = "string")]
    name: Option<String>,
    /// Apply only to keys with this prefix
    #[arg(long, value_name = "string")]
    prefix: Vec<OsString>,
    /// Apply only to this user or client certificate name. Not to be confused with --user, which
    /// authenticates this command
    #[arg(long, value_name = "string")]
    client: Vec<OsString>,
    /// Apply only to this IP address or network
    #[arg(long, value_name = "string")]
    address: Vec<OsString>,
    /// Apply the limit separately to each directory, user or address
    #[arg(long, value_name = "string")]
    each: Option<String>,
    /// Reject reads and writes, and pause the client's watches; with --prefix, deletes are still
    /// allowed
    #[arg(long)]
    block: bool,
    /// Allow a rule that limits all requests together, or that blocks Kubernetes or several clients
    /// with more than half of the recent load
    #[arg(long)]
    force: bool,
    /// Rule mode: enforce, or warn to count violations without rejecting requests
    #[arg(long, value_name = "string")]
    mode: Option<String>,
    /// Maximum total size of current keys and values, such as 512Mi, or 25% (of the quota)
    #[arg(long, value_name = "string")]
    max_bytes: Option<String>,
    /// Maximum number of current keys; 0 rejects all new keys
    #[arg(long, value_name = "string")]
    max_keys: Option<String>,
    /// Maximum bytes put since the last compaction, such as 512Mi, or 25% (of the quota)
    #[arg(long, value_name = "string")]
    max_history_bytes: Option<String>,
    /// Maximum reads per second on each member
    #[arg(long, value_name = "string")]
    reads_per_second: Option<String>,
    /// Maximum writes per second on each member
    #[arg(long, value_name = "string")]
    writes_per_second: Option<String>,
    /// Maximum response bytes per second on each member
    #[arg(long, value_name = "string")]
    read_bytes_per_second: Option<String>,
    /// Maximum bytes put per second on each member
    #[arg(long, value_name = "string")]
    write_bytes_per_second: Option<String>,
    /// Maximum number of open watches on each member
    #[arg(long, value_name = "string")]
    max_watches: Option<String>,
}

/// Returns the value of a flag that selects requests. Unlike other flags, it keeps an empty value
/// and cannot be repeated, so that an unset variable or a repeated flag cannot silently change what
/// the rule matches.
pub(super) fn selector(flag: &str, values: &[OsString]) -> Result<Option<String>, Failure> {
    match values {
        [] => Ok(None),
        [value] => value
            .to_str()
            .map(|text| Some(text.to_owned()))
            .ok_or_else(|| Failure::arguments(format!("--{flag} has to be UTF-8"))),
        _ => {
            Err(Failure::arguments(format!("a rule takes one --{flag}"))
                .hint("add a rule for each"))
        }
    }
}

impl AddArgs {
    fn rule(&self) -> Result<Rule, Failure> {
        if let Some(word) = self.words.first() {
            return Err(Failure::arguments(format!("limit add takes only flags, not {word:?}")));
        }
        let prefix = selector("prefix", &self.prefix)?;
        let (client, address) =
            (selector("client", &self.client)?, selector("address", &self.address)?);
        let selects = prefix.as_ref().is_some_and(|it| !it.is_empty())
            || client.is_some()
            || address.is_some();
        let block = self.block.then(|| "true".to_owned());
        let given = [
            ("prefix", &prefix),
            ("user", &client),
            ("address", &address),
            ("each", &self.each),
            ("mode", &self.mode),
            ("block", &block),
            (Measure::Bytes.key(), &self.max_bytes),
            (Measure::Keys.key(), &self.max_keys),
            (Measure::History.key(), &self.max_history_bytes),
            (Measure::Reads.key(), &self.reads_per_second),
            (Measure::Writes.key(), &self.writes_per_second),
            (Measure::ReadBytes.key(), &self.read_bytes_per_second),
            (Measure::WriteBytes.key(), &self.write_bytes_per_second),
            (Measure::Watches.key(), &self.max_watches),
        ];
        let given = given.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
        let mut settings = Vec::from_iter(given);
        let name = self.name.clone().unwrap_or_else(|| derived_name(&settings));
        settings.insert(0, ("name", &name));
        let rule = Rule::parse(&settings, ANY_QUOTA).map_err(|error| {
            let failure = Failure::arguments(format!("invalid rule: {error}"));
            match error.setting {
                None if client.is_none() => {
                    failure.hint("--client names the user to limit; --user is the login")
                }
                _ => failure,
            }
        })?;
        if !selects && rule.each.is_none() && !rule.warns && !self.force {
            return Err(Failure::arguments("the rule would limit all requests together").hint(
                "name a --prefix, --client or --address; --user is the login. If all are meant, add --force",
            ));
        }
        Ok(rule)
    }

    fn duration(&self) -> Result<Duration, Failure> {
        let advice = "--for has to say how long the rule lasts, from 1s to 30d, such as --for 1h";
        let text = self.duration.as_deref().ok_or_else(|| Failure::arguments(advice))?;
        let lasts = quorate_flags::value::with_days(&text.replace(' ', ""))
            .filter(|it| (Duration::from_secs(1)..=DURATION_MAX).contains(it));
        lasts.ok_or_else(|| Failure::arguments(format!("{advice}, not {text:?}")))
    }
}

/// Derives a rule name from the settings. The name ignores the amounts, so that a command which
/// only changes an amount replaces the earlier rule.
fn derived_name(settings: &[(&str, &str)]) -> String {
    let is_target = |key: &str| ["prefix", "user", "address"].contains(&key);
    let target = settings.iter().filter(|(key, _)| is_target(key));
    let words =
        target.flat_map(|(_, value)| value.split(|c: char| !c.is_ascii_alphanumeric() && c != '.'));
    let kind = if settings.iter().any(|(key, _)| *key == "block") { "block" } else { "limit" };
    let mut name =
        Vec::from_iter([kind].into_iter().chain(words.filter(|it| !it.is_empty()))).join("-");
    name.truncate(48);
    let identity = settings.iter().map(|(key, value)| {
        let is_amount = Measure::ALL.iter().any(|measure| measure.key() == *key);
        format!("{key}={}\n", if is_amount { "" } else { value })
    });
    let identity = String::from_iter(identity);
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, identity.as_bytes());
    let [a, b, c, ..] = *hash.as_ref() else { unreachable!("a SHA-256 has 32 bytes") };
    format!("{name}-{a:02x}{b:02x}{c:02x}")
}

pub async fn run(args: AddArgs, globals: &Globals) -> Result<(), Failure> {
    let (rule, duration, is_json) = (args.rule()?, args.duration()?, wants_json(globals)?);
    let members = Members::new(globals, globals.command_timeout)?;
    reach::show(&members, &rule, args.force).await?;
    let request = pb::AddLimitRequest {
        rule: Some(message(&rule)),
        duration_ms: duration.as_millis() as u64,
    };
    let is_settled = |answers: &Vec<Answer<_>>| {
        !answers.iter().any(|it| matches!(it.reply, Err(Miss::Failed(_))))
    };
    let answers =
        match members.ask(methods::ADD_LIMIT, &request, QUICK).await.ok().filter(is_settled) {
            Some(answers) => answers,
            None => members.ask(methods::ADD_LIMIT, &request, members.patience).await?,
        };
    report(
        &rule.name,
        &format!("is in force for {} on", GoDuration::from(duration)),
        &answers,
        is_json,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_name_tells_rules_apart_but_not_amounts() {
        let name = |prefix, key, value| derived_name(&[("prefix", prefix), (key, value)]);
        assert!(name("/a/b/", "max-keys", "1").starts_with("limit-a-b-"));
        assert_eq!(name("/a/b/", "max-keys", "1"), name("/a/b/", "max-keys", "2"));
        assert_ne!(name("/a/b/", "max-keys", "1"), name("/a-b/", "max-keys", "1"));
        assert_ne!(name("/a/b/", "max-keys", "1"), name("/a/b/", "max-bytes", "1"));
        let long = "é/x".repeat(200);
        let settings =
            [("name", &*name(&long, "block", "true")), ("prefix", &long), ("block", "true")];
        Rule::parse(&settings, None).unwrap();
    }
}
