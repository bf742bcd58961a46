//! Checks that the tables in docs/engines.md match the engines' own descriptions.

use engine_built_in::list::markdown;

use crate::kit::manual::assert_generated;

#[test]
fn the_tables_are_what_the_engines_say() {
    assert_generated("docs/engines.md", "engines", &markdown());
}
