//! A single-threaded executor whose futures wait for conditions. Code that changes a condition wakes its topic, and the waiting
//! tasks check again, oldest first.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use base::Mono;

use crate::fs::{Glock, IntMap};

/// The subject of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitTopic {
    /// Only a timer ends the wait.
    Time,
    /// A disk request, a job or a notification to the kernel, by number.
    Number(u64),
    Block(u64),
    Glock(Glock),
    DataIo,
    Journal,
    /// There is work for the journal's background task.
    JournalWork,
    Orphans,
    Ranges(u64),
    LockMessages,
    /// The notices about open files and their sizes.
    Growth,
    /// State that the host keeps.
    Host,
    /// The state of the mount as a whole.
    State,
}

/// Whether a task can be cancelled, or has been.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CancelState {
    #[default]
    Cancellable,
    /// The task was cancelled, because its caller has gone.
    Killed,
    /// The task has changed something, and must run to completion.
    Uninterruptible,
}

type Task = (Pin<Box<dyn Future<Output = ()>>>, CancelState);

#[derive(Default)]
pub(crate) struct Executor {
    tasks: RefCell<IntMap<u64, Task>>,
    last_id: Cell<u64>,
    current: Cell<u64>,
    /// The cancel state of the running task.
    pub cancel_state: Cell<CancelState>,
    ready: RefCell<VecDeque<u64>>,
    waiting: RefCell<BTreeSet<(WaitTopic, u64)>>,
    timers: RefCell<BTreeSet<(Mono, u64)>>,
}

impl Executor {
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> u64 {
        let number = self.last_id.get() + 1;
        self.last_id.set(number);
        self.tasks.borrow_mut().insert(number, (Box::pin(task), CancelState::Cancellable));
        self.ready.borrow_mut().push_back(number);
        number
    }

    pub fn has_task(&self, number: u64) -> bool {
        self.tasks.borrow().contains_key(&number)
    }

    pub fn kill(&self, number: u64) {
        if let Some((_, cancel_state @ CancelState::Cancellable)) = self.tasks.borrow_mut().get_mut(&number) {
            *cancel_state = CancelState::Killed;
            self.ready.borrow_mut().push_back(number);
        }
    }

    /// Runs all tasks that are ready. Returns whether there were any.
    pub fn run(&self, now: Mono) -> bool {
        let mut has_run = false;
        while self.deadline() <= now {
            let due = self.timers.borrow_mut().pop_first();
            self.ready.borrow_mut().extend(due.map(|(_, number)| number));
        }

        loop {
            let Some(number) = self.ready.borrow_mut().pop_front() else { return has_run };
            let Some((mut task, cancel_state)) = self.tasks.borrow_mut().remove(&number) else { continue };
            has_run = true;
            self.current.set(number);
            self.cancel_state.set(cancel_state);

            if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                self.tasks.borrow_mut().insert(number, (task, self.cancel_state.get()));
            }
        }
    }

    pub fn deadline(&self) -> Mono {
        self.timers.borrow().first().map_or(Mono::NEVER, |(at, _)| *at)
    }

    pub fn wake(&self, topic: WaitTopic) {
        let mut waiting = self.waiting.borrow_mut();
        let mut ready = self.ready.borrow_mut();

        while let Some(&(_, number)) = waiting.range((topic, 0)..=(topic, u64::MAX)).next() {
            waiting.remove(&(topic, number));
            ready.push_back(number);
        }
    }

    pub fn wake_all(&self) {
        self.ready.borrow_mut().extend(self.waiting.take().into_iter().map(|(_, number)| number));
    }

    /// Drops all tasks, in whatever state they are.
    pub fn clear(&self) {
        drop(self.tasks.take());
    }

    /// Waits until `holds` returns true or the clock `now` reaches `deadline`. Returns whether the condition holds.
    pub async fn until(
        &self,
        topic: WaitTopic,
        (deadline, now): (Mono, impl Fn() -> Mono),
        mut holds: impl FnMut() -> bool,
    ) -> bool {
        let task_id = self.current.get();
        let is_timed = deadline != Mono::NEVER;
        let mut has_waited = false;
        poll_fn(|_| {
            let holds = holds();
            if holds || is_timed && now() >= deadline {
                if has_waited {
                    self.waiting.borrow_mut().remove(&(topic, task_id));
                    self.timers.borrow_mut().remove(&(deadline, task_id));
                }
                return Poll::Ready(holds);
            }

            has_waited = true;
            self.waiting.borrow_mut().insert((topic, task_id));

            if is_timed {
                self.timers.borrow_mut().insert((deadline, task_id));
            }

            Poll::Pending
        })
        .await
    }
}
