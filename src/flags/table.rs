//! Tables of text in boxes, as etcdctl draws them since release 3.7.

use console::measure_text_width;

/// Renders a table. Every row must have as many cells as `heading`. Cells are trimmed.
pub fn drawn(heading: &[&str], rows: &[Vec<String>]) -> String {
    let widest = |column: usize| {
        let cells = rows.iter().map(|row| measure_text_width(row[column].trim()));
        cells.fold(measure_text_width(heading[column]), usize::max)
    };
    let widths: Vec<usize> = (0..heading.len()).map(widest).collect();
    let mut text = String::new();
    let mut line = |[left, middle, right]: [&str; 3], cells: Vec<String>| {
        text.extend([left, &cells.join(middle), right, "\n"]);
    };
    let rule = || widths.iter().map(|width| "─".repeat(width + 2)).collect();
    let padded = |text: &str, width: usize, left: usize| {
        let right = width - measure_text_width(text) - left;
        format!(" {}{text}{} ", " ".repeat(left), " ".repeat(right))
    };
    line(["┌", "┬", "┐"], rule());
    let names = heading.iter().zip(&widths).map(|(name, &width)| {
        padded(&name.to_uppercase(), width, (width - measure_text_width(name)) / 2)
    });
    line(["│"; 3], names.collect());
    if !rows.is_empty() {
        line(["├", "┼", "┤"], rule());
    }
    for row in rows {
        let cells = row
            .iter()
            .map(|cell| cell.trim())
            .zip(&widths)
            .map(|(cell, &width)| padded(cell, width, width - measure_text_width(cell)));
        line(["│"; 3], cells.collect());
    }
    line(["└", "┴", "┘"], rule());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_stand_in_the_middle_and_cells_at_the_right() {
        let rows = vec![vec!["a:1".into(), "true".into()], vec!["é:22".into(), String::new()]];
        let text = drawn(&["id", "health"], &rows);
        let wanted = "\
┌──────┬────────┐
│  ID  │ HEALTH │
├──────┼────────┤
│  a:1 │   true │
│ é:22 │        │
└──────┴────────┘
";
        assert_eq!(text, wanted);
    }

    #[test]
    fn a_table_without_rows_is_its_heading() {
        assert_eq!(drawn(&["id"], &[]), "┌────┐\n│ ID │\n└────┘\n");
    }

    #[test]
    fn spaces_around_a_cell_are_left_out() {
        // The list of alarms in `endpoint health` ends with a space.
        let text = drawn(&["error"], &[vec!["NOSPACE ".into()]]);
        let wanted = "\
┌─────────┐
│  ERROR  │
├─────────┤
│ NOSPACE │
└─────────┘
";
        assert_eq!(text, wanted);
    }
}
