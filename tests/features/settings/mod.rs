//! Command lines and configuration files as etcd's users write them.

mod programs;
mod renamed;
mod rules;
mod yaml;
