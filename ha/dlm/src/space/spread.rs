//! Which node is master of what: at first those whom the hash names, then those who use it.
//!
//! A master gives a family away by a word to the group, and goes on until that is heard. It does so where another member has asked for
//! locks of it much more often than all others together, and where nobody has any while a member has just come. While somebody is to be
//! fenced, nothing moves: only the present master knows what a lost node holds.

use std::collections::BTreeMap;

use base::{Mono, NodeId};

use super::recovery::choose;
use super::{Lockspace, Standing};
use crate::core::ME;
use crate::name::FAMILIES;
use crate::types::Event;
use crate::wire::Word;

/// After so many uses a master looks whose they were.
const USES: u32 = 128;

impl Lockspace {
    /// Somebody uses a family. Who stays is the one with more than half of the uses, if there is one.
    pub(super) fn vote(&mut self, family: u16, who: u8) {
        let family = &mut self.families[usize::from(family)];
        family.uses = family.uses.saturating_add(1);
        self.has_votes |= family.uses >= USES;
        if family.favourite == who {
            family.votes = family.votes.saturating_add(1);
        } else if family.votes == 0 {
            (family.favourite, family.votes) = (who, 1);
        } else {
            family.votes -= 1;
        }
    }

    /// Gives families to whom they belong.
    pub(super) fn spread(&mut self, now: Mono) {
        if !self.feared.is_empty() || !self.acts(now) {
            return;
        }
        let masters = self.members.lasting();
        let others: Vec<NodeId> = masters.iter().copied().filter(|id| *id != self.me).collect();
        if others.is_empty() || masters.contains(&self.me) && self.retires {
            // Nobody stays, or nobody has heard yet that this one does not.
            return self.retired();
        }
        let spreads = std::mem::take(&mut self.spreads);
        if !std::mem::take(&mut self.has_votes) && !spreads && !self.retires {
            return;
        }
        let mut moves: BTreeMap<NodeId, Vec<u16>> = BTreeMap::new();
        for family in 0..FAMILIES as u16 {
            let known = self.families[usize::from(family)];
            if known.master != self.me || known.rebuilds > 0 {
                self.has_votes |= known.uses >= USES;
                continue;
            }
            let to = if self.retires {
                choose(family, &others)
            } else if known.uses >= USES {
                self.favourite(family)
            } else if spreads && self.core.is_unused(family) {
                choose(family, &masters)
            } else {
                None
            };
            if let Some(to) = to.filter(|to| *to != self.me) {
                moves.entry(to).or_default().push(family);
            }
        }
        if moves.is_empty() {
            self.retired();
        }
        for (to, families) in moves {
            self.say(&Word::Move { to, families });
        }
    }

    /// Who had three of four uses since it was last looked, if that is another node.
    fn favourite(&mut self, family: u16) -> Option<NodeId> {
        let known = &mut self.families[usize::from(family)];
        let (votes, uses) = (std::mem::take(&mut known.votes), std::mem::take(&mut known.uses));
        let member = self.members.get(known.favourite).filter(|m| !m.leaves && !m.is_lost);
        member.map(|m| m.node).filter(|_| votes >= uses / 2)
    }

    /// This node is about to leave, and has given up its locks: others get its families, and what their value blocks are.
    /// [`Event::Retired`] follows. Without this nothing is lost but value blocks.
    pub fn retire(&mut self, now: Mono) {
        self.is_departing = true;
        if !matches!(self.standing, Standing::In) {
            // It has nothing.
            self.events.push_back(Event::Retired);
            return;
        }
        self.retires = true;
        self.say(&Word::Leave);
        self.spread(now);
    }

    pub(super) fn go_on_leaving(&mut self, now: Mono) {
        if self.retires {
            self.spread(now);
        }
    }

    fn leaves(&self) -> bool {
        self.members.get(ME).is_some_and(|m| m.leaves)
    }

    fn retired(&mut self) {
        if !self.retires {
            return;
        }
        let is_over = self.families.iter().all(|family| family.master != self.me);
        let is_last = self.members.lasting() == self.members.knowing() && self.leaves();
        if is_over || is_last {
            self.retires = false;
            self.events.push_back(Event::Retired);
        }
    }
}
