//! What happens to the sites, and what operators and readers do.

use quorate_core::backup::Point;
use quorate_core::backup::choice::{Moment, Span, choose};
use quorate_core::backup::records::{Closer, Closure, Record};
use quorate_core::backup::succession::Restored;

use super::shipper::{Phase, Shipper, head};
use super::{Backups, Data, Rule, Site, State, Status, id};

/// A number is that of a site.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    Write(usize),
    /// Writes overflow the backlogs while the store is away, and the members restart.
    Outage(usize),
    OutageWithoutAnchor(usize),
    Restart(usize),
    /// The first shipper receives a raft snapshot, and a write follows.
    CatchUp,
    Stop(usize),
    Return(usize),
    ReturnWithoutQuorum(usize),
    /// The disks of the first site are copied.
    Image,
    /// That copy starts at the second site.
    DrillFromImage,
    /// That copy replaces the disks of the first site.
    Rollback,
    /// The first site loses its disks, and is founded anew.
    Found,
    /// The second site starts on a restore, for a drill.
    DrillFromRestore,
    /// The first site is lost, and a restore at the second becomes production.
    Restore,
    Retention(usize),
    /// The operator stops the other site, and closes each history but production's.
    Close,
}

impl State {
    fn write(&mut self, site: usize) {
        self.sites[site].data.push(self.entries);
        self.entries += 1;
    }

    fn shippers_of(&mut self, site: usize) -> impl Iterator<Item = &mut Shipper> {
        self.shippers.iter_mut().filter(move |shipper| shipper.site == site)
    }

    /// A member with a quorum announces its start in an entry.
    fn start(&mut self, site: usize, status: Status) {
        self.sites[site].status = status;
        self.shippers_of(site).for_each(|it| (it.attached, it.phase) = (None, Phase::Idle));
        if status == Status::Up {
            self.write(site);
        }
    }

    /// Starts a site on other disks, whose log begins after the entry `after`.
    fn start_on(&mut self, site: usize, data: Data, after: usize, note: Option<Restored>) {
        self.shippers_of(site).for_each(|shipper| *shipper = Shipper::new(site, after));
        self.sites[site] = Site { status: Status::Down, data, note };
        self.start(site, Status::Up);
    }

    /// The history that an operator names who wants production's last shipped state.
    fn named(&self) -> Option<usize> {
        let is_wanted = |at: &usize| self.histories[*at].has(&self.truth.shipped);
        (0..self.histories.len()).rfind(is_wanted)
    }
}

impl Backups {
    /// The history that a restore takes without asking.
    pub(super) fn unasked(&self, state: &State) -> Option<usize> {
        if self.guesses {
            return state.guessed_newest();
        }
        if !self.has(Rule::ReadersAsk) {
            return state.histories.iter().rposition(|history| history.oldest.is_some());
        }
        let spans = Vec::from_iter(state.histories.iter().enumerate().map(|(at, history)| Span {
            id: id(at),
            origin: None,
            first: history.oldest.map(|_| Point::default()),
            last: head(&history.data).point(),
        }));
        choose(&state.register, &spans, Moment::Newest).ok().map(|span| state.place(&span.id))
    }

    /// Returns `None` if the event cannot happen now.
    pub(super) fn happen(&self, state: &mut State, event: Event) -> Option<()> {
        use Event::*;
        let needs = |is_so: bool| is_so.then_some(());
        let status = state.sites.each_ref().map(|site| site.status);
        let is_new = state.sites[1].data.is_empty();
        state.events += 1;
        match event {
            Write(site) => needs(status[site] == Status::Up).map(|()| state.write(site))?,
            Outage(site) | OutageWithoutAnchor(site) => {
                needs(status[site] == Status::Up)?;
                state.write(site);
                let (end, has_anchor) = (state.sites[site].data.len(), event == Outage(site));
                for shipper in state.shippers_of(site) {
                    shipper.holds_after = end;
                    if !has_anchor || !self.has(Rule::Anchor) {
                        shipper.knows_after = end;
                    }
                }
                state.start(site, Status::Up);
            }
            Restart(site) => {
                needs(status[site] == Status::Up).map(|()| state.start(site, Status::Up))?
            }
            CatchUp => {
                needs(status[0] == Status::Up && self.has_peer)?;
                state.shippers[0] = Shipper::new(0, state.sites[0].data.len());
                state.write(0);
            }
            Stop(site) => {
                needs(status[site] != Status::Down).map(|()| state.start(site, Status::Down))?
            }
            Return(site) | ReturnWithoutQuorum(site) => {
                needs(status[site] == Status::Down && !state.sites[site].data.is_empty())?;
                state.start(
                    site,
                    if event == Return(site) { Status::Up } else { Status::WithoutQuorum },
                );
            }
            Image => needs(state.image != state.sites[0].data)
                .map(|()| state.image = state.sites[0].data.clone())?,
            DrillFromImage => {
                needs(is_new).map(|()| state.start_on(1, state.image.clone(), 0, None))?
            }
            Rollback => state.start_on(0, state.image.clone(), 0, None),
            Found => state.start_on(0, Vec::new(), 0, None),
            DrillFromRestore | Restore => {
                needs(is_new)?;
                let read = self.unasked(state).or_else(|| state.named())?;
                state.truth.is_unusual |= self.unasked(state).is_none();
                let open = state.register.open().into_iter();
                let open = open.filter(|it| state.histories[state.place(it)].oldest.is_some());
                let open =
                    open.map(|it| (it.clone(), head(&state.histories[state.place(it)].data).entry));
                let note = Restored {
                    history: id(99),
                    parent: id(read),
                    revision: None,
                    open: open.collect(),
                };
                let data = state.histories[read].data.clone();
                if event == Restore {
                    state.start(0, Status::Down);
                    state.truth.production = 1;
                }
                state.start_on(1, data.clone(), data.len(), Some(note));
            }
            Retention(site) => self.expire(state, site)?,
            Close => {
                let (own, _) = state.shippers[state.truth.production].attached?;
                needs(
                    self.steps(state).is_empty() && status[state.truth.production] == Status::Up,
                )?;
                let others = Vec::from_iter(
                    state.register.open().into_iter().filter(|it| **it != id(own)).cloned(),
                );
                needs(!others.is_empty())?;
                state.start(1 - state.truth.production, Status::Down);
                for history in others {
                    let at = state.place(&history);
                    state.histories[at].is_sealed = true;
                    let head = Some(head(&state.histories[at].data));
                    let record = Record {
                        begins: None,
                        closes: vec![Closure { history, by: Closer::Command, head }],
                    };
                    state.register.records.insert(state.register.next_number(), Some(record));
                }
            }
        }
        // The old site may ship writes that the restore lacks before the new one has begun.
        let races = event == ReturnWithoutQuorum(0) && state.sites[1].note.is_some();
        state.truth.is_unusual |= races && state.sites[0].data != state.truth.shipped;
        state.truth.note(event);
        Some(())
    }

    /// The retention period has passed since the site's last write.
    fn expire(&self, state: &mut State, site: usize) -> Option<()> {
        let (own, index) =
            state.shippers[site].attached.filter(|_| state.sites[site].status == Status::Up)?;
        state.histories[own].oldest = Some(state.histories[own].oldest?.max(index));
        let own_id = id(own);
        let expired: Vec<usize> = match self.has(Rule::ProvenLinks) {
            _ if self.guesses => state.guessed_ancestors(own),
            true => state.register.ancestors(&own_id).map(|it| state.place(it)).collect(),
            false => {
                state.register.past(&own_id).map(|it| state.place(&it.earlier.history)).collect()
            }
        };
        for at in expired {
            (state.histories[at].oldest, state.histories[at].is_deleted) = (None, true);
        }
        Some(())
    }
}
