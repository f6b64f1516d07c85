//! Task attributes (SAM-5 8.4), applied among one session's commands for one LUN. An ORDERED command waits for all earlier
//! commands, and a HEAD OF QUEUE command waits for none. Later commands wait for both kinds.
//!
//! The target does not request a dormant command's data, so the command takes no buffer space that an earlier command needs. Dormant
//! commands are enabled from a timer that expires immediately. This lets a task management function abort all affected commands before
//! any of them starts.

use std::collections::VecDeque;

use base::Mono;
use smallvec::SmallVec;

use crate::scsi::Attribute;
use crate::session::api::{SessionId, TaskId};
use crate::session::task::{Task, TaskState, Tasks};
use crate::session::timers::{TimerKind, Timers};

/// The ordering state of one session.
#[derive(Default)]
pub(crate) struct TaskOrder {
    /// The number of commands that later ones must wait for.
    blocking_command_count: u32,
    /// The dormant commands, oldest first.
    dormant: VecDeque<TaskId>,
    has_timer: bool,
}

impl TaskOrder {
    /// Whether SIMPLE commands start on arrival.
    #[inline]
    pub fn is_free(&self) -> bool {
        self.blocking_command_count == 0
    }

    /// Adds a command whose CmdSN is due. Returns whether it starts immediately.
    #[inline]
    pub fn admit(&mut self, task: &mut Task) -> bool {
        task.blocks_later_tasks =
            matches!(task.command.attribute, Attribute::Ordered | Attribute::HeadOfQueue);
        self.blocking_command_count += u32::from(task.blocks_later_tasks);

        if self.is_free() || task.command.attribute == Attribute::HeadOfQueue {
            return true;
        }

        task.state = TaskState::Dormant;
        self.dormant.push_back(task.id);
        false
    }

    /// Removes a command that has ended. Returns whether any commands are dormant.
    #[inline]
    pub fn remove(&mut self, task: &Task) -> bool {
        self.blocking_command_count -= u32::from(task.blocks_later_tasks);
        if task.state == TaskState::Dormant {
            self.dormant.retain(|id| *id != task.id);
        }

        !self.dormant.is_empty()
    }

    /// Arms the timer that calls [`TaskOrder::take_enabled`].
    pub fn arm(&mut self, now: Mono, session: SessionId, timers: &mut Timers) {
        if !std::mem::replace(&mut self.has_timer, true) {
            timers.add(now, TimerKind::Order(session));
        }
    }

    /// Takes the dormant commands that have nothing left to wait for. `session_tasks` are all commands of the session.
    pub fn take_enabled(
        &mut self,
        session_tasks: impl Iterator<Item = TaskId>,
        tasks: &Tasks,
    ) -> Vec<TaskId> {
        self.has_timer = false;

        let mut ahead = LunBarriers::default();
        let session_tasks = session_tasks.filter_map(|id| tasks.get(id));
        for task in session_tasks.filter(|task| !matches!(task.state, TaskState::Held | TaskState::Dormant)) {
            ahead.add(task);
        }

        let mut enabled = Vec::new();
        self.dormant.retain(|id| {
            let waits = tasks.get(*id).is_some_and(|task| ahead.add(task));
            if !waits {
                enabled.push(*id);
            }
            waits
        });

        enabled
    }
}

/// Whether sense data are a unit attention for a target reset, a logical unit reset or CLEAR TASK SET (SPC-4 4.5).
pub(crate) fn reports_aborted_task_set(sense: &[u8]) -> bool {
    const UNIT_ATTENTION: u8 = 6;

    let (key, code) = match *sense {
        [0x72, key, asc, ascq, ..] | [0x70, _, key, _, _, _, _, _, _, _, _, _, asc, ascq, ..] => {
            (key, [asc, ascq])
        }
        _ => return false,
    };

    key & 0xf == UNIT_ATTENTION && matches!(code, [0x29, 2 | 3] | [0x2f, 0])
}

/// The LUNs that have commands. Each has a flag that is set if later commands for that LUN must wait.
#[derive(Default)]
struct LunBarriers(SmallVec<[(u64, bool); 8]>);

impl LunBarriers {
    /// Adds a task. Returns whether it must wait for the tasks added before it.
    fn add(&mut self, task: &Task) -> bool {
        let Some((_, must_wait)) = self.0.iter_mut().find(|(lun, _)| iscsi::lun::same(*lun, task.lun)) else {
            self.0.push((task.lun, task.blocks_later_tasks));
            return false;
        };

        *must_wait |= task.blocks_later_tasks;
        *must_wait
    }
}
