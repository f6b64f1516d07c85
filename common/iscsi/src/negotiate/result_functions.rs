//! Result functions (RFC 7143 6.2.1, 6.2.2, 13), which combine a proposal with this side's settings.

use super::{Key, NegotiationRule, Negotiator, Role, value};
use crate::params::{ConnectionParams, DigestKind, SessionParams, TaskReporting, join};

/// A value that both sides have agreed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NegotiatedValue {
    Number(u32),
    Digest(DigestKind),
    Reporting(TaskReporting),
}

impl NegotiatedValue {
    pub(super) fn text(self, rule: NegotiationRule) -> String {
        match (self, rule) {
            (NegotiatedValue::Number(n), NegotiationRule::And | NegotiationRule::Or) => {
                value::boolean_text(n != 0).to_owned()
            }
            (NegotiatedValue::Number(n), _) => n.to_string(),
            (NegotiatedValue::Digest(d), _) => d.to_string(),
            (NegotiatedValue::Reporting(r), _) => r.to_string(),
        }
    }
}

pub(super) enum ProposalOutcome {
    Agreed(NegotiatedValue),
    /// Answer `Reject`, and keep the current value.
    Inadmissible,
    /// Even the current value is unacceptable to this side.
    Impossible,
}

impl Negotiator {
    /// The answer to the proposal `text`.
    pub(super) fn combine(&self, key: Key, text: &str) -> ProposalOutcome {
        if key.rule() == NegotiationRule::List {
            return self.select_from_list(key, text);
        }

        let Some(ours) = self.local_value(key) else { return ProposalOutcome::Inadmissible };
        let result = match key.rule() {
            NegotiationRule::And => value::boolean(text).map(|theirs| u32::from(theirs && ours != 0)),
            NegotiationRule::Or => value::boolean(text).map(|theirs| u32::from(theirs || ours != 0)),
            NegotiationRule::Min(low, high) => in_range(text, low, high).map(|theirs| theirs.min(ours)),
            NegotiationRule::Max(low, high) => in_range(text, low, high).map(|theirs| theirs.max(ours)),
            _ => None,
        };

        result.map_or(ProposalOutcome::Inadmissible, |n| ProposalOutcome::Agreed(NegotiatedValue::Number(n)))
    }

    /// This side's value. FirstBurstLength is capped at the MaxBurstLength agreed so far.
    fn local_value(&self, key: Key) -> Option<u32> {
        let ours = self.settings.effective_value(key)?;
        Some(if key == Key::FirstBurstLength { ours.min(self.session.max_burst_len) } else { ours })
    }

    /// The value that this side proposes. An initiator proposes both burst lengths together, so the MaxBurstLength agreed so far
    /// does not cap FirstBurstLength.
    fn proposed(&self, key: Key) -> Option<u32> {
        if self.role == Role::Initiator { self.settings.effective_value(key) } else { self.local_value(key) }
    }

    /// Picks the first element of the proposer's list that this side accepts, skipping unknown ones (RFC 7143 6.2.1).
    fn select_from_list(&self, key: Key, text: &str) -> ProposalOutcome {
        let Some(mut elements) = value::list(text) else { return ProposalOutcome::Inadmissible };
        let found = elements.find_map(|element| self.accepted_element(key, element));
        match found {
            Some(agreed) => ProposalOutcome::Agreed(agreed),
            None if self.must_propose(key) => ProposalOutcome::Impossible,
            None => ProposalOutcome::Inadmissible,
        }
    }

    /// Parses a list element, if this side accepts it.
    fn accepted_element(&self, key: Key, element: &str) -> Option<NegotiatedValue> {
        match key {
            Key::TaskReporting => {
                let reporting = element.parse().ok()?;
                self.settings
                    .task_reporting
                    .contains(&reporting)
                    .then_some(NegotiatedValue::Reporting(reporting))
            }
            _ => {
                let digest = element.parse().ok()?;
                self.digests(key).contains(&digest).then_some(NegotiatedValue::Digest(digest))
            }
        }
    }

    fn digests(&self, key: Key) -> &[DigestKind] {
        if key == Key::HeaderDigest { &self.settings.header_digest } else { &self.settings.data_digest }
    }

    /// The agreed value, if the peer's answer is consistent with this side's proposal.
    pub(super) fn validate_reply(&self, key: Key, text: &str) -> Option<NegotiatedValue> {
        if key.rule() == NegotiationRule::List {
            return self.accepted_element(key, text);
        }

        let ours = self.proposed(key)?;
        let n = match key.rule() {
            NegotiationRule::And => u32::from(value::boolean(text).filter(|&theirs| !theirs || ours != 0)?),
            NegotiationRule::Or => u32::from(value::boolean(text).filter(|&theirs| theirs || ours == 0)?),
            NegotiationRule::Min(low, high) => in_range(text, low, high).filter(|&theirs| theirs <= ours)?,
            NegotiationRule::Max(low, high) => in_range(text, low, high).filter(|&theirs| theirs >= ours)?,
            _ => return None,
        };

        Some(NegotiatedValue::Number(n))
    }

    /// Stores an agreed value.
    pub(super) fn store_result(&mut self, key: Key, agreed: NegotiatedValue) {
        match agreed {
            NegotiatedValue::Number(n) => self.session.set(key, n),
            NegotiatedValue::Reporting(reporting) => self.session.task_reporting = reporting,
            NegotiatedValue::Digest(digest) if key == Key::HeaderDigest => {
                self.connection.header_digest = digest;
            }
            NegotiatedValue::Digest(digest) => self.connection.data_digest = digest,
        }
    }

    /// What this side proposes for `key`.
    pub(super) fn proposal(&self, key: Key) -> String {
        match key {
            Key::HeaderDigest | Key::DataDigest => join(self.digests(key)),
            Key::TaskReporting => join(&self.settings.task_reporting),
            _ => self.proposed(key).map_or_else(String::new, |n| NegotiatedValue::Number(n).text(key.rule())),
        }
    }

    /// Whether this side must propose `key`, because its settings do not allow the key's current value.
    pub(super) fn must_propose(&self, key: Key) -> bool {
        match (key, key.rule()) {
            (Key::TaskReporting, _) => !self.settings.task_reporting.contains(&self.session.task_reporting),
            (Key::HeaderDigest, _) => !self.settings.header_digest.contains(&self.connection.header_digest),
            (Key::DataDigest, _) => !self.settings.data_digest.contains(&self.connection.data_digest),
            (_, rule) => {
                let (Some(ours), Some(current)) = (self.local_value(key), self.session.get(key)) else {
                    return false;
                };
                match rule {
                    NegotiationRule::And | NegotiationRule::Min(..) => current > ours,
                    NegotiationRule::Or | NegotiationRule::Max(..) => current < ours,
                    _ => false,
                }
            }
        }
    }

    /// Whether this side's proposal alone determines the result, so that the peer need not answer (RFC 7143 6.2.2): No for an AND
    /// key, and Yes for an OR key.
    pub(super) fn needs_no_reply(&self, key: Key) -> bool {
        match key.rule() {
            NegotiationRule::And => self.proposed(key) == Some(0),
            NegotiationRule::Or => self.proposed(key) == Some(1),
            _ => false,
        }
    }

    /// Whether this side wants a value other than the default.
    pub(super) fn differs_from_default(&self, key: Key) -> bool {
        match key {
            Key::TaskReporting => self.settings.task_reporting != [SessionParams::default().task_reporting],
            Key::HeaderDigest | Key::DataDigest => {
                self.digests(key) != [ConnectionParams::default().header_digest]
            }
            _ => self.proposed(key) != SessionParams::default().get(key),
        }
    }
}

fn in_range(text: &str, low: u32, high: u32) -> Option<u32> {
    let n = u32::try_from(value::number(text)?).ok()?;
    (low..=high).contains(&n).then_some(n)
}
