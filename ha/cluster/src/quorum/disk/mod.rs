//! The quorum disk, used as qdiskd uses it: in each interval, every node writes its own slot and reads all slots. This module is
//! sans-IO.
//!
//! ```text
//!  Initializing ──score──▶ Running ──lowest candidate──▶ Running, bidding ──others agree──▶ Master
//!        ▲                    ▲                                │                               │
//!        └───────score────────┴────────another node claims─────┴─────release, lease expiry─────┘
//! ```
//!
//! Only the master's partition has the disk's votes. There is never more than one master, even with delayed, torn or lost I/O and
//! paused nodes:
//!
//! * A *claim* (a bid, or the master role) is valid for a *lease* of a little more than `tko` intervals. The lease starts when the
//!   node begins the write that puts the claim in its slot. Each later successful write renews the lease from the start of that write,
//!   unless the claim has already expired. Every call of the state machine checks for expiry first, so a node that was paused never
//!   acts on an expired claim.
//! * A node becomes the master only after a read shows no other claim. That read must begin after the node's own claim is on the
//!   disk. If two nodes claim the disk concurrently, the one whose write came later sees the other's claim, so at most one
//!   proceeds.
//! * Another node's claim has ended if that node withdrew it, or if a read shows no new write after a wait. The wait starts at
//!   the end of the read that showed the node's last write, and lasts for more than a lease, plus 3% for clock drift. A renewing
//!   write arrives within a lease of the previous one, so a read that begins after this wait would show it.
//! * If a node is proven fenced, its claim ends after only one and a half intervals without a write.
//! * Only new, intact writes by the node itself count as heartbeats (`slot_liveness` in ha_conf). A slot that is torn, or that another
//!   node has written, counts as a claim until the slot's owner has been silent for long enough.
//! * A master that releases the disk tells the other nodes only after it has stopped using the votes (`confirm_release`). The other
//!   nodes then wait for the `handover` time in the old master's slot before they take over. Within that time, all members of the old
//!   master's view have been told or have lost their links to the old master.
//!
//! The disk is a voter, and like every voter it persists what it has taken part in: the last epoch and the set of voters
//! ([`ha_conf::qdisk_record`]). All nodes carry forward the newest record that they see, and each new master starts from it.

mod api;
mod election;
mod heuristics;
mod peer;
mod state_machine;

pub use api::*;
pub use ha_conf::qdisk_record::RECORD_PAYLOAD_MAX;
pub use heuristics::Heuristics;
pub use state_machine::Qdisk;
