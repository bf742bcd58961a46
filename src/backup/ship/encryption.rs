//! Prevents a member without a public key from continuing an encrypted backup in plaintext.

use quorate_core::backup::layout::{HistoryId, MERGED, Name, PARTS, SNAPSHOTS};

use super::{Attached, Shipper};
use crate::catalog::{self, History, if_permitted, if_sound};
use crate::error::BackupError;
use crate::frame::{Content, Frame};

/// The maximum number of empty histories to walk through in search of an ancestor with content.
const ANCESTORS_MAX: usize = 16;

impl Shipper {
    /// Whether this member may write regardless of how the backup has been encrypted so far.
    pub(super) fn may_change_key(&self) -> bool {
        self.options.key.is_some() || self.options.allows_unencrypted
    }

    /// Must be called before each upload of keys and values to the attached history.
    pub(super) async fn prepare_upload(&self) -> Result<(), BackupError> {
        let Some(attached) = self.attached().filter(|it| !it.may_upload) else { return Ok(()) };
        let prepared = async {
            self.guard_encryption_of(Some(&attached.id)).await?;
            self.probe().await?;
            // The member that wrote the record may have stopped before the origin.
            if attached.tail.object.is_none() {
                self.put_origin(&attached).await?;
            }
            Ok(())
        };
        let verdict = prepared.await;
        self.update(|now| match verdict {
            Ok(()) => now.may_upload |= now.id == attached.id,
            // The next round rereads the head, and frees the entries that members with the key have
            // shipped.
            Err(_) => now.confirmed = None,
        });
        verdict
    }

    pub(super) async fn put_origin(&self, attached: &Attached) -> Result<(), BackupError> {
        let Attached { id, origin, .. } = attached;
        let object = self.encoder(id).header(Content::Origin(origin.clone()));
        Ok(self.create(&*self.store, id, Name::Origin, object).await.map(drop)?)
    }

    /// Fails if this member would write plaintext to an encrypted history or to its successor. If
    /// the store has no object to decide by, the previous result is used.
    pub(super) async fn guard_encryption_of(
        &self,
        id: Option<&HistoryId>,
    ) -> Result<(), BackupError> {
        if self.may_change_key() {
            return Ok(());
        }
        let mut next = id.cloned();
        for _ in 0..ANCESTORS_MAX {
            let Some(id) = next.take() else { break };
            let history = History { store: &self.retrying, id: &id };
            let found = ends_encrypted(history).await;
            let found = if self.is_own(&id) { Some(found?) } else { if_permitted(found)? };
            match found {
                Some(Some(is_encrypted)) => self.is_encrypted.set(is_encrypted),
                Some(None) => {
                    let register = self.read_records().await?.register;
                    let all = register.histories();
                    let at = all.iter().position(|it| *it.id == id);
                    let origin = history.origin_or(at.and_then(|at| all[at].origin)).await?;
                    let before = at.and_then(|at| Some(all[at.checked_sub(1)?].id.clone()));
                    next = origin.and_then(|origin| origin.parent).or(before);
                }
                None => {
                    return Err(BackupError::Refused(format!(
                        "history {id} may be encrypted, and this member may not read it: give it the permission, a \
                         --backup-public-key, or --backup-allow-unencrypted to continue in clear"
                    )));
                }
            }
        }
        match self.is_encrypted.get() {
            false => Ok(()),
            true => Err(BackupError::Refused(
                "the backup is encrypted, and this member has no --backup-public-key: give it the key, or \
                 --backup-allow-unencrypted to continue in clear"
                    .to_owned(),
            )),
        }
    }
}

/// Returns whether the newest snapshot, or the newest segment after it, is encrypted. `None` if
/// there is no intact object to decide by.
async fn ends_encrypted(history: History<'_>) -> Result<Option<bool>, BackupError> {
    let mut manifest = None;
    if let Some(name) = history.list(&[SNAPSHOTS]).await?.0.snapshots.pop() {
        manifest = if_sound(history.manifest(name).await)?;
    }
    let mut found = manifest.as_ref().map(|manifest| manifest.key.is_some());
    if found != Some(true) {
        let merged = history.list(&[MERGED]).await?.0.segment_floor(u64::MAX);
        // The last one may be a seal.
        for (name, _) in history.segments_after(merged).await?.into_iter().rev().take(2) {
            if let Some(object) = if_sound(history.get(Name::Log(name)).await)?
                && let Ok([.., (segment, frame)]) =
                    catalog::segments(history.id, name, object).as_deref()
                && !segment.is_seal()
            {
                if manifest.is_none_or(|manifest| manifest.point.index < segment.head.entry.index) {
                    found = Some(frame.is_encrypted());
                }
                break;
            }
        }
    }
    if found.is_none()
        && let Some((name, _)) = history.list(&[PARTS]).await?.0.parts.pop()
        && let Some(object) = if_sound(history.get(name).await)?
        && let Ok(frames) = Frame::all(history.id, &name.of(history.id), object)
    {
        found = Some(frames[0].is_encrypted());
    }
    Ok(found)
}
