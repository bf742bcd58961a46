//! The operations of the v2 API on the tree.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::accounts::Accounts;
use super::error::{Code, Error};
use super::event::{Action, Event, View};
use super::history::History;
use super::json;
use super::listing::Listing;
use super::path::Path;
use super::published::{AuthMode, PublishedTree};
use super::stats::{Stats, count};
use super::time::{Deadline, Timestamp};
use super::tree::{Node, Tree};
use super::value::Value;
use super::watch::{Delivery, Watch, WatcherId, Watchers};

/// The start of the year 2000. A set or a create ignores an earlier deadline.
const DEADLINE_MIN: Timestamp = Timestamp(946_684_800_000_000_000);

/// The effect of a write on the TTL of its node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Expiry {
    /// The new deadline; `None` removes the old one.
    pub deadline: Option<Deadline>,
    /// Whether the node keeps its value, and no watcher gets the event.
    pub refresh: bool,
}

/// The value and index that a node must have before a write changes it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Compare<'a> {
    /// The expected value, or empty to skip this comparison.
    pub value: &'a [u8],
    /// The expected modified index, or 0 to skip this comparison.
    pub index: u64,
}

impl Compare<'_> {
    /// Whether nothing is compared.
    pub fn is_empty(self) -> bool {
        self == Compare::default()
    }

    /// Describes the mismatches as they are reported to clients. The result is empty if there are
    /// none.
    fn differences(self, value: &[u8], index: u64) -> String {
        let mut differences = Vec::new();
        if !self.value.is_empty() && self.value != value {
            differences.push(format!("[{} != {}]", json::lossy(self.value), json::lossy(value)));
        }
        if self.index != 0 && self.index != index {
            differences.push(format!("[{} != {index}]", self.index));
        }
        differences.join(" ")
    }
}

/// The reply to a watch.
#[derive(Clone, Debug)]
pub enum WatchStart {
    /// The first matching event from the history. No other event follows, even for a streaming
    /// watch.
    Past(Arc<Event>),
    /// Events come as [`Delivery`]s.
    Live(WatcherId),
}

/// Tracks whether the tree's index agrees with the other members'.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Numbering {
    /// Whether the index counts every change since the cluster was founded, so that it is the same
    /// on all members.
    pub is_counted: bool,
    /// Whether the raft log so far has contained a client write, or an index that all members
    /// adopted. This depends only on the raft log, not on what is still in the tree or the history.
    pub has_begun: bool,
}

impl Numbering {
    /// Whether this member has missed client writes, because it applied them while its tree index
    /// differed from the other members' index.
    pub fn is_astray(self) -> bool {
        self.has_begun && !self.is_counted
    }
}

/// The replicated v2 state, plus this member's watchers and statistics.
///
/// Every operation takes the member's own time, `now`. That time affects only the remaining TTLs in
/// events and replies.
#[derive(Debug)]
pub struct Store {
    pub(super) tree: Tree,
    /// The nodes that expire, by deadline. This is derived from the tree.
    pub(super) deadlines: BTreeSet<(Deadline, Path)>,
    pub(super) history: History,
    pub(super) stats: Stats,
    pub(super) numbering: Numbering,
    watchers: Watchers,
    deliveries: Vec<Delivery>,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// The store of a cluster whose log is empty.
    pub fn new() -> Self {
        let numbering = Numbering { is_counted: true, has_begun: false };
        Self::restored(Tree::new(), History::default(), Stats::default(), numbering)
    }

    pub(super) fn restored(
        tree: Tree,
        history: History,
        stats: Stats,
        numbering: Numbering,
    ) -> Self {
        let deadline = |(path, node): (&Path, &Node)| Some((node.deadline?, path.clone()));
        let deadlines = tree.nodes().filter_map(deadline).collect();
        let (watchers, deliveries) = Default::default();
        Store { tree, deadlines, history, stats, numbering, watchers, deliveries }
    }

    /// The current tree. A clone takes constant time, and is not affected by later operations.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Whether any node has a TTL: only then does the leader have to propose expiry.
    pub fn has_deadlines(&self) -> bool {
        !self.deadlines.is_empty()
    }

    /// Returns the current state for readers. The cost does not depend on the size of the tree.
    pub fn shown(&self) -> PublishedTree {
        let accounts = Accounts(&self.tree);
        let guard = match () {
            () if !self.tree.may_have_accounts() || !accounts.have_directories() => AuthMode::Never,
            () if accounts.are_enabled() => AuthMode::On,
            () => AuthMode::Off,
        };
        PublishedTree {
            guard,
            tree: self.tree.clone(),
            numbering: self.numbering,
            is_used: self.tree.is_used() || self.history.has_clients(),
            has_deadlines: self.has_deadlines(),
            text_bytes: self.tree.text_bytes() + self.history.text_bytes(),
        }
    }

    /// The statistics as of now.
    pub fn stats(&mut self) -> &Stats {
        self.stats.watchers = self.watchers.len() as u64;
        &self.stats
    }

    /// Counts gets that were answered from [`Store::tree`].
    pub fn count_gets(&mut self, done: u64, failed: u64) {
        self.stats.gets_success += done;
        self.stats.gets_fail += failed;
    }

    /// The events for watchers since the last call, in order.
    pub fn take_deliveries(&mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries)
    }

    /// Sets the tree's index to a value from which all members count on together. This happens
    /// once, before the first client write.
    ///
    /// It is needed because members whose state comes from a release without the v2 API have
    /// differing indexes: see [`PublishedTree::is_counted`].
    ///
    /// [`PublishedTree::is_counted`]: super::PublishedTree::is_counted
    pub fn renumber(&mut self, index: u64) {
        if self.numbering.has_begun {
            return;
        }
        let all = |(path, node): (&Path, &Node)| {
            (path.clone(), Node { created: index, modified: index, ..node.clone() })
        };
        self.tree = Tree::of(self.tree.nodes().map(all), index);
        self.history = History::default();
        self.numbering = Numbering { is_counted: true, has_begun: true };
    }

    /// Reads a node, and its contents if it is a directory.
    ///
    /// # Errors
    /// If there is no node at the path.
    pub fn get(&mut self, path: &Path, recursive: bool, now: Timestamp) -> Result<Listing, Error> {
        let done = self.tree.get(path, recursive, now);
        count(done.is_ok(), &mut self.stats.gets_success, &mut self.stats.gets_fail);
        done
    }

    /// Waits for changes of a path, which need not exist.
    ///
    /// # Errors
    /// If the history no longer has the index that the watch begins with.
    pub fn watch(&mut self, mut watch: Watch) -> Result<WatchStart, Error> {
        if watch.since == 0 {
            watch.since = self.tree.index + 1;
        }
        match self.history.find(&watch.path, watch.recursive, watch.since) {
            Ok(Some(event)) => Ok(WatchStart::Past(event)),
            Ok(None) => Ok(WatchStart::Live(self.watchers.add(watch))),
            Err(first) => {
                let cause =
                    format!("the requested history has been cleared [{first}/{}]", watch.since);
                Err(self.tree.refuse(Code::EventIndexCleared, cause))
            }
        }
    }

    /// Cancels a watcher whose client has gone, or is too far behind.
    pub fn cancel(&mut self, watcher: WatcherId) {
        self.watchers.cancel(watcher);
    }

    /// Creates a file with `value`, or a directory if `value` is `None`. An existing file at the
    /// path is replaced.
    ///
    /// # Errors
    /// If the path is a directory, lies below a file or is read-only, or a refresh finds no node.
    pub fn set(
        &mut self,
        path: &Path,
        value: Option<Value>,
        expiry: Expiry,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let done = self.try_set(path, value, expiry, now);
        count(done.is_ok(), &mut self.stats.sets_success, &mut self.stats.sets_fail);
        done
    }

    fn try_set(
        &mut self,
        path: &Path,
        mut value: Option<Value>,
        expiry: Expiry,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        if expiry.refresh {
            let old = self.tree.find(path)?;
            value = value.map(|value| old.value.clone().unwrap_or(value));
        }
        let old = match self.tree.node(path) {
            _ if path.is_read_only() => None,
            Some(node) if node.is_dir() => {
                return Err(self.tree.refuse(Code::NotAFile, path.text()));
            }
            old => old.map(|node| View::new(path, node, now)),
        };
        let event = self.place(Action::Set, path, value, expiry.deadline, old, now)?;
        Ok(self.publish(event, expiry.refresh))
    }

    /// Creates a file with `value`, or a directory if `value` is `None`, where there is no node
    /// yet.
    ///
    /// # Errors
    /// If there is a node, or the path lies below a file or is read-only.
    pub fn create(
        &mut self,
        path: &Path,
        value: Option<Value>,
        deadline: Option<Deadline>,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let exists = !path.is_read_only() && self.tree.node(path).is_some();
        let done = match exists {
            true => Err(self.tree.refuse(Code::KeyExists, path.text())),
            false => self.place(Action::Create, path, value, deadline, None, now),
        };
        count(done.is_ok(), &mut self.stats.create_success, &mut self.stats.create_fail);
        if done.as_ref().is_err_and(|error| error.code == Code::NotADirectory) {
            self.stats.sets_fail += 1;
        }
        done.map(|event| self.publish(event, false))
    }

    /// Creates a node in `directory` whose name is the new index, so that names sort in creation
    /// order.
    pub fn create_in_order(
        &mut self,
        directory: &Path,
        value: Option<Value>,
        deadline: Option<Deadline>,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let path = directory.join(&format!("{:020}", self.tree.index + 1));
        self.create(&path, value, deadline, now)
    }

    /// Changes the value and TTL of a file, or the TTL of a directory. An empty `value` is stored
    /// for a file, and ignored for a directory.
    ///
    /// # Errors
    /// If there is no node, a directory is given a value, or the path is read-only.
    pub fn update(
        &mut self,
        path: &Path,
        value: Value,
        expiry: Expiry,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let done = self.try_update(path, value, expiry, now);
        let is_done = is_counted_done(&done, &[Code::RootIsReadOnly, Code::NotAFile]);
        count(is_done, &mut self.stats.update_success, &mut self.stats.update_fail);
        done
    }

    fn try_update(
        &mut self,
        path: &Path,
        value: Value,
        expiry: Expiry,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        self.check_writable(path)?;
        if self.tree.find(path)?.is_dir() && !value.is_empty() {
            return Err(self.tree.refuse(Code::NotAFile, path.text()));
        }
        Ok(self.change(Action::Update, path, value, expiry, now))
    }

    /// Changes the value and TTL of a file if it matches `compare`.
    ///
    /// # Errors
    /// If the comparison fails, or there is no file, or the path is read-only.
    pub fn compare_and_swap(
        &mut self,
        path: &Path,
        compare: Compare<'_>,
        value: Value,
        expiry: Expiry,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let checked = self.check_writable(path).and_then(|()| self.compare(path, compare));
        let done = checked.map(|()| self.change(Action::CompareAndSwap, path, value, expiry, now));
        let is_done = is_counted_done(&done, &[Code::RootIsReadOnly]);
        let stats = &mut self.stats;
        count(is_done, &mut stats.compare_and_swap_success, &mut stats.compare_and_swap_fail);
        done
    }

    /// Removes a file if it matches `compare`.
    ///
    /// # Errors
    /// If the comparison fails, or there is no file.
    pub fn compare_and_delete(
        &mut self,
        path: &Path,
        compare: Compare<'_>,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let checked = self.compare(path, compare);
        let done = checked.map(|()| self.remove(Action::CompareAndDelete, path, now));
        let is_done = is_counted_done(&done, &[Code::NotAFile, Code::CompareFailed]);
        let stats = &mut self.stats;
        count(is_done, &mut stats.compare_and_delete_success, &mut stats.compare_and_delete_fail);
        done
    }

    /// Removes a node. Removing a directory needs `dir` or `recursive`, and removing a non-empty
    /// one needs `recursive`.
    ///
    /// # Errors
    /// If there is no such node, or the path is read-only.
    pub fn delete(
        &mut self,
        path: &Path,
        dir: bool,
        recursive: bool,
        now: Timestamp,
    ) -> Result<Arc<Event>, Error> {
        let checked = self.check_removable(path, dir || recursive, recursive);
        let done = checked.map(|()| self.remove(Action::Delete, path, now));
        let is_done = is_counted_done(&done, &[Code::RootIsReadOnly]);
        count(is_done, &mut self.stats.delete_success, &mut self.stats.delete_fail);
        done
    }

    /// Removes all nodes whose deadline is at or before `cutoff`, which is the leader's time. Each
    /// takes an index, in the order of their deadlines.
    pub fn expire(&mut self, cutoff: Timestamp, now: Timestamp) {
        while let Some((deadline, path)) = self.deadlines.first()
            && deadline.moment() <= cutoff
        {
            let path = path.clone();
            self.remove(Action::Expire, &path, now);
            self.stats.expire_count += 1;
        }
    }

    fn check_writable(&self, path: &Path) -> Result<(), Error> {
        if path.is_read_only() { Err(self.tree.refuse(Code::RootIsReadOnly, "/")) } else { Ok(()) }
    }

    fn check_removable(&self, path: &Path, dir: bool, recursive: bool) -> Result<(), Error> {
        self.check_writable(path)?;
        if !self.tree.find(path)?.is_dir() {
            return Ok(());
        }
        let code = match () {
            () if !dir => Code::NotAFile,
            () if !recursive && !self.tree.is_empty(path) => Code::DirectoryNotEmpty,
            () => return Ok(()),
        };
        Err(self.tree.refuse(code, path.text()))
    }

    fn compare(&self, path: &Path, compare: Compare<'_>) -> Result<(), Error> {
        let node = self.tree.find(path)?;
        let Some(value) = &node.value else {
            return Err(self.tree.refuse(Code::NotAFile, path.text()));
        };
        let differences = compare.differences(value, node.modified);
        if differences.is_empty() {
            Ok(())
        } else {
            Err(self.tree.refuse(Code::CompareFailed, differences))
        }
    }

    /// Puts a new node at a path, and creates any missing parent directories. `old` is the file
    /// that it replaces.
    fn place(
        &mut self,
        action: Action,
        path: &Path,
        value: Option<Value>,
        deadline: Option<Deadline>,
        old: Option<View>,
        now: Timestamp,
    ) -> Result<Event, Error> {
        self.check_writable(path)?;
        let deadline = deadline.filter(|deadline| deadline.moment() >= DEADLINE_MIN);
        // If a node is being replaced, its parent directories already exist.
        let missing = if old.is_some() { Vec::new() } else { self.tree.missing_above(path)? };
        self.tree.index += 1;
        let index = self.tree.index;
        for directory in missing {
            self.tree.put(directory, Node::directory(index));
        }
        let node = Node { value, created: index, modified: index, deadline };
        let view = View::new(path, &node, now);
        self.tree.put(path.clone(), node);
        self.move_deadline(path, old.as_ref().and_then(|old| old.deadline), deadline);
        Ok(Event { action, node: view, prev_node: old, is_refresh: false })
    }

    /// Changes an existing node.
    fn change(
        &mut self,
        action: Action,
        path: &Path,
        value: Value,
        expiry: Expiry,
        now: Timestamp,
    ) -> Arc<Event> {
        self.tree.index += 1;
        let index = self.tree.index;
        let node = self.tree.node(path).expect("the node was found before");
        let (old, mut node) = (View::new(path, node, now), node.clone());
        if let Some(current) = &mut node.value {
            if !expiry.refresh {
                *current = value;
            }
            // Only a file gets the new index. A directory keeps its own, and only the event shows
            // the new one.
            node.modified = index;
        }
        node.deadline = expiry.deadline;
        let view = View { modified: index, ..View::new(path, &node, now) };
        self.tree.put(path.clone(), node);
        self.move_deadline(path, old.deadline, expiry.deadline);
        let event = Event { action, node: view, prev_node: Some(old), is_refresh: false };
        self.publish(event, expiry.refresh)
    }

    /// Removes an existing node, with everything below it.
    fn remove(&mut self, action: Action, path: &Path, now: Timestamp) -> Arc<Event> {
        self.tree.index += 1;
        let node = self.tree.node(path).expect("the node was found before");
        let old = View::new(path, node, now);
        let gone =
            View { value: None, deadline: None, ttl: 0, modified: self.tree.index, ..old.clone() };
        let event = Arc::new(Event { action, node: gone, prev_node: Some(old), is_refresh: false });
        let removed: Vec<(Path, Option<Deadline>)> =
            self.tree.subtree(path).map(|(path, node)| (path.clone(), node.deadline)).collect();
        for (path, deadline) in removed {
            self.tree.take(&path);
            self.watchers.notify_removed(&path, &event, &mut self.deliveries);
            self.move_deadline(&path, deadline, None);
        }
        self.history.push(event.clone());
        self.watchers.notify(&event, &mut self.deliveries);
        event
    }

    fn move_deadline(&mut self, path: &Path, from: Option<Deadline>, to: Option<Deadline>) {
        if from != to {
            if let Some(from) = from {
                self.deadlines.remove(&(from, path.clone()));
            }
            self.deadlines.extend(to.map(|to| (to, path.clone())));
        }
    }

    /// Adds an event to the history, and delivers it unless it is a refresh.
    fn publish(&mut self, mut event: Event, is_refresh: bool) -> Arc<Event> {
        event.is_refresh = is_refresh;
        let event = Arc::new(event);
        self.history.push(event.clone());
        if !is_refresh {
            self.watchers.notify(&event, &mut self.deliveries);
        }
        event
    }
}

/// Whether the statistics count an operation as succeeded. etcd's statistics do so for some
/// refusals.
fn is_counted_done<T>(done: &Result<T, Error>, as_done: &[Code]) -> bool {
    done.as_ref().err().is_none_or(|error| as_done.contains(&error.code))
}
