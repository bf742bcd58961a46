//! Words the calls that members have refused although an older etcd allowed them.

use std::collections::BTreeMap;

use quorate_proto::quoratepb::Refusal;

use crate::problems::{Problem, warning};

/// A refusal that is older than this needs no action.
const RECENT_SECONDS: u64 = 3600;
/// The most clients that are named for one change.
const CLIENTS_SHOWN: usize = 8;

/// Clients choose their names, so these are quoted and escaped.
fn title(member: &str, refusal: &Refusal) -> String {
    let Refusal { method, reason, user, address, user_agent, count, seconds_ago, .. } = refusal;
    let call = method.rsplit('/').next().unwrap_or(method);
    let mut client = if address.is_empty() { "a unix socket".to_owned() } else { address.clone() };
    for (what, name) in [("user", user), ("program", user_agent)] {
        if !name.is_empty() {
            client += &format!(", {what} {name:?}");
        }
    }
    let when = match count {
        1 => format!("once, {seconds_ago} s ago"),
        _ => format!("{count} times, last {seconds_ago} s ago"),
    };
    format!("{member} has refused {call} from {client}, for {reason} ({when})")
}

/// Returns the problems and the notes for the refusals of each named member.
pub(crate) fn judge(mut found: Vec<(String, Refusal)>) -> (Vec<Problem>, Vec<String>) {
    found.sort_by_key(|(_, refusal)| refusal.seconds_ago);
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for (member, refusal) in &found {
        let is_recent = refusal.seconds_ago < RECENT_SECONDS;
        // The client may call only at its start, so its name stays until the member restarts.
        if is_recent || refusal.needs_action {
            let group = (refusal.needs_action && is_recent, &refusal.advice);
            groups.entry(group).or_default().push(title(member, refusal));
        }
    }
    let (mut problems, mut notes) = (Vec::new(), Vec::new());
    for ((is_problem, advice), mut titles) in groups {
        let more = titles.split_off(titles.len().min(CLIENTS_SHOWN)).len();
        let more =
            if more > 0 { format!(" The members' logs name {more} more.") } else { String::new() };
        if is_problem {
            let advice =
                format!("{advice}{more} This warning ends an hour after the last refusal.");
            problems.extend(titles.into_iter().map(|title| warning(title, &advice)));
        } else {
            let titles = titles.join(". ");
            notes.push(format!("{titles}.{more} If a client of yours fails for that: {advice}"));
        }
    }
    (problems, notes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(needs_action: bool, seconds_ago: u64) -> (String, Refusal) {
        let refusal = Refusal {
            method: "/etcdserverpb.KV/Compact".into(),
            reason: "no login".into(),
            address: "10.0.0.1".into(),
            user_agent: "a\u{1b}[2J\n".into(),
            count: 2,
            seconds_ago,
            needs_action,
            ..Refusal::default()
        };
        ("m1".into(), refusal)
    }

    #[test]
    fn only_a_recent_refusal_during_the_move_is_a_problem() {
        let counts = |found| {
            let (problems, notes) = judge(found);
            (problems.len(), notes.len())
        };
        assert_eq!(counts(vec![refusal(true, 5)]), (1, 0));
        assert_eq!(counts(vec![refusal(true, RECENT_SECONDS)]), (0, 1));
        assert_eq!(counts(vec![refusal(false, 5); 20]), (0, 1));
        assert_eq!(counts(vec![refusal(false, RECENT_SECONDS)]), (0, 0));
        assert_eq!(counts(vec![refusal(true, 5); 20]), (CLIENTS_SHOWN, 0));
    }

    #[test]
    fn a_clients_name_stays_text() {
        assert_eq!(
            judge(vec![refusal(true, 5)]).0[0].title,
            r#"m1 has refused Compact from 10.0.0.1, program "a\u{1b}[2J\n", for no login (2 times, last 5 s ago)"#
        );
    }
}
