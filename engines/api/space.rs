//! What an engine tells about the space that it takes.

/// The result of [`Engine::space`](crate::Engine::space). Most engines need only [`Space::new`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Space {
    /// The bytes that the engine occupies on disk, or in memory if it has no file.
    pub size: u64,
    /// The bytes of `size` that hold live data. They count towards the quota. With `compression`,
    /// values count uncompressed, so this can exceed the size.
    pub in_use: u64,
    /// The bytes of `size` that a reclaim cannot free: live data, and the padding around it.
    /// Clients see them as `dbSizeInUse`, and tools defragment until the two sizes agree.
    pub after_reclaim: u64,
    /// Whether commits reuse the space that a reclaim would free before they grow the files.
    pub is_reused: bool,
    /// The file for large values, if the engine keeps them apart from its other rows. Neither can
    /// then use the free space of the other.
    pub value_file: Option<ValueFile>,
    /// The state of compression, if it is on or any row is still compressed.
    pub compression: Option<Compression>,
}

impl Space {
    /// The space of an engine that reuses free space, and whose `in_use` includes its padding.
    pub fn new(size: u64, in_use: u64) -> Self {
        Space { size, in_use, after_reclaim: in_use, is_reused: true, ..Space::default() }
    }
}

/// A file that holds only the large values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueFile {
    /// The length from which a value goes to this file.
    pub value_bytes_min: usize,
    /// The bytes of the file that hold no live value.
    pub free_bytes: u64,
    /// The bytes outside this file that new rows can certainly use. Space that deletes have left
    /// within used pages does not count.
    pub other_free_bytes: u64,
}

/// The state of an engine that compresses its values.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Compression {
    /// Whether new values are compressed. If not, a reclaim expands the old ones.
    pub is_on: bool,
    /// [`Space::in_use`] minus these bytes is what the live data takes in the files.
    pub saved_bytes: u64,
    /// The most by which the files grow while a reclaim rewrites the values, before it copies them.
    pub rewrite_bytes: u64,
    pub dictionaries: usize,
}

impl Compression {
    /// The disk space that a reclaim needs beyond [`Space::after_reclaim`].
    pub fn extra_reclaim_bytes(self) -> u64 {
        self.rewrite_bytes + if self.is_on { 0 } else { self.saved_bytes }
    }
}

/// The result of a [reclaim](crate::Engine::reclaim): values of [`Space::size`] in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reclaimed {
    pub before: u64,
    pub after: u64,
}
