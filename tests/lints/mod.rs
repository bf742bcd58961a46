//! Rules for the source tree and its texts.

mod citations;
mod layers;
mod skips;
mod version;
