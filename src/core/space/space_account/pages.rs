//! Decides how many of an engine's free pages count as room.
//!
//! Pages that a defragmentation can return in steps never count: the member returns them, and then
//! the file system shows them. The others count on trial, since nobody knows whether the next rows
//! fit them. If the files grow into the reserve although such pages are free, they stop counting.

use crate::space::disk_space::{Reserve, Usage};

#[derive(Default, Debug)]
pub(super) struct PageCredit {
    /// The size of the engine's files since which the member has relied on its pages.
    size: Option<u64>,
    /// The pages that writes have proved unable to use.
    unusable: u64,
}

impl PageCredit {
    /// Returns the bytes that count. `size` is that of the engine's files. They `may_grow` while
    /// only deletes and defragmentations write.
    pub(super) fn update(
        &mut self,
        reserve: Reserve,
        usage: Usage,
        size: u64,
        may_grow: bool,
    ) -> u64 {
        let pages = usage.defrag.retained_bytes().min(usage.pages.bytes);
        if !reserve.is_short(usage, 0, self.size.is_some()) {
            *self = PageCredit::default();
            return pages;
        }
        let before = self.size.unwrap_or(size);
        let has_grown = size > before + reserve.on(usage.data) / 16;
        self.size = Some(if has_grown || may_grow { size } else { size.min(before) });
        self.unusable = if has_grown && !may_grow { pages } else { pages.min(self.unusable) };
        pages - self.unusable
    }
}
