//! Lists one level of the key tree, or searches keys and values.

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::quoratepb as pb;

use crate::page::ListPage;
use crate::reader::{Budget, Reader};
use crate::scope::Scope;
use crate::span::Span;
use crate::{Entry, Error, Inspector, KeyInfo, Keys, ListRequest, Listing, Within, rows};

impl From<pb::KeyInfo> for KeyInfo {
    fn from(info: pb::KeyInfo) -> Self {
        let pb::KeyInfo { key, value_bytes, create_revision, mod_revision, version, lease } = info;
        KeyInfo { key, value_bytes, create_revision, mod_revision, version, lease }
    }
}

impl Entry {
    /// The key, or the prefix of the directory.
    pub fn name(&self) -> &Bytes {
        match self {
            Entry::Key(info) => &info.key,
            Entry::Directory { prefix, .. } => prefix,
        }
    }
}

/// Returns the key at which to resume after a page of `span` whose response has `next`. Returns
/// `None` at the end of the key space.
pub(crate) fn resume(span: Span, next: Bytes) -> Result<Option<Bytes>, Error> {
    match next {
        next if next.is_empty() => Ok(span.to),
        next if next > span.from => Ok(Some(next)),
        _ => Err(Error::Malformed("the next page does not begin behind this one".into())),
    }
}

fn append(entries: &mut Vec<Entry>, keys: Vec<pb::KeyInfo>, directories: Vec<pb::Group>) {
    let mut directories = directories.into_iter().peekable();
    if let Some(Entry::Directory { prefix, keys }) = entries.last_mut()
        && let Some(rest) = directories.next_if(|first| first.name == *prefix)
    {
        *keys += rest.keys;
    }
    entries.extend(directories.map(|it| Entry::Directory { prefix: it.name, keys: it.keys }));
    entries.extend(keys.into_iter().map(|info| Entry::Key(info.into())));
    entries.sort_by(|a, b| a.name().cmp(b.name()));
}

impl Inspector {
    /// Returns a page of keys and directories.
    ///
    /// # Errors
    /// If the request is invalid, its revision cannot be read, or a call fails.
    pub async fn list(&self, request: &ListRequest) -> Result<Listing, Error> {
        let (budget, limit) = (Budget::start(), rows(request.limit));
        let scope = self.scope(&Keys::Prefix(request.prefix.clone())).await?;
        let mut asked = pb::ListRequest {
            revision: self.resolve(&scope, request.revision).await?,
            prefix_length: request.prefix.len() as u32,
            delimiter: request.delimiter.clone(),
            search: request.search.as_ref().map(|search| pb::Search {
                text: search.text.clone(),
                in_keys: search.within != Within::Values,
                in_values: search.within != Within::Keys,
                ignore_case: search.ignore_case,
            }),
            ..Default::default()
        };
        let (mut entries, mut start, mut has_begun) =
            (Vec::new(), Some(request.start.clone()), false);
        let next = loop {
            let Some(mut span) = start.and_then(|key| scope.readable.starting(&key).next()) else {
                break None;
            };
            let rest_of_directory = match entries.last() {
                Some(Entry::Directory { prefix, .. }) => span.intersect(&Span::prefix(prefix)),
                _ => None,
            };
            match rest_of_directory {
                // A page must not end inside a directory, or the directory's count would be wrong.
                Some(rest) => span = rest,
                None if entries.len() >= limit || has_begun && budget.is_spent() => {
                    break Some(span.from);
                }
                None => {}
            }
            asked.span = Some((&span).into());
            asked.limit = limit.saturating_sub(entries.len()).max(1) as u32;
            let page = self.list_page(&scope, &span, &asked, &budget).await?;
            append(&mut entries, page.keys, page.directories);
            (start, has_begun) = (resume(span, page.next)?, true);
        };
        Ok(Listing { revision: asked.revision, entries, next, restricted: scope.restricted })
    }

    async fn list_page(
        &self,
        scope: &Scope,
        span: &Span,
        asked: &pb::ListRequest,
        budget: &Budget,
    ) -> Result<pb::ListResponse, Error> {
        let mut page = ListPage::new(asked).map_err(Error::Invalid)?;
        if scope.is_quorate()
            && let Some(reply) = self.call_extension(methods::LIST, asked).await?
        {
            return Ok(reply);
        }
        let keys_only = asked.search.as_ref().is_some_and(|search| !search.in_values);
        let mut reader =
            Reader::new(self, [span.clone()], asked.revision, true).keys_only(keys_only);
        let next = reader.fill(&mut page, Some(budget)).await?;
        Ok(page.finish(next))
    }
}
