//! Renders the saved outcomes as a Markdown table.

use super::cells::Cell;
use super::outcome::Outcome;
use super::server::Server;

/// A row of a table.
pub fn line(fields: &[String]) -> String {
    format!("| {} |\n", fields.join(" | "))
}

/// What was lost, the failed calls, and the longest call.
fn figures(outcome: Option<&Outcome>) -> [String; 3] {
    let Some(outcome) = outcome else { return ["not observed", "", ""].map(str::to_owned) };
    let lost = outcome.verdicts.iter().filter(|(_, verdict)| verdict.is_err());
    let lost: Vec<&str> = lost.map(|(what, _)| what.as_str()).collect();
    [
        if lost.is_empty() { "nothing".to_owned() } else { format!("**{}**", lost.join(", ")) },
        format!("{}/{}", outcome.failed(), outcome.calls),
        format!("{:.2} s", outcome.longest_ms as f64 / 1000.0),
    ]
}

pub fn markdown(servers: &[Server], cells: &[Cell]) -> String {
    let mut head = ["fault", "program", "knows", "holds"].map(str::to_owned).to_vec();
    for server in servers {
        head.extend([format!("lost on {}", server.name()), "failed".into(), "longest".into()]);
    }
    let mut table = line(&head) + &line(&vec!["---".to_owned(); head.len()]);
    for cell in cells {
        let outcomes: Vec<_> = servers.iter().map(|server| Outcome::load(server, cell)).collect();
        let any = outcomes.iter().flatten().next();
        let held: Vec<&str> =
            any.iter().flat_map(|it| it.verdicts.keys()).map(AsRef::as_ref).collect();
        let mut row = vec![
            cell.fault.name().to_owned(),
            cell.program.title(),
            cell.knows.name().to_owned(),
            held.join(", "),
        ];
        row.extend(outcomes.iter().flat_map(|outcome| figures(outcome.as_ref())));
        table += &line(&row);
    }
    table
}
