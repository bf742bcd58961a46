//! The limits that keep clients from exhausting a member.

mod flow;
mod labels;
pub mod memory_budget;
pub mod metered_body;
pub mod progress;
pub mod request_charge;
pub mod send_turns;
pub mod window_memory;

pub use flow::{flow_of, flow_of_user};
pub use labels::{
    address_of, client_of, first_key, label_connection, labels_of, limited_client, txn_subject,
};
