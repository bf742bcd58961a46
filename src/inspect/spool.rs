//! Keeps the values of a large plan in an anonymous temporary file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;

use crate::Change;

#[derive(Clone, Default, Debug)]
pub(crate) struct Spool {
    file: Option<Arc<File>>,
    len: u64,
    /// The file offset of each key's current value. The target value follows it.
    offsets: BTreeMap<Bytes, u64>,
}

impl Spool {
    /// Moves the values of `change` into the file.
    pub(crate) fn store(&mut self, change: &mut Change) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(Arc::new(tempfile::tempfile()?)),
        };
        self.offsets.insert(change.key.clone(), self.len);
        for side in change.before.iter_mut().chain(&mut change.after) {
            file.write_all_at(&std::mem::take(&mut side.value), self.len)?;
            self.len += side.value_bytes;
        }
        Ok(())
    }

    pub(crate) fn load(&self, change: &Change) -> io::Result<Change> {
        let mut change = change.clone();
        let offset = self.offsets.get(&change.key).copied();
        if let Some((file, mut offset)) = self.file.as_ref().zip(offset) {
            for side in change.before.iter_mut().chain(&mut change.after) {
                let mut value = vec![0; side.value_bytes as usize];
                file.read_exact_at(&mut value, offset)?;
                side.value = value.into();
                offset += side.value_bytes;
            }
        }
        Ok(change)
    }
}
