//! Task attributes (SAM-5 8.4), among the commands of one session for one unit. An ORDERED command waits for those before it, a HEAD OF
//! QUEUE command for none, and those that come later wait for both kinds.
//!
//! A dormant command is not asked for its data, so it takes no room that an earlier one needs. It is enabled by a timer that is due at
//! once: by then a function that aborts several commands has reached all of them.

use std::collections::VecDeque;

use base::Mono;
use scsi::Attribute;
use smallvec::SmallVec;

use crate::api::{Cx, SessionId, TaskId};
use crate::machine::{Machine, Timer};
use crate::task::{Task, TaskState};

/// That of one session.
#[derive(Default)]
pub(crate) struct Order {
    /// Commands that later ones wait for.
    barring: u32,
    /// The oldest first.
    dormant: VecDeque<TaskId>,
    has_timer: bool,
}

impl Order {
    /// Whether SIMPLE commands begin as they come.
    #[inline]
    pub fn is_free(&self) -> bool {
        self.barring == 0
    }

    /// A command whose CmdSN is due; whether it begins at once.
    #[inline]
    pub fn enter(&mut self, task: &mut Task) -> bool {
        task.bars = matches!(task.command.attribute, Attribute::Ordered | Attribute::HeadOfQueue);
        self.barring += u32::from(task.bars);
        if self.is_free() || task.command.attribute == Attribute::HeadOfQueue {
            return true;
        }
        task.state = TaskState::Dormant;
        self.dormant.push_back(task.id);
        false
    }

    /// A command is gone; whether any are dormant.
    #[inline]
    pub fn leave(&mut self, task: &Task) -> bool {
        self.barring -= u32::from(task.bars);
        if task.state == TaskState::Dormant {
            self.dormant.retain(|id| *id != task.id);
        }
        !self.dormant.is_empty()
    }
}

impl Machine {
    pub(crate) fn look_at_dormant(&mut self, now: Mono, session: SessionId) {
        if self.sessions.get_mut(session).is_some_and(|s| !std::mem::replace(&mut s.order.has_timer, true)) {
            self.add_timer(now, Timer::Order(session));
        }
    }

    /// Aborts the commands that are dormant behind `id`, if its reply reports a reset or a cleared task set.
    ///
    /// The unit attention can be reported before the abort reaches this thread. The dormant commands were in the task set too, and
    /// would otherwise run although the command before them has failed.
    pub(crate) fn abort_dormant_after_reset(&mut self, cx: &mut Cx<'_>, id: TaskId, sense: &[u8]) {
        let Some(task) = self.tasks.get(id).filter(|_| reports_aborted_task_set(sense)) else { return };
        let (session, lun) = (task.session, task.lun);
        let victims =
            self.tasks_of(session, |t| t.state == TaskState::Dormant && iscsi::lun::same(t.lun, lun));
        for victim in victims {
            self.tasks.get_mut(victim).into_iter().for_each(|task| task.owes_status = true);
            self.abort_task(cx, victim);
        }
    }

    /// Enables the dormant commands that wait for nothing any more.
    pub(crate) fn order_due(&mut self, cx: &mut Cx<'_>, session: SessionId) {
        let Some(s) = self.sessions.get_mut(session) else { return };
        s.order.has_timer = false;
        let mut ahead = Ahead::default();
        let tasks = s.tasks.values().filter_map(|id| self.tasks.get(*id));
        for task in tasks.filter(|task| !matches!(task.state, TaskState::Held | TaskState::Dormant)) {
            ahead.add(task);
        }
        let mut enabled = Vec::new();
        s.order.dormant.retain(|id| {
            let waits = self.tasks.get(*id).is_some_and(|task| ahead.add(task));
            enabled.extend((!waits).then_some(*id));
            waits
        });
        for id in enabled {
            self.enable_task(cx, id);
        }
    }
}

/// Whether sense data are a unit attention for a target reset, a logical unit reset or CLEAR TASK SET (SPC-4 4.5).
fn reports_aborted_task_set(sense: &[u8]) -> bool {
    const UNIT_ATTENTION: u8 = 6;
    let (key, code) = match *sense {
        [0x72, key, asc, ascq, ..] | [0x70, _, key, _, _, _, _, _, _, _, _, _, asc, ascq, ..] => {
            (key, [asc, ascq])
        }
        _ => return false,
    };
    key & 0xf == UNIT_ATTENTION && matches!(code, [0x29, 2 | 3] | [0x2f, 0])
}

/// The units that have commands, and whether later ones wait for one of these.
#[derive(Default)]
struct Ahead(SmallVec<[(u64, bool); 8]>);

impl Ahead {
    /// Whether it has to wait for those that were added before.
    fn add(&mut self, task: &Task) -> bool {
        let Some((_, barred)) = self.0.iter_mut().find(|(lun, _)| iscsi::lun::same(*lun, task.lun)) else {
            self.0.push((task.lun, task.bars));
            return false;
        };
        *barred |= task.bars;
        *barred
    }
}
