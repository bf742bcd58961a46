//! `backup close`.

use clap::Args;
use quorate_backup::read::BackupArgs;
use quorate_storage::offline::job::Job;
use quorate_storage::offline::owner::AsOwner;
use serde_json::json;

use crate::error::UtlError;
use crate::output::print;

#[derive(Args, Debug)]
#[command(
    mut_arg("history", |id| id.required(true).help("ID of the history to close, as shown by 'backup list'")),
    mut_arg("private_key", |key| key.hide(true)),
    mut_arg("temp_dir", |dir| dir.hide(true))
)]
pub struct CloseArgs {
    #[command(flatten)]
    backup: BackupArgs,
}

pub fn run(
    CloseArgs { backup: args }: &CloseArgs,
    json: bool,
    job: &Job<'_>,
) -> Result<(), UtlError> {
    let id = args.history.as_ref().expect("the flag is required");
    // The members have to read what root writes into a directory.
    let root = args.location().directory();
    let _owner = root.and_then(|root| AsOwner::of(&[&root.join(id.to_string()), root], job));
    let mut backup = args.open(job)?;
    let was_open = backup.close(id, job)?;
    let open = backup.records.register.open();
    if json {
        return print(&format!("{}\n", json!({ "closed": id, "open": open })));
    }
    let done = if was_open { "is now closed" } else { "was closed already" };
    let open = Vec::from_iter(open.iter().map(ToString::to_string)).join(", ");
    print(&format!("history {id} {done}. Still open: {open}\n"))
}
