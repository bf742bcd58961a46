//! `quorate bench`: its reports have to be true. No test here judges speed.

mod engines;
mod loads;
