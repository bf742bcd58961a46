//! Brings answers to the threads whose callers wait for them.
//!
//! To wake another thread costs more than a put. So an actor that has answers for many callers sends each thread a
//! single message with all of its answers, and the thread hands them out.

use smallvec::SmallVec;
use tokio::sync::{mpsc, oneshot};

use crate::actors::spawn::task;

/// Hands answers out on the thread of their callers.
type Delivery = Box<dyn FnOnce() + Send>;

/// The address at which a thread takes the answers for its callers. It travels with each request.
#[derive(Clone)]
pub struct Inbox(mpsc::UnboundedSender<Delivery>);

impl Inbox {
    /// Opens an inbox for this thread. The thread's loop hands out the answers until the last clone is dropped.
    pub fn open() -> Self {
        // Unbounded as a type: there are never more answers than callers.
        let (sender, mut deliveries) = mpsc::unbounded_channel::<Delivery>();
        task(async move {
            while let Some(deliver) = deliveries.recv().await {
                deliver();
            }
        });
        Inbox(sender)
    }
}

/// A caller that waits for an answer.
pub struct Waiter<T> {
    reply: oneshot::Sender<T>,
    /// `None` if the thread has no inbox.
    inbox: Option<Inbox>,
}

impl<T> From<oneshot::Sender<T>> for Waiter<T> {
    fn from(reply: oneshot::Sender<T>) -> Self {
        Waiter { reply, inbox: None }
    }
}

impl<T> Waiter<T> {
    /// A caller on the thread that has opened `inbox`.
    pub fn at(inbox: Inbox, reply: oneshot::Sender<T>) -> Self {
        Waiter { reply, inbox: Some(inbox) }
    }

    /// Whether the caller has given up.
    pub fn is_closed(&self) -> bool {
        self.reply.is_closed()
    }

    /// Waits until the caller has given up.
    pub async fn closed(&mut self) {
        self.reply.closed().await;
    }

    /// Answers at once. A caller that has given up needs no answer.
    pub fn answer(self, with: T) {
        self.reply.send(with).ok();
    }
}

/// The answers for the callers of a thread.
type ThreadReplies<T> = (Inbox, Vec<(oneshot::Sender<T>, T)>);

/// Answers that leave together.
pub struct ReplyBatch<T>(SmallVec<[ThreadReplies<T>; 2]>);

impl<T> Default for ReplyBatch<T> {
    fn default() -> Self {
        ReplyBatch(SmallVec::new())
    }
}

impl<T: Send + 'static> ReplyBatch<T> {
    /// Adds an answer. Without an inbox it leaves at once.
    pub fn add(&mut self, waiter: Waiter<T>, with: T) {
        let Some(inbox) = waiter.inbox else { return waiter.answer(with) };
        let answer = (waiter.reply, with);
        match self.0.iter_mut().find(|(of, _)| of.0.same_channel(&inbox.0)) {
            Some((_, answers)) => answers.push(answer),
            None => self.0.push((inbox, vec![answer])),
        }
    }

    /// Sends each thread its answers.
    pub fn send(self) {
        for (Inbox(inbox), mut answers) in self.0 {
            if answers.len() == 1
                && let Some((caller, with)) = answers.pop()
            {
                // This wakes the caller itself, which saves a turn of the thread's loop.
                caller.send(with).ok();
                continue;
            }
            let deliver = move || {
                for (caller, with) in answers {
                    caller.send(with).ok();
                }
            };
            // This fails if the thread has ended, and its callers with it.
            inbox.send(Box::new(deliver)).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Callers with this inbox, each with the end of its channel.
    fn waiters(inbox: &Inbox, count: u32) -> Vec<(Waiter<u32>, oneshot::Receiver<u32>)> {
        let waiter = |_| {
            let (reply, answer) = oneshot::channel();
            (Waiter::at(inbox.clone(), reply), answer)
        };
        (0..count).map(waiter).collect()
    }

    #[test]
    fn each_thread_hands_out_its_own_answers() {
        actix::System::new().block_on(async {
            let (first, second) = (Inbox::open(), Inbox::open());
            let (mut answers, mut waiting) = (ReplyBatch::default(), Vec::new());
            let all = waiters(&first, 3).into_iter().chain(waiters(&second, 1));
            for (number, (waiter, answer)) in (0..).zip(all) {
                answers.add(waiter, number);
                waiting.push(answer);
            }
            let (reply, mut direct) = oneshot::channel();
            answers.add(reply.into(), 9);
            assert_eq!(direct.try_recv(), Ok(9), "there is no inbox to wait for");
            assert!(waiting.iter_mut().all(|answer| answer.try_recv().is_err()));
            answers.send();
            for (number, answer) in (0..).zip(waiting) {
                assert_eq!(answer.await, Ok(number));
            }
        });
    }

    #[test]
    fn a_thread_gets_a_single_message_with_all_its_answers() {
        let (sender, mut deliveries) = mpsc::unbounded_channel();
        let (inbox, mut answers) = (Inbox(sender), ReplyBatch::default());
        let (callers, mut waiting): (Vec<_>, Vec<_>) = waiters(&inbox, 3).into_iter().unzip();
        for caller in callers {
            answers.add(caller, 1);
        }
        answers.send();
        assert_eq!(deliveries.len(), 1);
        assert!(waiting.iter_mut().all(|answer| answer.try_recv().is_err()), "woken from here");
        deliveries.try_recv().unwrap()();
        assert!(waiting.iter_mut().all(|answer| answer.try_recv() == Ok(1)));
    }

    #[test]
    fn callers_of_a_thread_that_has_ended_get_no_answer() {
        let inbox = actix::System::new().block_on(async { Inbox::open() });
        let (mut answers, mut waiting) = (ReplyBatch::default(), Vec::new());
        for (waiter, answer) in waiters(&inbox, 2) {
            answers.add(waiter, 1);
            waiting.push(answer);
        }
        answers.send();
        assert!(waiting.iter_mut().all(|answer| answer.try_recv().is_err()));
    }
}
