//! The callers of a thread who wait for its timer. They leave in about the order in which they came.

use std::collections::VecDeque;
use std::task::Waker;

/// The place of a caller in [`WaitList`]. No other caller ever gets it.
#[derive(Clone, Copy, Debug)]
pub struct Ticket(u64);

/// Callers in the order in which they came.
#[derive(Default)]
pub struct WaitList {
    /// `None` for one who has left before an earlier caller.
    callers: VecDeque<Option<Waker>>,
    /// The ticket of the first of them.
    first: u64,
}

impl WaitList {
    /// Adds a caller.
    pub fn add(&mut self, waker: Waker) -> Ticket {
        self.callers.push_back(Some(waker));
        Ticket(self.first + self.callers.len() as u64 - 1)
    }

    /// Gives a caller another waker. The answer is `false` if the caller no longer waits here.
    pub fn renew(&mut self, ticket: Ticket, waker: &Waker) -> bool {
        self.place(ticket).and_then(Option::as_mut).map(|old| old.clone_from(waker)).is_some()
    }

    /// Takes a caller out who still waits.
    pub fn remove(&mut self, ticket: Ticket) -> Option<Waker> {
        let waker = self.place(ticket)?.take();
        while self.callers.pop_front_if(|caller| caller.is_none()).is_some() {
            self.first += 1;
        }
        waker
    }

    /// Takes all callers out.
    pub fn take(&mut self) -> Vec<Waker> {
        self.first += self.callers.len() as u64;
        std::mem::take(&mut self.callers).into_iter().flatten().collect()
    }

    fn place(&mut self, Ticket(ticket): Ticket) -> Option<&mut Option<Waker>> {
        self.callers.get_mut(usize::try_from(ticket.checked_sub(self.first)?).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_finds_only_its_own_caller() {
        let (mut waiting, waker) = (WaitList::default(), Waker::noop());
        let [a, b, c] = [(); 3].map(|()| waiting.add(waker.clone()));
        assert!(waiting.remove(b).is_some() && !waiting.renew(b, waker));
        assert!(waiting.remove(a).is_some() && waiting.remove(a).is_none());
        assert_eq!(waiting.callers.len(), 1, "those who have left take no room");
        assert!(waiting.renew(c, waker));
        assert_eq!(waiting.take().len(), 1);
        let later = waiting.add(waker.clone());
        for old in [a, b, c] {
            assert!(!waiting.renew(old, waker) && waiting.remove(old).is_none());
        }
        assert!(waiting.remove(later).is_some() && waiting.take().is_empty());
    }
}
