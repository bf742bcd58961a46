//! Lints for the source tree and the documentation.

mod citations;
mod comments;
mod deadlines;
mod install;
mod kubeadm;
mod layers;
mod modules;
mod version;
