//! Encodes a profile for `go tool pprof` and similar tools: pprof's profile.proto, compressed with
//! gzip.
//!
//! All references are numeric, and strings are indexes into a string table. A sample is a list of
//! locations. A location is a list of function lines, with inlined functions before the function
//! that contains them.

use std::io::Write as _;

use prost::Message;
use rustc_hash::FxHashMap;

use super::stacks::{Frame, Stacks};

#[derive(Clone, PartialEq, Message)]
pub struct Profile {
    #[prost(message, repeated, tag = "1")]
    pub sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    pub sample: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    pub mapping: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    pub location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    pub function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    pub string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    pub time_nanos: i64,
    #[prost(int64, tag = "10")]
    pub duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    pub period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    pub period: i64,
    #[prost(int64, repeated, tag = "13")]
    pub comment: Vec<i64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct ValueType {
    #[prost(int64, tag = "1")]
    pub r#type: i64,
    #[prost(int64, tag = "2")]
    pub unit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Sample {
    /// The stack, innermost frame first.
    #[prost(uint64, repeated, tag = "1")]
    pub location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    pub value: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    pub label: Vec<Label>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Label {
    #[prost(int64, tag = "1")]
    pub key: i64,
    #[prost(int64, tag = "2")]
    pub str: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Mapping {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub memory_start: u64,
    #[prost(uint64, tag = "3")]
    pub memory_limit: u64,
    #[prost(int64, tag = "5")]
    pub filename: i64,
    #[prost(bool, tag = "7")]
    pub has_functions: bool,
    #[prost(bool, tag = "8")]
    pub has_filenames: bool,
    #[prost(bool, tag = "9")]
    pub has_line_numbers: bool,
    #[prost(bool, tag = "10")]
    pub has_inline_frames: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Location {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub mapping_id: u64,
    #[prost(uint64, tag = "3")]
    pub address: u64,
    #[prost(message, repeated, tag = "4")]
    pub line: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Line {
    #[prost(uint64, tag = "1")]
    pub function_id: u64,
    #[prost(int64, tag = "2")]
    pub line: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Function {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "2")]
    pub name: i64,
    #[prost(int64, tag = "3")]
    pub system_name: i64,
    #[prost(int64, tag = "4")]
    pub filename: i64,
}

/// Builds a profile.
pub(super) struct Builder {
    profile: Profile,
    texts: FxHashMap<String, i64>,
    functions: FxHashMap<(i64, i64), u64>,
    locations: FxHashMap<u64, u64>,
}

impl Builder {
    /// Starts a profile whose samples have these values, each given as a type and a unit. Viewers
    /// show the last value by default.
    pub fn new(values: &[(&str, &str)]) -> Builder {
        let mut builder = Builder {
            profile: Profile::default(),
            texts: FxHashMap::default(),
            functions: FxHashMap::default(),
            locations: FxHashMap::default(),
        };
        // The format requires the empty string at index 0.
        builder.text("");
        for (kind, unit) in values {
            let value = ValueType { r#type: builder.text(kind), unit: builder.text(unit) };
            builder.profile.sample_type.push(value);
        }
        builder
    }

    fn text(&mut self, text: &str) -> i64 {
        if let Some(at) = self.texts.get(text) {
            return *at;
        }
        let at = self.profile.string_table.len() as i64;
        self.profile.string_table.push(text.to_string());
        self.texts.insert(text.to_string(), at);
        at
    }

    /// Sets the start time, the duration, and the sampling period in the unit of the last value.
    pub fn taken(&mut self, time_nanos: i64, duration_nanos: i64, period: i64) {
        let profile = &mut self.profile;
        (profile.time_nanos, profile.duration_nanos) = (time_nanos, duration_nanos);
        (profile.period_type, profile.period) = (profile.sample_type.last().copied(), period);
    }

    /// Adds a comment for the reader of the profile.
    pub fn comment(&mut self, text: &str) {
        let text = self.text(text);
        self.profile.comment.push(text);
    }

    fn line(&mut self, frame: &Frame) -> Line {
        let (name, filename) = (self.text(&frame.function), self.text(&frame.file));
        let next = self.functions.len() as u64 + 1;
        let id = *self.functions.entry((name, filename)).or_insert(next);
        if id == next {
            let function = Function { id, name, system_name: name, filename };
            self.profile.function.push(function);
        }
        Line { function_id: id, line: i64::from(frame.line) }
    }

    fn location(&mut self, address: u64, mapping_id: u64, frames: &[Frame]) -> u64 {
        let id = self.profile.location.len() as u64 + 1;
        let line = frames.iter().map(|frame| self.line(frame)).collect();
        self.profile.location.push(Location { id, mapping_id, address, line });
        id
    }

    /// Returns the location ID of a code address, adding the location if needed.
    pub fn address(&mut self, stacks: &Stacks, address: u64) -> u64 {
        if let Some(id) = self.locations.get(&address) {
            return *id;
        }
        if self.profile.mapping.is_empty() {
            for (at, module) in stacks.modules().enumerate() {
                let mapping = Mapping {
                    id: at as u64 + 1,
                    memory_start: module.range.start,
                    memory_limit: module.range.end,
                    filename: self.text(&module.path.to_string_lossy()),
                    has_functions: true,
                    has_filenames: true,
                    has_line_numbers: true,
                    has_inline_frames: true,
                };
                self.profile.mapping.push(mapping);
            }
        }
        let mapping = stacks.module_of(address).map_or(0, |at| at as u64 + 1);
        let id = self.location(address, mapping, &stacks.frames(address));
        self.locations.insert(address, id);
        id
    }

    /// Adds a synthetic location that has only a name, and returns its ID.
    pub fn named(&mut self, name: &str) -> u64 {
        self.location(0, 0, &[Frame { function: name.to_string(), ..Frame::default() }])
    }

    /// Adds a sample. Its locations are ordered innermost first, and `thread` becomes a label.
    pub fn sample(&mut self, location_id: Vec<u64>, value: Vec<i64>, thread: Option<&str>) {
        let label = thread
            .map(|thread| Label { key: self.text("thread"), str: self.text(thread) })
            .into_iter()
            .collect();
        self.profile.sample.push(Sample { location_id, value, label });
    }

    /// Returns the encoded and compressed profile.
    pub fn pack(self) -> Vec<u8> {
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(&self.profile.encode_to_vec()).expect("a vector takes every byte");
        packed.finish().expect("a vector takes every byte")
    }
}
