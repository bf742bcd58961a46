//! Plans a revert of a key or a prefix to an earlier state.

use bytes::Bytes;

use crate::diff::Compared;
use crate::plan::{Origin, Planner};
use crate::{Error, Inspector, Plan, Reason, RevertRequest, Saved};

impl Inspector {
    /// Returns the plan that restores the keys to their state at a revision, or to their state in
    /// `wanted`. Writes nothing.
    pub async fn plan(
        &self,
        request: &RevertRequest,
        wanted: Option<&Saved>,
    ) -> Result<Plan, Error> {
        if request.delete_newer && request.options.only_missing {
            let why = "a revert of only the missing keys cannot delete newer ones: choose one";
            return Err(Error::Invalid(why.into()));
        }
        let scope = self.scope(&request.keys).await?;
        let base = self.resolve(&scope, request.base).await?;
        let mut now = self.side(&scope, &Bytes::new(), base, None).await?;
        let mut then = self.side(&scope, &Bytes::new(), request.revision, wanted).await?;
        let origin = if wanted.is_some() { Origin::Backup } else { Origin::History };
        let mut planner = Planner::new(self, &scope, origin, request.options);
        while let Some(compared) = Compared::next(&mut now, &mut then).await? {
            let Some(change) = compared.change() else { continue };
            if change.after.is_none() && !request.delete_newer {
                planner.skip(change.key, Reason::Newer)?;
            } else {
                planner.add(change, false).await?;
            }
        }
        Ok(Plan { base, ..planner.finish() })
    }
}
