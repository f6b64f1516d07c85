//! Unit attention conditions of one I_T nexus (SAM-5 5.14): a short queue without duplicates.

use base::limits::UNIT_ATTENTIONS_MAX;
use smallvec::SmallVec;

use crate::scsi::sense::Asc;

/// The conditions that wait to be reported, oldest first.
#[derive(Debug, Default)]
pub(crate) struct UnitAttentionQueue {
    pending: SmallVec<[Asc; 4]>,
    is_muted: bool,
}

impl UnitAttentionQueue {
    /// A queue that drops all conditions.
    pub(crate) fn muted() -> Self {
        UnitAttentionQueue { is_muted: true, ..Self::default() }
    }

    pub(crate) fn is_muted(&self) -> bool {
        self.is_muted
    }

    /// Adds a condition. A reset replaces all earlier conditions, except resets of higher precedence (SAM-5 5.14). For example, a LUN
    /// reset must not replace a pending report of a power loss. If the queue is full, the oldest condition that is not a reset is
    /// dropped, because later conditions describe the current state.
    pub(crate) fn raise(&mut self, asc: Asc) {
        if self.is_muted {
            return;
        }

        if let Some(rank) = precedence(asc) {
            self.pending.retain(|a| precedence(*a).is_some_and(|r| r < rank));
            if !self.pending.is_empty() {
                return;
            }
        }

        if self.pending.contains(&asc) {
            return;
        }

        if self.pending.len() >= UNIT_ATTENTIONS_MAX {
            let oldest = self.pending.iter().position(|&a| !is_reset(a)).unwrap_or(0);
            self.pending.remove(oldest);
        }

        self.pending.push(asc);
    }

    /// Takes the oldest condition.
    pub(crate) fn take(&mut self) -> Option<Asc> {
        if self.pending.is_empty() { None } else { Some(self.pending.remove(0)) }
    }

    /// Takes the oldest condition if it is a reset, which takes priority over everything else (SAM-5 5.3.3).
    pub(crate) fn take_reset(&mut self) -> Option<Asc> {
        self.first().filter(|&a| is_reset(a)).and_then(|_| self.take())
    }

    /// Removes a condition that has been reported by other means.
    pub(crate) fn withdraw(&mut self, asc: Asc) {
        self.pending.retain(|a| *a != asc);
    }

    /// The oldest condition.
    pub(crate) fn first(&self) -> Option<Asc> {
        self.pending.first().copied()
    }
}

/// Returns a reset's rank in SAM-5 table 41, where 0 is the highest precedence.
fn precedence(asc: Asc) -> Option<usize> {
    const ORDER: [u16; 6] = [0x2900, 0x2901, 0x2904, 0x2902, 0x2903, 0x2907];
    ORDER.iter().position(|&a| a == asc.0)
}

fn is_reset(asc: Asc) -> bool {
    asc.0 >> 8 == 0x29
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_attention_does_not_replace_power_on_attention() {
        let mut a = UnitAttentionQueue::default();
        a.raise(Asc::POWER_ON);
        a.raise(Asc::UNIT_RESET);
        assert_eq!((a.take(), a.take()), (Some(Asc::POWER_ON), None));

        a.raise(Asc::UNIT_RESET);
        a.raise(Asc::POWER_ON);
        assert_eq!((a.take(), a.take()), (Some(Asc::POWER_ON), None));
    }

    #[test]
    fn queue_is_bounded_deduplicated_and_prioritizes_resets() {
        let mut a = UnitAttentionQueue::default();
        a.raise(Asc::CAPACITY_CHANGED);
        a.raise(Asc::UNIT_RESET);
        assert_eq!(a.first(), Some(Asc::UNIT_RESET));

        for n in 0..20 {
            a.raise(Asc(0x2a00 + n));
            a.raise(Asc(0x2a00 + n));
        }

        let all: Vec<Asc> = std::iter::from_fn(|| a.take()).collect();
        assert_eq!(all.len(), UNIT_ATTENTIONS_MAX);
        assert_eq!((all[0], all[7]), (Asc::UNIT_RESET, Asc(0x2a13)));
        assert_eq!(a.first(), None);
    }
}
