//! Azurite, the emulator of Azure Blob Storage, on the loopback device.
//!
//! A test begins with `needs::require!(Program("node"), Program("azurite-blob"))`.

use std::process::Command;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tempfile::TempDir;

use crate::kit::Process;
use crate::kit::ports::free_address;
use crate::kit::process::{try_http, wait_for};

const ACCOUNT: &str = "tests";
pub const KEY: &str = "dGVzdC1rZXktMGYzYzlhNzE=";

/// A server with an empty container. It ends with this value.
pub struct Azurite {
    pub url: String,
    _process: Process,
    _dir: TempDir,
}

impl Azurite {
    pub fn start() -> Azurite {
        let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
        let mut command = Command::new(needs::path("node"));
        command.env_clear().env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
        command.env("APPLICATION_INSIGHTS_NO_STATSBEAT", "true").current_dir(dir.path());
        command
            .arg(needs::path("azurite-blob"))
            .args(["--disableTelemetry", "--inMemoryPersistence"]);
        command.args([
            "--blobHost",
            &address.ip().to_string(),
            "--blobPort",
            &address.port().to_string(),
        ]);
        let log = dir.path().join("log");
        let mut process = Process::spawn(command, &log);
        let path = format!("/{ACCOUNT}/backups?restype=container&{}", sas_token("c"));
        let made = wait_for("Azurite to answer", || {
            assert_eq!(process.ended(), None, "{:?}", std::fs::read_to_string(&log));
            try_http(address, "PUT", &path, &[("Content-Length", "0")]).map_err(|it| it.to_string())
        });
        assert_eq!(made.status, 201, "{}", made.body);
        let url =
            format!("az://backups/prod/etcd?account={ACCOUNT}&endpoint=http://{address}/{ACCOUNT}");
        Azurite { url, _process: process, _dir: dir }
    }
}

/// A token for the whole account.
pub fn sas_token(permissions: &str) -> String {
    let (end, version) = ("2999-01-01T00:00:00Z", "2019-12-12");
    let signed = format!("{ACCOUNT}\n{permissions}\nb\nsco\n\n{end}\n\n\n{version}\n");
    let key = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(KEY).unwrap());
    let signature = STANDARD.encode(hmac::sign(&key, signed.as_bytes())).replace('+', "%2B");
    format!("sv={version}&ss=b&srt=sco&sp={permissions}&se={end}&sig={signature}")
}
