//! Command lines and configuration files as etcd's users write them.

mod loader;
mod programs;
mod renamed;
mod rules;
mod yaml;
