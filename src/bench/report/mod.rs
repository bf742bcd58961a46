//! The results of `bench engines` and `bench server`: one data model, rendered as a text table,
//! JSON or HTML.

pub mod chart;
pub mod html;
pub mod json;
pub mod model;
pub mod table;
