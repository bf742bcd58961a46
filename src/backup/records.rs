//! Reads and writes the records of a store.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_core::backup::layout::{HistoryId, RECORDS};
use quorate_core::backup::records::{Record, Register};

use crate::catalog::misnamed;
use crate::error::BackupError;
use crate::frame::{Content, Encoder, Frame};
use crate::store::{Failure, Store, StoreError};

/// This many records are read at once.
const READS: usize = 16;

/// The register of a store at one moment.
#[derive(Clone, Default, Debug)]
pub struct Records {
    pub register: Register,
    /// Why each unreadable record is so.
    pub flaws: Vec<String>,
    sizes: BTreeMap<u64, u64>,
}

fn name(number: u64) -> String {
    format!("{RECORDS}/{number:020}")
}

impl Records {
    /// Lists the histories and the records, and reads those that `self` lacks.
    pub async fn reread(&self, store: &dyn Store) -> Result<Records, BackupError> {
        // A record is written before its folder, so this order finds the record of each folder.
        let folders = store.list("").await?.folders;
        let folders = folders.iter().filter_map(|name| name.parse().ok()).collect();
        let listed = store.list(RECORDS).await?.objects.into_iter();
        let sizes = listed.filter(|(name, _)| name.len() == 20);
        let sizes = sizes.filter_map(|(name, bytes)| Some((name.parse().ok()?, bytes))).collect();
        let register = Register { folders, records: BTreeMap::new() };
        let mut new = Records { register, flaws: Vec::new(), sizes };
        // If anything has vanished, this may be another store, such as an empty mount point.
        let has_only_grown = self.register.folders.is_subset(&new.register.folders)
            && self.sizes.iter().all(|(number, bytes)| new.sizes.get(number) == Some(bytes));
        let reads =
            stream::iter(Vec::from_iter(new.sizes.keys().copied())).map(|number| async move {
                let known = self.register.records.get(&number).filter(|_| has_only_grown);
                let record = match known.cloned().flatten() {
                    Some(record) => Ok(record),
                    None => read(store, &name(number)).await?,
                };
                Ok::<_, StoreError>((number, record))
            });
        for (number, record) in reads.buffered(READS).try_collect::<Vec<_>>().await? {
            new.register.records.insert(number, record.map_err(|flaw| new.flaws.push(flaw)).ok());
        }
        Ok(new)
    }

    /// Writes the next record. Returns false if another one has come first, so that the caller has
    /// to look again.
    pub async fn append(
        &self,
        store: &dyn Store,
        about: &HistoryId,
        record: Record,
    ) -> Result<bool, StoreError> {
        let name = name(self.register.next_number());
        let object = Encoder { history: about.clone(), key: None }.header(Content::Record(record));
        let is_created = store.create(&name, object.into()).await?;
        if !is_created && store.get(&name).await?.is_none() {
            return Err(StoreError::refused_in_vain(&name));
        }
        Ok(is_created)
    }
}

/// The inner error says why a record is unreadable for good.
async fn read(store: &dyn Store, name: &str) -> Result<Result<Record, String>, StoreError> {
    let object = match store.get(name).await {
        Err(error) if matches!(error.kind, Failure::Archived | Failure::Denied) => {
            return Ok(Err(error.text));
        }
        read => read?.ok_or_else(|| StoreError::listed_in_vain(name))?,
    };
    Ok(match Frame::first(name, object).map(|frame| frame.content) {
        Ok(Content::Record(record)) => Ok(record),
        Ok(_) => Err(misnamed(name).to_string()),
        Err(bad) => Err(bad.to_string()),
    })
}

/// Fails if the store ignores the condition of a put.
pub async fn probe(store: &dyn Store) -> Result<(), BackupError> {
    let name = format!("{RECORDS}/probe");
    let put = || store.create(&name, "Quorate tests conditional puts with this object.\n".into());
    match put().await? && put().await? {
        false => Ok(()),
        true => Err(BackupError::Refused(
            "the store ignores conditional puts (If-None-Match), so two writers could spoil the backup: use another \
             store, or add unsafe-overwrite=true to the URL"
                .to_owned(),
        )),
    }
}
