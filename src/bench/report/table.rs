//! Renders a report as text for a terminal. The HTML page has the same words and numbers.

use std::fmt::Write as _;

use quorate_flags::amount::binary_size;

use super::model::{Metric, Report, Run, Workload, extremes, median};
use super::verdict::{advantage, base};

const WIDTH: usize = 100;

pub const LEGEND: &str = "Each cell has the median of the rounds, and half their range. Beyond noise, + is better than \
                          the first engine, and - is worse. Own memory is the resident set without mapped files.";

/// Formats a number with about three digits.
pub fn number(value: f64) -> String {
    let decimals = [99.95, 9.995].iter().filter(|least| value < **least).count();
    format!("{value:.decimals$}")
}

/// The lines that say what was measured, and where.
pub fn heading(report: &Report) -> Vec<String> {
    let (machine, Workload { source, keys, bytes, listed_keys, clients, rounds, writes, .. }) =
        (&report.machine, &report.workload);
    let mut lines = vec![
        format!(
            "Machine: {} cores, {} of memory, {}, {}, data on {}",
            machine.cores,
            binary_size(machine.memory_bytes),
            machine.kernel,
            machine.architecture,
            machine.file_system
        ),
        format!("Store:   {keys} keys, {}, {source}", binary_size(*bytes)),
        format!(
            "Load:    {rounds} rounds with {clients} clients, each with {writes} writes and a list of {listed_keys} keys"
        ),
    ];
    for Run { name, setting, version, .. } in &report.runs {
        let options = setting.as_ref().and_then(|it| it.split_once("--engine-options="));
        lines.extend(options.map(|(_, options)| format!("Options: {name} has {options}")));
        lines.extend(version.as_ref().map(|version| format!("Version: {name} is {version}")));
    }
    if *rounds < 4 {
        lines.push("So few rounds tell hardly any difference from noise.".to_owned());
    }
    if !report.optimised {
        lines.push(
            "This program was built without --release, so its figures mean nothing.".to_owned(),
        );
    }
    lines
}

pub fn failures(report: &Report) -> impl Iterator<Item = String> {
    report
        .runs
        .iter()
        .filter_map(|run| Some(format!("{} has failed: {}", run.name, run.error.as_ref()?)))
}

pub fn cell(report: &Report, run: &Run, metric: Metric) -> String {
    let Some(values) = run.figures.get(&metric) else { return "n/a ".to_owned() };
    let ((least, most), median) = (extremes(values), median(values));
    let spread = if median > 0.0 { 50.0 * (most - least) / median } else { 0.0 };
    let mark = match advantage(run, base(&report.runs).unwrap_or(&report.runs[0]), metric) {
        Some(factor) if factor > 1.0 => '+',
        Some(_) => '-',
        None => ' ',
    };
    format!("{} ±{spread:.0}%{mark}", number(metric.scaled(median)))
}

/// Renders a row for each metric and a column for each server. The verdict is the last line.
pub fn text(report: &Report) -> String {
    let table = |runs: &[Run]| {
        let head =
            [String::new()].into_iter().chain(runs.iter().map(|run| format!("{} ", run.name)));
        let row = |metric: Metric| {
            let cells = runs.iter().map(|run| cell(report, run, metric));
            Vec::from_iter([metric.title().to_owned()].into_iter().chain(cells))
        };
        laid_out(&Vec::from_iter([head.collect()].into_iter().chain(Metric::ALL.map(row))), " ")
    };
    let fits = |runs: &[Run]| table(runs).lines().all(|line| line.chars().count() <= WIDTH);
    let mut text = heading(report).join("\n") + "\n";
    // Columns that do not fit go into a further table.
    let mut rest = &report.runs[..];
    while !rest.is_empty() {
        let count = (1..=rest.len()).rfind(|count| fits(&rest[..*count])).unwrap_or(1);
        text += &format!("\n{}", table(&rest[..count]));
        rest = &rest[count..];
    }
    let notes = [LEGEND.replace(". ", ".\n")].into_iter().chain(failures(report));
    format!("{text}\n{}\n\n{}\n", Vec::from_iter(notes).join("\n"), report.verdict)
}

/// Lays out rows in columns, with the first column left-aligned and the others right-aligned.
pub fn aligned(lines: &[Vec<String>]) -> String {
    laid_out(lines, "  ")
}

fn laid_out(lines: &[Vec<String>], gap: &str) -> String {
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        lines.iter().filter_map(|line| line.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let mut text = String::new();
    for line in lines {
        for (column, cell) in line.iter().enumerate() {
            let width = widths[column];
            match column {
                0 => write!(text, "{cell:<width$}"),
                _ => write!(text, "{gap}{cell:>width$}"),
            }
            .expect("a string grows");
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::report;
    use super::*;

    #[test]
    fn the_table_fits_a_terminal_and_ends_with_the_verdict() {
        let text = text(&report());
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert_eq!(text.matches("<engine8>").count(), 1, "{text}");
        let row =
            |title| text.lines().find(|line| line.starts_with(title)).unwrap().split_whitespace();
        assert!(
            row("1000 writes").skip(2).take(5).eq(["100", "±8%", "n/a", "300", "±8%+"]),
            "{text}"
        );
        assert!(row("large list").skip(6).take(2).eq(["300", "±8%-"]), "{text}");
        assert!(text.ends_with("<engine2> has failed: a <key> is gone\n\nKeep it.\n"), "{text}");
        assert_eq!([0.123, 9.996, 99.96, 1234.4].map(number), ["0.12", "10.0", "100", "1234"]);
    }
}
