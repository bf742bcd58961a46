//! Tests the memory budget, and fairness between clients.

mod connections;
mod lists;
mod top;
mod watches;
mod writes;
