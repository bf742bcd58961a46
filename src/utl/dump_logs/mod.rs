//! `dump-logs`: shows the write-ahead log of a data directory. It is read-only, and works while the
//! member is running.

mod decoder;
mod entries;
pub mod kind;
pub mod message;
mod raw;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_proto::raftpb;
use serde_json::json;

use quorate_core::meta::conf_state_json;
use quorate_core::snap::{SnapDamage, decode};
use quorate_storage::FileError;

use super::error::UtlError;
use super::output::{print, tell};
use decoder::Decoder;
use entries::Content;
use kind::is_filter;
use message::Messages;
use quorate_storage::offline::check::snapshot_names;

/// The type of a request in the raft log.
const REQUEST: &str = ".etcdserverpb.InternalRaftRequest";

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Data directory
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// WAL directory, if the member was started with --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Show the entries after this .snap file (default: the newest snapshot)
    #[arg(long, value_name = "NAME", conflicts_with = "start_index")]
    start_snap: Option<String>,
    /// First index to show, regardless of snapshots
    #[arg(long, value_name = "INDEX")]
    start_index: Option<u64>,
    /// Index to stop at (exclusive)
    #[arg(long, value_name = "INDEX", default_value_t = u64::MAX, hide_default_value = true)]
    end_index: u64,
    /// Entry types to show: Normal, ConfigChange, Request (v2 API), InternalRaftRequest, or IRR
    /// followed by a request name, such as IRRPut, IRRTxn or IRRLeaseGrant
    #[arg(long, value_name = "KIND,...", default_value = "Normal,ConfigChange")]
    entry_type: String,
    /// Program that decodes entry data. It reads one hex-encoded line per entry, and replies with a
    /// line of the form STATUS|TEXT
    #[arg(long, value_name = "COMMAND", default_value = "")]
    stream_decoder: String,
    /// Show every WAL record as text, including superseded records. Passwords are not hidden
    #[arg(long)]
    raw: bool,
}

/// Reads the snapshot file `name`, or else the newest intact one. Damaged files are reported on
/// standard error.
fn snapshot(dir: &Path, name: Option<&str>) -> Result<Option<raftpb::Snapshot>, UtlError> {
    let read = |name: &str| -> Result<Result<raftpb::Snapshot, SnapDamage>, UtlError> {
        let path = dir.join(name);
        Ok(decode(fs::read(&path).map_err(FileError::at("read", &path))?.into()))
    };
    if let Some(name) = name {
        return match read(name)? {
            Ok(snapshot) => Ok(Some(snapshot)),
            Err(damage) => {
                Err(UtlError::Refused(format!("{}: {damage}", dir.join(name).display())))
            }
        };
    }
    for name in snapshot_names(dir)?.iter().rev() {
        match read(&name.to_string())? {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(damage) => {
                tell(format_args!(
                    "warning: left out {}: {damage}",
                    dir.join(name.to_string()).display()
                ));
            }
        }
    }
    Ok(None)
}

/// Prints the WAL as text or as JSON lines.
///
/// # Errors
/// If the WAL is damaged, after all entries before the damage have been printed. Also `File`,
/// `Refused` and `Output`.
pub fn run(args: &LogsArgs, json: bool) -> Result<(), UtlError> {
    let member = args.dir.join("member");
    let wal = args.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
    if args.raw {
        return raw::run(&wal, args.start_index.unwrap_or(0));
    }
    let messages = Messages::new();
    let mut filters: Vec<&str> = quorate_flags::value::list(&args.entry_type).collect();
    if let Some(unknown) = filters.iter().find(|name| !is_filter(name, &messages)) {
        tell(format_args!(
            "warning: {unknown} is no kind of entry, and is left out: want Normal, ConfigChange, Request, \
             InternalRaftRequest, or IRR and the name of a request, such as IRRPut"
        ));
    }
    filters.retain(|name| is_filter(name, &messages));

    let mut heading = String::new();
    let begin = match args.start_index {
        Some(index) => {
            heading.push_str(&format!("Start dumping log entries from index {index}.\n"));
            index
        }
        None => {
            let found = snapshot(&member.join("snap"), args.start_snap.as_deref())?;
            let begin = match found.and_then(|snapshot| snapshot.metadata) {
                Some(metadata) => {
                    let state = metadata.conf_state.unwrap_or_default();
                    let nodes: Vec<String> =
                        state.voters.iter().map(|id| format!("{id:x}")).collect();
                    heading.push_str(&format!(
                        "Snapshot:\nterm={} index={} nodes=[{}] confstate={}\n",
                        metadata.term,
                        metadata.index,
                        nodes.join(" "),
                        String::from_utf8_lossy(&conf_state_json(&state))
                    ));
                    metadata.index + 1
                }
                None => {
                    heading.push_str("Snapshot:\nempty\n");
                    0
                }
            };
            heading.push_str("Start dumping log entries from snapshot.\n");
            begin
        }
    };
    let mut content = Content::read(&wal);
    content.entries.retain(|entry| (begin..args.end_index).contains(&entry.index));
    let raftpb::HardState { term, vote, commit } = content.state;
    heading.push_str(&format!(
        "WAL metadata:\nnodeID={:x} clusterID={:x} term={term} commitIndex={commit} vote={vote:x}\n\
         WAL entries: {}\n",
        content.metadata.node_id(),
        content.metadata.cluster_id(),
        content.entries.len()
    ));
    if let Some(last) = content.entries.last() {
        heading.push_str(&format!("lastIndex={}\n", last.index));
    }
    let mut decoder = match &*args.stream_decoder {
        "" => None,
        command => Some(Decoder::start(command)?),
    };
    heading.push_str(&format!("{:>4}\t{:>10}\ttype\tdata", "term", "index"));
    heading.push_str(if decoder.is_some() { "\tdecoder_status\tdecoded_data\n" } else { "\n" });
    if !json {
        print(&heading)?;
    }
    let mut count = 0;
    let mut lines = String::new();
    for entry in &content.entries {
        let content = kind::Content::of(entry, &messages);
        if !filters.iter().any(|filter| content.is(filter)) {
            continue;
        }
        count += 1;
        let decoded = decoder.as_mut().map(|decoder| decoder.decode(&entry.data)).transpose()?;
        let raftpb::Entry { index, term, .. } = entry;
        if json {
            let mut line = json!({
                "index": index,
                "term": term,
                "type": content.name(),
                "request": content.json(),
            });
            if let Some((status, text)) = decoded {
                line["decoder"] = json!({ "status": status, "text": text });
            }
            lines.push_str(&format!("{line}\n"));
        } else {
            lines.push_str(&format!(
                "{term:>4}\t{index:>10}\t{}\t{}",
                content.name(),
                content.text()
            ));
            if let Some((status, text)) = decoded {
                lines.push_str(&format!("\t{status}\t{text}"));
            }
            lines.push('\n');
        }
        if lines.len() > 1 << 20 {
            print(&std::mem::take(&mut lines))?;
        }
    }
    if !json {
        lines.push_str(&format!("\nEntry types ({}) count is : {count}\n", args.entry_type));
    }
    print(&lines)?;
    if let Some(torn) = &content.torn {
        tell(format_args!(
            "the last record of {} is cut short at byte {}, as a crash leaves it: the next start repairs this",
            torn.segment.display(),
            torn.at
        ));
    }
    content.damage.map_or(Ok(()), |damage| Err(damage.into()))
}
