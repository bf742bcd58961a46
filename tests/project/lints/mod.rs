//! Rules for the source tree and its texts.

mod citations;
mod kubeadm;
mod layers;
mod modules;
mod version;
