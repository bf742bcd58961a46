//! The memory budget, and fairness between clients.

mod writes;
