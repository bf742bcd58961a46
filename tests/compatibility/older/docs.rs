//! Checks that the table in docs/operations/migration.md is the list of changes.

use quorate_core::etcd_changes::{CHANGES, Change, Decision};

use crate::kit::manual::assert_generated;

fn row(change: &Change) -> String {
    let action = match change.decision {
        Decision::ServesBoth(how) => format!("Nothing. {how}"),
        Decision::Harmless => "Nothing.".to_owned(),
        Decision::Follows { cure, refusals: [] } => cure.to_owned(),
        Decision::Follows { cure, .. } => format!("{cure} Logged as `{}`.", change.id),
    };
    format!("| {} | {} | {} | {action} |\n", change.what, change.releases(), change.hits)
}

#[test]
fn the_migration_page_has_the_list() {
    let head = "| what has changed | since etcd | known to be hit | what to do |\n| --- | --- | --- | --- |\n";
    let table = head.to_owned() + &String::from_iter(CHANGES.iter().map(row));
    assert_generated("docs/operations/migration.md", "changes", &table);
}
