//! The decisions about space: the quotas, the disk's reserve, what copies need, and when to
//! defragment.

pub mod auto_defrag;
pub mod copy_size;
pub mod disk_space;
pub mod quota;
pub mod space_account;
