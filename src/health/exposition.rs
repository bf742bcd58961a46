//! Parses the subset of Prometheus' text format that the console needs.

/// A line with a value.
pub struct Sample<'a> {
    name: &'a str,
    /// The text between the braces.
    labels: &'a str,
    pub value: f64,
}

impl<'a> Sample<'a> {
    /// Parses a line. Returns `None` for a comment, a malformed line, or a value that JSON cannot
    /// represent.
    fn parse(line: &'a str) -> Option<Self> {
        let (name, rest) = line.split_at(line.find(['{', ' '])?);
        let (labels, rest) = match rest.strip_prefix('{') {
            Some(rest) => rest.rsplit_once('}')?,
            None => ("", rest),
        };
        let value: f64 = rest.split_ascii_whitespace().next()?.parse().ok()?;
        (!name.starts_with('#') && value.is_finite()).then_some(Sample { name, labels, value })
    }

    /// Returns the value of a label without unescaping it. The labels that the console reads
    /// contain no escapes.
    pub fn label(&self, wanted: &str) -> Option<&'a str> {
        let mut rest = self.labels;
        loop {
            let (name, text) = rest.split_once("=\"")?;
            let mut is_escaped = false;
            let end = text.find(|c| {
                let ends = c == '"' && !is_escaped;
                is_escaped = c == '\\' && !is_escaped;
                ends
            })?;
            if name.trim_start_matches(',') == wanted {
                return Some(&text[..end]);
            }
            rest = &text[end + 1..];
        }
    }
}

/// The samples of a page, sorted by name.
pub struct Page<'a>(Vec<Sample<'a>>);

impl<'a> Page<'a> {
    pub fn parse(text: &'a str) -> Self {
        let mut samples: Vec<_> = text.lines().filter_map(Sample::parse).collect();
        samples.sort_by_key(|sample| sample.name);
        Page(samples)
    }

    pub fn named(&self, name: &str) -> &[Sample<'a>] {
        let from = &self.0[self.0.partition_point(|sample| sample.name < name)..];
        &from[..from.partition_point(|sample| sample.name == name)]
    }

    /// The sum over all labels. `None` if there is no such metric.
    pub fn sum(&self, name: &str) -> Option<f64> {
        self.named(name).iter().map(|sample| sample.value).reduce(|sum, value| sum + value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_labels_are_found_among_all_else() {
        let page = Page::parse(
            "# HELP a 5\nb 1e3 17\na{x=\"} \\\",le=\\\"\\\\\",le=\"+Inf\"} 2\r\nab 7\na{le=\"1\"} 3\nc NaN\nd{\n",
        );
        assert_eq!(
            ["a", "b", "c", "d"].map(|name| page.sum(name)),
            [Some(5.0), Some(1e3), None, None]
        );
        let bounds: Vec<_> = page.named("a").iter().map(|sample| sample.label("le")).collect();
        assert_eq!(bounds, [Some("+Inf"), Some("1")]);
        assert_eq!(page.named("a")[1].label("e"), None);
    }
}
