//! Compiles the .proto files into `quorate-proto`'s `generated/`.
//!
//! The generated code is committed, so that building the server does not compile the generator.
//! After changing a .proto file, run `REWRITE_GENERATED=1 cargo test -p quorate-proto-generator`.

#![forbid(unsafe_code)]

mod json;
mod methods;

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message as _;

const FILES: [&str; 13] = [
    "auth.proto",
    "election.proto",
    "health.proto",
    "lease.proto",
    "lock.proto",
    "membership.proto",
    "mvcc.proto",
    "raft.proto",
    "raft_internal.proto",
    "rpc.proto",
    "snap.proto",
    "wal.proto",
    "admin.proto",
];

/// Generates code from the .proto files into `out`: a file of types for each package, the JSON
/// mapping, the table of methods, and the descriptors.
///
/// # Errors
/// If a .proto file is invalid, or a file cannot be written.
pub fn generate(proto: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let mut descriptors = protox::compile(FILES, [proto])?;
    fs::write(out.join("methods.rs"), methods::generate(&mut descriptors)?)?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    fs::write(out.join("json.rs"), json::generate(&descriptors))?;
    tonic_prost_build::configure()
        .bytes(".")
        // Do not generate the clients' `connect` functions. `connect.rs` defines them behind a
        // Cargo feature.
        .build_transport(false)
        // Range responses carry the stored bytes without parsing them. See `KeyValueBytes`.
        .extern_path(".mvccpb.KeyValue", "crate::KeyValueBytes")
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;

    /// The names of the files in `folder`, sorted.
    fn names(folder: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(folder)
            .expect("a folder")
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("a plain name"))
            .collect();
        names.sort();
        names
    }

    #[test]
    fn committed_code_is_what_the_proto_files_say() {
        let (proto, committed) = (Path::new("../proto/proto"), Path::new("../proto/generated"));
        if env::var_os("REWRITE_GENERATED").is_some() {
            for name in names(committed) {
                fs::remove_file(committed.join(name)).expect("removed");
            }
            generate(proto, committed).expect("generated");
            return;
        }
        let fresh = tempfile::tempdir().expect("a folder");
        generate(proto, fresh.path()).expect("generated");
        assert_eq!(names(fresh.path()), names(committed), "files of generated");
        for name in names(committed) {
            let [made, kept] = [fresh.path(), committed].map(|dir| fs::read(dir.join(&name)).ok());
            assert!(
                made == kept,
                "src/proto/generated/{name} is not what the .proto files say: run\n\
                 REWRITE_GENERATED=1 cargo test -p quorate-proto-generator"
            );
        }
    }
}
