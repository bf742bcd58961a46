//! The struct to which new settings are added.

use std::path::PathBuf;
use std::time::Duration;

use crate::Audit;
use crate::backup::Backup;

/// Settings that the structs of the released API have no field for. Other crates cannot construct
/// this struct with a literal, so fields can be added without breaking them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Extra {
    /// Whether a member without a WAL may bootstrap a new cluster.
    pub allow_new_cluster: bool,
    /// Whether a member with an empty directory copies the data of a peer.
    pub auto_repair_empty: bool,
    /// Whether a repair proceeds even if the member's volume appears not to be mounted.
    pub auto_repair_unmounted: bool,
    /// Whether a member without a public key continues an encrypted backup.
    pub backup_allow_unencrypted: bool,
    /// The time between two checks of the backup.
    pub backup_check_interval: Duration,
    /// A string like the backup's other durations, so that a configuration file can say `1h`.
    pub(crate) backup_check_interval_text: String,
    /// The bytes per day that the checks may download to verify checksums.
    pub backup_check_bytes: u64,
    /// Whether a visitor of the console acts as the user that its connection's certificate names.
    pub console_allow_cert_common_name: bool,
    /// How far `--force-new-cluster` raises the revision. 0 selects the default, unless a flag, a
    /// variable or a key has set it.
    pub force_new_cluster_bump_amount: u64,
    /// The Kubernetes ConfigMap that records that the cluster has been founded. Empty for none.
    pub founding_record: String,
    /// Whether to keep any cluster version, so that a rollback to etcd stays possible. That of an
    /// older etcd is also kept with false, unless a flag, a variable or a key has set it.
    pub hold_cluster_version: bool,
    /// The file with the limits by prefix, user and address. Empty for none.
    pub limits_file: PathBuf,
    /// Whether any client may list the members while authentication is on.
    pub member_list_without_login: bool,
    /// Whether the v3 clients of `--proxy` act as the user that its certificate names.
    pub proxy_allow_cert_common_name: bool,
    /// Whether a watch's permissions are rechecked while it is open, not only when it is created.
    pub recheck_watches: bool,
    /// Whether any client may ask for the status while authentication is on.
    pub status_without_login: bool,
    /// Whether a deployer for etcd manages the member, which changes some defaults.
    pub under_deployer: bool,
    /// Whether the program was started under the name `etcd`. The command line sets this field.
    #[doc(hidden)]
    pub is_called_etcd: bool,
    /// Log lines for which [`Notice`](crate::Notice) has no variant.
    #[doc(hidden)]
    pub warnings: Vec<String>,

    // Other programs read the remaining fields through the methods of `Config`, which interpret
    // them.
    pub(crate) audit: Audit,
    pub(crate) wal_direct_io: bool,
    pub(crate) enable_console: bool,
    /// Whether `enable-console` was set although other machines can reach the member.
    pub(crate) console_beyond_loopback: bool,
    /// Whether `force-new-cluster-bump-amount` was set to 0.
    pub(crate) keeps_revision: bool,
    /// Whether `hold-cluster-version` was set, to either value.
    #[doc(hidden)]
    pub is_hold_given: bool,
    pub(crate) auto_repair: bool,
    #[doc(hidden)]
    pub scrub_interval: Duration,
    #[doc(hidden)]
    pub compare_interval: Duration,
    #[doc(hidden)]
    pub auto_promote: bool,
    #[doc(hidden)]
    pub fast_failover: bool,
    #[doc(hidden)]
    pub leader_priority: i64,
    #[doc(hidden)]
    pub apply_ahead_bytes: u64,
    #[doc(hidden)]
    pub disk_reserve_bytes: u64,
    #[doc(hidden)]
    pub auto_defrag: bool,
    #[doc(hidden)]
    pub backup: Backup,
    pub(crate) memory_budget_bytes: u64,
    /// The memory limit of the cgroup, or the machine's RAM. The daemon sets this field.
    #[doc(hidden)]
    pub memory_limit: u64,
}

impl Default for Extra {
    fn default() -> Self {
        Extra {
            allow_new_cluster: true,
            auto_repair_empty: true,
            auto_repair_unmounted: false,
            backup_allow_unencrypted: false,
            backup_check_interval: Duration::from_hours(1),
            backup_check_interval_text: "1h".to_owned(),
            backup_check_bytes: 4 << 30,
            console_allow_cert_common_name: false,
            force_new_cluster_bump_amount: 0,
            founding_record: String::new(),
            hold_cluster_version: false,
            limits_file: PathBuf::new(),
            member_list_without_login: false,
            proxy_allow_cert_common_name: false,
            recheck_watches: true,
            status_without_login: false,
            under_deployer: false,
            is_called_etcd: false,
            warnings: Vec::new(),
            audit: Audit::default(),
            wal_direct_io: true,
            enable_console: true,
            console_beyond_loopback: false,
            keeps_revision: false,
            is_hold_given: false,
            auto_repair: true,
            scrub_interval: Duration::from_hours(24),
            compare_interval: Duration::from_hours(1),
            auto_promote: false,
            fast_failover: true,
            leader_priority: 0,
            apply_ahead_bytes: 64 << 20,
            disk_reserve_bytes: 64 << 20,
            auto_defrag: true,
            backup: Backup::default(),
            memory_budget_bytes: 0,
            memory_limit: u64::MAX,
        }
    }
}
