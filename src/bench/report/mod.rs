//! The result of `bench engines`: one data model and its verdict, as a text table, JSON or HTML.

pub mod html;
pub mod json;
pub mod model;
pub mod table;
pub mod verdict;
