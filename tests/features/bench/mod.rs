//! Tests that the reports of `quorate bench` are accurate. No test here checks speed.

mod engines;
mod loads;
