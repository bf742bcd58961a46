//! `backup keygen`.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use engine_shared::files::private_file;
use engine_shared::replace::dir_of;
use quorate_backup::keys::PrivateKey;
use quorate_storage::FileError;
use quorate_storage::offline::directory::copy::sync_dir;

use crate::error::UtlError;
use crate::output::{print, tell};

#[derive(Args, Debug)]
pub struct KeygenArgs {
    /// File for the private key; it must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub fn run(KeygenArgs { file: path }: &KeygenArgs, json: bool) -> Result<(), UtlError> {
    let key = PrivateKey::generate();
    let file = private_file().write(true).create_new(true).open(path);
    let mut file = file.map_err(FileError::at("create", path))?;
    let written = file.write_all(key.to_file().as_bytes()).and_then(|()| file.sync_all());
    written.map_err(FileError::at("write", path))?;
    sync_dir(dir_of(path))?;
    tell(format_args!(
        "wrote the private key to {}. Keep copies of it away from the members: without it, nothing can be restored",
        path.display()
    ));
    print(&match json {
        true => format!("{}\n", serde_json::json!({ "public_key": key.public.to_string() })),
        false => format!("{}\n", key.public),
    })
}
