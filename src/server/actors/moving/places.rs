//! Decides on which thread raft, the log and the applier take their next turn. It is pure: it has no lock and wakes nobody.
//!
//! Each of the three actors has a thread as its home. The log and the applier block: for a disk, or for long work. So they
//! never run on raft's thread, and each of them goes to the other's home if its own is taken.
//!
//! While the actors follow each other, an actor that raft or the log has woken runs next on the same thread. If that
//! thread begins a turn that blocks, all others who wait for it go elsewhere. So no actor waits for another one's disk.

/// One of the three actors, or the thread that is its home.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    Raft,
    Log,
    Applier,
}

impl Role {
    /// In the order in which they get a thread that several wait for. The disk begins first, because it takes longest.
    pub(super) const ALL: [Role; 3] = [Role::Log, Role::Applier, Role::Raft];

    fn blocks(self) -> bool {
        self != Role::Raft
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum State {
    #[default]
    Idle,
    /// It waits for this thread.
    Due(Role),
    /// With `again`, it was woken during this turn.
    Running { on: Role, again: bool },
}

/// Why an actor gets a turn.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// A message, perhaps from the turn of one of the three.
    Message { from: Option<Role> },
    /// A timer. An actor that is not in a turn goes home, also if it waits for another thread. So raft ticks whatever the
    /// others do.
    Timer,
}

/// Where the three actors are.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Places([State; 3]);

impl Places {
    /// Gives `actor` another turn. `follow` says whether the actors follow each other. Answers the thread to wake for it.
    pub(super) fn wake(&mut self, actor: Role, cause: Cause, follow: bool) -> Option<Role> {
        let from = match (&mut self.0[actor as usize], cause) {
            (State::Running { again, .. }, _) => {
                *again = true;
                return None;
            }
            (State::Due(_), Cause::Message { .. }) => return None,
            (_, Cause::Message { from }) if follow => from,
            _ => return Some(self.send_home(actor)),
        };
        // Raft and the log end their turns soon after a message. The applier may go on for long.
        let behind = from.filter(|from| *from != Role::Applier).and_then(|it| self.thread_of(it));
        if let Some(thread) = behind.filter(|thread| *thread != Role::Raft) {
            self.0[actor as usize] = State::Due(thread);
            return None;
        }
        // The log mostly comes next.
        if actor == Role::Raft && !self.is_blocked(Role::Log) {
            self.0[actor as usize] = State::Due(Role::Log);
            return Some(Role::Log);
        }
        Some(self.send_home(actor))
    }

    /// Begins the next turn on `thread`, if an actor waits for it. Answers this actor, and the threads to wake for the others.
    pub(super) fn begin(&mut self, thread: Role) -> Option<(Role, [Option<Role>; 3])> {
        let next = Role::ALL.into_iter().find(|actor| self.waits_for(*actor, thread))?;
        self.0[next as usize] = State::Running { on: thread, again: false };
        let leave = |actor| self.waits_for(actor, thread).then(|| self.send_home(actor));
        Some((next, Role::ALL.map(leave)))
    }

    /// Ends the turn of `actor`. Answers the threads to wake, which may include that of the turn.
    pub(super) fn end(&mut self, actor: Role, follow: bool) -> [Option<Role>; 2] {
        let State::Running { on, again } = std::mem::take(&mut self.0[actor as usize]) else {
            unreachable!("{actor:?} has no turn");
        };
        let own = again.then(|| self.wake(actor, Cause::Message { from: None }, follow)).flatten();
        let is_wanted = Role::ALL.into_iter().any(|actor| self.waits_for(actor, on));
        [own.filter(|thread| *thread != on), is_wanted.then_some(on)]
    }

    /// Lets `actor` wait for its home, or for the home of the actor that blocks there. Answers this thread.
    fn send_home(&mut self, actor: Role) -> Role {
        let thread = match actor {
            Role::Log if self.is_blocked(Role::Log) => Role::Applier,
            Role::Applier if self.is_blocked(Role::Applier) => Role::Log,
            home => home,
        };
        self.0[actor as usize] = State::Due(thread);
        thread
    }

    fn waits_for(&self, actor: Role, thread: Role) -> bool {
        self.0[actor as usize] == State::Due(thread)
    }

    fn thread_of(&self, actor: Role) -> Option<Role> {
        match self.0[actor as usize] {
            State::Running { on, .. } => Some(on),
            State::Idle | State::Due(_) => None,
        }
    }

    fn is_blocked(&self, thread: Role) -> bool {
        Role::ALL.into_iter().any(|actor| actor.blocks() && self.thread_of(actor) == Some(thread))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::Role::{Applier, Log, Raft};
    use super::*;

    const OUTSIDE: Cause = Cause::Message { from: None };

    /// The actors and their threads.
    #[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
    struct World {
        places: Places,
        /// For each thread: whether it was woken and has not looked yet.
        woken: [bool; 3],
        /// For each thread: the actor in its turn.
        turns: [Option<Role>; 3],
        /// For each actor: whether it has work that no turn has begun.
        work: [bool; 3],
        /// For each actor: whether the log's present turn has woken it.
        behind_log: [bool; 3],
    }

    impl World {
        fn wake(&mut self, actor: Role, cause: Cause, follow: bool) {
            self.work[actor as usize] = true;
            self.behind_log[actor as usize] |= matches!(cause, Cause::Message { from: Some(Log) });
            let thread = self.places.wake(actor, cause, follow);
            self.rouse([thread]);
        }

        fn rouse(&mut self, threads: impl IntoIterator<Item = Option<Role>>) {
            threads.into_iter().flatten().for_each(|thread| self.woken[thread as usize] = true);
        }

        /// Lets `thread` end its turn, or begin one if it was woken.
        fn step(&mut self, thread: Role, follow: bool) {
            if let Some(actor) = self.turns[thread as usize].take() {
                if actor == Log {
                    self.behind_log = [false; 3];
                }
                let threads = self.places.end(actor, follow);
                self.rouse(threads);
            } else if std::mem::take(&mut self.woken[thread as usize])
                && let Some((actor, threads)) = self.places.begin(thread)
            {
                assert!(!self.turns.contains(&Some(actor)), "{actor:?} runs twice: {self:?}");
                assert!(thread != Raft || actor == Raft, "raft's thread blocks: {self:?}");
                self.turns[thread as usize] = Some(actor);
                self.work[actor as usize] = false;
                self.rouse(threads);
            }
        }

        /// All that can happen next.
        fn next(&self) -> Vec<World> {
            let senders = self.turns.into_iter().flatten().map(Some).chain([None]);
            let causes = senders.map(|from| Cause::Message { from }).chain([Cause::Timer]);
            let mut all = Vec::new();
            let mut add = |change: &dyn Fn(&mut World)| {
                all.push(self.clone());
                change(all.last_mut().unwrap());
            };
            for (role, follow) in Role::ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
                add(&|world| world.step(role, follow));
                causes.clone().for_each(|cause| add(&|world| world.wake(role, cause, follow)));
            }
            all
        }

        /// Lets all threads work until they sleep. The turn of `hung` never ends.
        fn settle(&mut self, hung: Option<Role>, follow: bool) {
            for thread in Role::ALL.into_iter().cycle().take(60) {
                if hung.is_none() || self.turns[thread as usize] != hung {
                    self.step(thread, follow);
                }
            }
        }
    }

    fn all_worlds() -> HashSet<World> {
        let (mut seen, mut open) = (HashSet::new(), vec![World::default()]);
        while let Some(world) = open.pop() {
            if seen.insert(world.clone()) {
                open.extend(world.next());
            }
        }
        assert!(seen.len() > 1000, "{} states", seen.len());
        seen
    }

    #[test]
    fn in_every_order_of_events_all_work_gets_a_turn_also_beside_an_actor_that_hangs() {
        for world in all_worlds() {
            for hung in [None, Some(Log), Some(Applier)] {
                for follow in [false, true] {
                    let mut after = world.clone();
                    after.settle(hung, follow);
                    let is_excused = |actor: Role| {
                        hung == Some(actor) || hung == Some(Log) && world.behind_log[actor as usize]
                    };
                    let left = Role::ALL
                        .into_iter()
                        .find(|it| after.work[*it as usize] && !is_excused(*it));
                    assert_eq!(left, None, "while {hung:?} hangs, from {world:?}");
                }
            }
        }
    }

    #[test]
    fn after_a_timer_raft_needs_only_its_own_thread() {
        for mut world in all_worlds().into_iter().filter(|it| !it.turns.contains(&Some(Raft))) {
            world.wake(Raft, Cause::Timer, true);
            world.step(Raft, true);
            assert_eq!(world.turns[Raft as usize], Some(Raft), "{world:?}");
        }
    }

    /// The threads on which the actors of a put run, each woken by the one before it.
    fn threads_of_a_put(follow: bool) -> Vec<Role> {
        let (mut places, mut threads) = (Places::default(), Vec::new());
        let mut woken = Vec::from_iter(places.wake(Raft, OUTSIDE, follow));
        for (actor, next) in
            [(Raft, Some(Log)), (Log, Some(Raft)), (Raft, Some(Applier)), (Applier, None)]
        {
            let [thread] = woken[..] else { panic!("{woken:?} are woken for {actor:?}") };
            assert_eq!(places.begin(thread), Some((actor, [None; 3])));
            let cause = Cause::Message { from: Some(actor) };
            woken = Vec::from_iter(next.and_then(|next| places.wake(next, cause, follow)));
            woken.extend(places.end(actor, follow).into_iter().flatten());
            threads.push(thread);
        }
        assert_eq!(woken, []);
        threads
    }

    #[test]
    fn a_put_stays_on_one_thread_only_while_the_actors_follow_each_other() {
        assert_eq!(threads_of_a_put(true), [Log; 4]);
        assert_eq!(threads_of_a_put(false), [Raft, Log, Raft, Applier]);
    }
}
