//! The distributed lock manager: what clustered volumes and file systems agree by. Locks with the modes and rules of VMS and of the kernel's
//! DLM, whose masters, recovery and deadlocks are a machine without input and output.
//!
//! ```text
//!                     Lockspace::lock, convert, unlock ──▶ Reply::Done at once, or Event::Done later
//!                                     │ master?
//!                     this node ◀─────┴─────▶ another one: Message, many in one frame ──▶ its Lockspace ──▶ Done, Blocks
//!
//!   ha_node's group ─ News ─▶ handle_news: who is master of what, alike on all        poll_word ─▶ the same group
//! ```
//!
//! [`Lockspace`] is one lockspace on one node, [`Dlm`] all of a node's. `core` has the tables and the rules of one master, `space` all that is
//! between nodes, [`wire`] what they say. `plinth-bench volumes locks` measures, tests/world breaks it.
//!
//! # Who decides
//!
//! Each resource belongs to one of [`FAMILIES`] families, by a hash of its name, and each family has one master, which queues and grants all
//! of its locks. *Who is master of which family is known to every member*: it changes only by news of the group, which all hear at the same
//! place of one order. There is no directory that has to be asked. So the first lock on a name that nobody has used goes straight to who
//! decides on it, and where that is this node, it is granted without a message. That is safe for every caller, and not only for those who
//! know that a name is new: the master of a family is the master of all names that it will ever have, and nobody else can have granted one.
//!
//! A master gives a family to the node that uses it much more than all others. To make that worth something for file systems, whose nodes use
//! neighbouring numbers, a lockspace can say how many bytes at the end of a name do not count ([`Config::tail`]): names that differ in them alone
//! are one family, and whoever creates files there locks them without a message. With 0, as volumes want it, each name is on its own.
//!
//! # Epochs
//!
//! Each of the group's news is an epoch, counted alike by all members. A frame carries the one that its sender had come to. Who has not come that
//! far keeps the frame until it has; and a message about a family has no effect if it is older than the family's present master. With both,
//! the two ends of a message always mean the same master, however late either hears of a change.
//!
//! # Recovery
//!
//! Where a master is lost, the same news name the next one on all members, and each tells it what it holds and what it waits for
//! (`space::recovery`). Only families of lost masters are rebuilt. In all others locks are granted as ever, and what a lost node had there stays
//! its own until it is harmless. A rebuilt family waits for that too, since nobody else knows what its last master had granted to itself.
//!
//! What was under way is told to the next master again, and counts once: an answer of the last one is older than the present one, and
//! has no effect. What a lock gives up it gives up at once, before any master hears of it, so that a rebuilt master never finds two rights
//! that exclude each other: each right that somebody relies on was granted, and went with all others at that time. Two cases are different,
//! since there the *old* right ends at the master before the holder hears of it: a conversion between PR and CW, and one that says CONVDEADLK.
//! Who asks for the first relies on no more than CR until it is answered, and for the second on NL.
//!
//! A value block survives with whoever has read it and excluded writers since, or with the last master if that lives. Else it is what the
//! newest holder knows, and its readers hear that it may not be the last one (VALNOTVALID). A name that nobody has a lock of is kept for ten
//! seconds; for as long after the loss of its master, who uses a new name hears the same, since it may not be new.
//!
//! # What may be relied on
//!
//! While a node may act ([`Lockspace::handle_lease`]) nobody else has what excludes its locks. Without quorum nothing is granted, and requests are
//! refused with that reason ([`Refusal::NoQuorum`]). NOQUEUE never waits for another holder, and not for a fencing; it does wait for a master
//! that may not act, so that [`Status::Again`] says that somebody has the lock or wants it, or that a lost node may have it. Each request that
//! was taken ends once, by a [`Reply::Done`] or an [`Event::Done`].
//!
//! # How it is driven
//!
//! The engine passes the group's news, the lease each time that it is longer, and frames; and after each call takes out frames, words and
//! events. All that was asked for until then travels together. Connections between members carry frames in order; where one ends, the engine calls
//! [`Lockspace::handle_end`] before anything of the next one comes or goes, and the two nodes tell each other anew what they have.

mod core;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod members;
mod mode;
mod name;
mod node;
mod space;
mod types;
pub mod wire;

pub use core::{IDLE_MAX, VALUE_BYTES, Value};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use members::AHEAD_BYTES_MAX;
pub use mode::{Flags, Mode, ValueUse};
pub use name::{FAMILIES, NAME_BYTES_MAX, Name};
pub use node::*;
pub use space::{Config, LOCKS_MAX, Lockspace, OWN_LOCKS_MAX};
pub use types::*;
