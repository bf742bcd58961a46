//! Renders reports as one self-contained HTML page, without scripts, fonts or images. The page is
//! also well-formed XML.

use super::model::{Metric, Report, extremes, median};
use super::table::{LEGEND, cell, failures, heading};

const STYLE: &str = include_str!("style.css");

/// The width of a chart in its own units, at which its text is readable on a phone.
const WIDTH: f64 = 360.0;
const ROW: usize = 31;

/// The number of colours in the style sheet.
const COLOURS: usize = 7;

fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // A page may not contain control characters at all.
    text.replace('"', "&quot;").replace(char::is_control, "\u{fffd}")
}

pub fn page(reports: &[Report]) -> String {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\" xmlns=\"http://www.w3.org/1999/xhtml\">\n<head>\n\
         <meta charset=\"utf-8\"/>\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\n\
         <title>Storage engines compared</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n\
         <h1>Storage engines compared</h1>\n{}</body>\n</html>\n",
        String::from_iter(reports.iter().map(article))
    )
}

fn article(report: &Report) -> String {
    let line = |class: &str, text: &str| format!("<p class=\"{class}\">{}</p>\n", escaped(text));
    let mut text = line("verdict", &report.verdict);
    text.extend(failures(report).map(|it| line("bad", &it)));
    text.extend(heading(report).iter().map(|it| line("soft", it)));
    text += &line("soft", &format!("Measured at {} by Quorate {}", report.started, report.version));
    text += &format!("<div class=\"wide\"><table><caption>{LEGEND}</caption>\n<tr><td></td>");
    text.extend(
        report.runs.iter().map(|run| format!("<th scope=\"col\">{}</th>", escaped(&run.name))),
    );
    for metric in Metric::ALL {
        text += &format!("</tr>\n<tr><th scope=\"row\">{}</th>", metric.title());
        text.extend(
            report.runs.iter().map(|run| format!("<td>{}</td>", cell(report, run, metric))),
        );
    }
    let charts = String::from_iter(Metric::ALL.map(|metric| chart(report, metric)));
    format!(
        "<article>\n{text}</tr>\n</table></div>\n<div class=\"figures\">\n{charts}</div>\n</article>\n"
    )
}

/// Draws a bar from zero to the median of each server, and a line over the range of its rounds.
fn chart(report: &Report, metric: Metric) -> String {
    let all = report.runs.iter().filter_map(|run| run.figures.get(&metric));
    let top = all.map(|values| extremes(values).1).fold(f64::MIN_POSITIVE, f64::max);
    let mut body = String::new();
    for (at, run) in report.runs.iter().enumerate() {
        let (y, name, label) = (at * ROW, escaped(&run.name), cell(report, run, metric));
        body += &format!(
            "<g transform=\"translate(0 {y})\"><text y=\"12\">{name}</text>\
             <text class=\"r\" x=\"{WIDTH}\" y=\"12\">{label}</text>\
             <rect class=\"rail\" y=\"17\" width=\"{WIDTH}\" height=\"9\"/>"
        );
        if let Some(values) = run.figures.get(&metric).filter(|it| !it.is_empty()) {
            let (least, most) = extremes(values);
            let [least, middle, most] = [least, median(values), most].map(|it| it / top * WIDTH);
            body += &format!(
                "<rect class=\"f{}\" y=\"17\" width=\"{middle:.1}\" height=\"9\"/>\
                 <path class=\"range\" d=\"M{least:.1} 21.5H{most:.1}\"/>",
                at % COLOURS
            );
        }
        body += "</g>";
    }
    let (title, height) = (metric.title(), report.runs.len() * ROW);
    let better = if metric.is_rate() { "more" } else { "less" };
    format!(
        "<figure><figcaption>{title}<small>{better} is better</small></figcaption>\
         <svg role=\"img\" aria-label=\"{title}\" viewBox=\"0 0 {WIDTH} {height}\" \
         xmlns=\"http://www.w3.org/2000/svg\">{body}</svg></figure>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::report;
    use super::*;

    #[test]
    fn the_page_has_a_chart_for_each_metric_and_names_stay_text() {
        let page = page(&[report(), report()]);
        assert_eq!(page.matches("<svg ").count(), 2 * Metric::ALL.len());
        assert!(page.contains("a &lt;key&gt; is gone") && !page.contains("<engine"));
        // The last engine's greatest value fills the width, and its median is 100/106 of that.
        assert!(page.contains("width=\"339.6\"") && page.contains("d=\"M305.7 21.5H360.0\""));
    }
}
