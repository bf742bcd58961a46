//! Tests command lines and configuration files as etcd's users write them.

mod deployer;
mod hold;
mod loader;
mod programs;
mod renamed;
mod rules;
mod yaml;
