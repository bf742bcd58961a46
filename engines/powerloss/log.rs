//! The changes that a program made to the files of a directory, in order.

/// Identifies a file or directory independently of its names, like an inode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Node(pub(crate) u32);

/// The traced directory.
pub(crate) const ROOT: Node = Node(0);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    File,
    Dir,
}

/// A name within a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Name {
    pub(crate) dir: Node,
    pub(crate) name: std::ffi::OsString,
}

/// The data that a sync makes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// The whole file, or all names in a directory.
    Node(Node),
    /// Bytes `from..to` of a file.
    Range {
        file: Node,
        from: u64,
        to: u64,
    },
    All,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// `durable` is set if the data was on disk when the call returned (`O_DSYNC`).
    Write {
        file: Node,
        offset: u64,
        data: Box<[u8]>,
        durable: bool,
    },
    Resize {
        file: Node,
        from: u64,
        to: u64,
    },
    /// An atomic change of directory entries, with the node that each name refers to afterwards.
    Names(Vec<(Name, Option<Node>)>),
    /// The start of a sync. The sync covers all earlier events, but only once it has completed.
    SyncBegin(Scope),
    /// The sync that began at this event index has succeeded.
    SyncEnd(usize),
    /// A message from the program or from the test that traces it.
    Mark(Vec<u8>),
}

/// The events that [`trace`](crate::trace) has recorded.
#[derive(Debug)]
pub struct Log {
    pub(crate) kinds: Vec<Kind>,
    pub(crate) events: Vec<Event>,
    /// The number of leading events that describe the initial state.
    pub(crate) start: usize,
}

impl Log {
    /// Returns the possible crash points. At cut `n`, the first `n` events have completed and the
    /// next is in progress.
    pub fn cuts(&self) -> std::ops::RangeInclusive<usize> {
        self.start..=self.events.len()
    }

    /// Returns the marks with their event indexes. A cut greater than the index comes after the
    /// mark.
    pub fn marks(&self) -> impl Iterator<Item = (usize, &[u8])> {
        self.events.iter().enumerate().filter_map(|(at, event)| match event {
            Event::Mark(mark) => Some((at, &mark[..])),
            _ => None,
        })
    }

    /// Returns the cuts just before each sync completed, where the most unsynced data can be lost.
    pub fn syncs(&self) -> impl Iterator<Item = usize> {
        let ends = self.events.iter().enumerate().skip(self.start);
        ends.filter(|(_, event)| matches!(event, Event::SyncEnd(_))).map(|(at, _)| at)
    }
}
