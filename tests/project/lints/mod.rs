//! Lints for the source tree and the documentation.

mod citations;
mod comments;
mod kubeadm;
mod layers;
mod modules;
mod version;
