//! Reads the limits file, and notices when it changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_config::limits;
use quorate_core::limits::Rule;

use crate::runtime::spawn::blocking;

/// The polling interval. Unlike a file watch, polling also works for a ConfigMap and on a network
/// file system.
const POLL: Duration = Duration::from_millis(500);

/// The bytes of the file, or why it cannot be read.
type Content = Result<Vec<u8>, String>;

/// The file that `--limits-file` names, as it was last read.
pub struct LimitsFile {
    path: PathBuf,
    quota: Option<u64>,
    content: Content,
    rules: Vec<Rule>,
}

fn read(path: &Path) -> Content {
    limits::read(path).map_err(|error| error.to_string())
}

impl LimitsFile {
    /// Reads and parses the file. Percentages are relative to `quota`. An error names the file, the
    /// line and the rule.
    pub fn load(path: &Path, quota: Option<u64>) -> Result<Self, String> {
        let mut file =
            LimitsFile { path: path.to_owned(), quota, content: read(path), rules: Vec::new() };
        file.rules = file.parse()?;
        Ok(file)
    }

    pub(super) fn rules(&self) -> &[Rule] {
        &self.rules
    }

    fn parse(&self) -> Result<Vec<Rule>, String> {
        let parse = |bytes| limits::parse(bytes, self.quota).map_err(|error| error.to_string());
        let rules = self.content.as_deref().map_err(String::clone).and_then(parse);
        rules.map_err(|why| format!("limits file {}: {why}", self.path.display()))
    }

    /// Polls the file, and calls `changed` on each change. A change counts once two consecutive
    /// reads agree, because a file that is being written can be empty or truncated, and still be
    /// valid.
    pub(super) async fn follow(mut self, changed: impl Fn(Result<Vec<Rule>, String>)) {
        let mut last = self.content.clone();
        loop {
            tokio::time::sleep(POLL).await;
            let path = self.path.clone();
            let Ok(content) = blocking(move || read(&path)).await else { return };
            if content == last && content != self.content {
                self.content = content.clone();
                changed(self.parse());
            }
            last = content;
        }
    }
}
