//! Tasks that run until they are stopped.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::task::{StopSignal, Task, spawn};

/// A task with a stop signal. Dropping it requests the stop but does not wait, so a hung task cannot block its owner.
#[derive(Debug)]
#[must_use = "dropping a worker stops it"]
pub struct Worker {
    signal: StopSignal,
    task: Option<Task>,
}

impl Worker {
    /// Runs `body`, which must return soon after its signal is set.
    pub fn start(name: &str, body: impl FnOnce(&StopSignal) + Send + 'static) -> io::Result<Worker> {
        let signal = StopSignal::default();
        let received = signal.clone();
        Ok(Worker { signal, task: Some(spawn(name, move || body(&received))?) })
    }

    /// Runs `check` immediately, and again `interval` after each return, until it returns `Break` or the worker is stopped.
    pub fn every(
        name: &str,
        interval: Duration,
        mut check: impl FnMut() -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<Worker> {
        Worker::start(name, move |signal| while check().is_continue() && !signal.wait(interval) {})
    }

    /// Requests the stop and waits until the task has returned.
    pub fn stop(mut self) {
        self.signal.stop();
        self.task.take().and_then(Task::join);
    }

    /// Leaves the task running until its body returns or the process exits.
    pub fn detach(mut self) {
        self.signal = StopSignal::default();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.signal.stop();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::task::running;

    #[test]
    fn stop_interrupts_the_interval_and_unregisters_the_task() {
        let (checked, checks) = mpsc::channel();
        let check = move || {
            checked.send(()).unwrap();
            ControlFlow::Continue(())
        };

        let worker = Worker::every("test-stop", Duration::from_secs(86_400), check).unwrap();
        checks.recv().unwrap();
        assert_eq!(running().get("test-stop"), Some(&1));

        worker.stop();
        assert_eq!(running().get("test-stop"), None);
        assert!(checks.try_recv().is_err());
    }

    #[test]
    fn drop_sets_the_signal_and_detach_does_not() {
        let start = || {
            let (send, signal) = mpsc::channel();
            let worker = Worker::start("test-drop", move |signal| send.send(signal.clone()).unwrap());
            (worker.unwrap(), signal.recv().unwrap())
        };

        let (worker, signal) = start();
        drop(worker);
        assert!(signal.is_stopped());

        let (worker, signal) = start();
        worker.detach();
        assert!(!signal.is_stopped());
    }

    #[test]
    fn task_that_joins_itself_does_not_deadlock() {
        let (send_task, task) = mpsc::channel::<Task>();
        let (send_result, result) = mpsc::channel();
        let body = move || send_result.send(task.recv().unwrap().join()).unwrap();
        send_task.send(spawn("test-self", body).unwrap()).unwrap();
        assert_eq!(result.recv().unwrap(), None);
    }
}
