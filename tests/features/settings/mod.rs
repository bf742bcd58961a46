//! Tests command lines and configuration files as etcd's users write them.

mod check;
mod deployer;
mod hold;
mod loader;
mod programs;
mod reload;
mod renamed;
mod rules;
mod show;
mod yaml;
