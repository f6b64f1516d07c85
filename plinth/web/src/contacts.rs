//! Decides whether this node may lack a change that was made to the users on a node of release 0.4.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ha_api::state::NotCurrent;

/// How long requests rely on an exchange. It is shorter than [`PUSH_TIMEOUT`], so they notice a change that did not arrive.
pub const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long release 0.4 tries to deliver a change before it reports this node as pending.
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member may take to start its web UI.
pub const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// The result of one exchange.
#[derive(Clone, Copy, Debug)]
pub enum Contact {
    /// This node has all of the other's changes.
    Complete,
    NotListening,
    Failed,
}

fn not_replying(member: &str) -> NotCurrent {
    let reason = format!("{member} may have changed a user, and does not reply on the port of `web-peers`");
    NotCurrent::NotEnforced { enforcer: "the web UI".into(), reason }
}

/// What this node knows about the changes of the others.
#[derive(Default)]
pub struct Contacts {
    /// The nodes that have no change that this one lacks. A node stays here while it is out of the cluster.
    confirmed: BTreeSet<String>,
    /// Since when each member has been refusing connections.
    not_listening_since: BTreeMap<String, Instant>,
    /// When the last exchange started, and why it did not suffice.
    last_round: Option<(Instant, Result<(), NotCurrent>)>,
}

impl Contacts {
    /// Makes the next login exchange first. After a long interruption, also the nodes that have left must reply again.
    pub fn invalidate(&mut self, interruption: Duration) {
        self.last_round = None;
        if interruption > PUSH_TIMEOUT {
            self.confirmed.clear();
        }
    }

    pub fn record(
        &mut self,
        now: Instant,
        node: &str,
        contact: Contact,
        is_member: bool,
    ) -> Result<(), NotCurrent> {
        let is_confirmed = match contact {
            Contact::Complete => true,
            _ if !is_member => self.confirmed.contains(node),
            // A member that keeps refusing connections has no web UI, and so no users of its own.
            Contact::NotListening => {
                let since = *self.not_listening_since.entry(node.to_owned()).or_insert(now);
                self.confirmed.contains(node) || now.duration_since(since) > STARTUP_PERIOD
            }
            Contact::Failed => false,
        };

        if !(is_member && matches!(contact, Contact::NotListening)) {
            self.not_listening_since.remove(node);
        }

        if is_confirmed {
            self.confirmed.insert(node.to_owned());
            return Ok(());
        }

        // A member that is briefly unreachable stays confirmed, because it may be about to leave for its upgrade.
        Err(if is_member { not_replying(node) } else { NotCurrent::MayBeStale(node.to_owned()) })
    }

    pub fn is_confirmed(&self, node: &str) -> bool {
        self.confirmed.contains(node)
    }

    pub fn end_round(&mut self, started_at: Instant, verdict: Result<(), NotCurrent>) {
        self.last_round = Some((started_at, verdict));
    }

    /// Whether the last round has succeeded, however long ago.
    pub fn is_settled(&self) -> bool {
        self.last_round.as_ref().is_some_and(|(_, verdict)| verdict.is_ok())
    }

    /// The last round's result, unless another round is due.
    pub fn verdict(&self) -> Option<Result<(), NotCurrent>> {
        let (started_at, verdict) = self.last_round.as_ref()?;
        (started_at.elapsed() < EXCHANGE_INTERVAL).then(|| verdict.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_admitted_only_if_no_node_can_have_an_unknown_change() {
        let (mut contacts, now) = (Contacts::default(), Instant::now());
        let stale = Err(NotCurrent::MayBeStale("san2".into()));

        assert_eq!(contacts.record(now, "san2", Contact::Failed, true), Err(not_replying("san2")));
        assert_eq!(contacts.record(now, "san2", Contact::NotListening, false), stale);
        assert_eq!(contacts.record(now, "san2", Contact::Complete, true), Ok(()));
        assert_eq!(contacts.record(now, "san2", Contact::Failed, true), Err(not_replying("san2")));

        // It leaves for its upgrade.
        contacts.invalidate(Duration::from_secs(1));
        assert_eq!(contacts.record(now, "san2", Contact::Failed, false), Ok(()));

        contacts.invalidate(2 * PUSH_TIMEOUT);
        assert_eq!(contacts.record(now, "san2", Contact::Failed, false), stale);
    }

    #[test]
    fn member_without_a_web_ui_is_not_awaited_for_long() {
        let (mut contacts, now) = (Contacts::default(), Instant::now());

        assert_eq!(contacts.record(now, "san2", Contact::NotListening, true), Err(not_replying("san2")));
        assert_eq!(contacts.record(now + 2 * STARTUP_PERIOD, "san2", Contact::NotListening, true), Ok(()));
    }
}
