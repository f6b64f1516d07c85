//! Building blocks for deterministic simulations: one thread, one seed and exact replay. It is for tests only, which the layer
//! check enforces.
//!
//! | module | purpose |
//! |---|---|
//! | [`timeline`] | the simulation clock and event queue |
//! | [`clock`] | a host's own clock, with skew |
//! | [`random`] | random choices |
//! | [`datagrams`] | datagrams that are lost, delayed or duplicated, over paths that can be cut |
//! | [`streams`] | connections that delay and fragment bytes, stall, flip bits and break |
//! | [`disk`] | disks that lose cached writes, tear writes, stall and fail, and an oracle for their legal content |
//! | [`linearizability`] | a linearizability check for a block with several users |
//! | [`schedule`] | fault schedules that can be printed, parsed and shrunk |
//! | [`trace`] | the event history, as a hash for comparison and as text |
//! | [`mod@seeds`] | runs a test with many seeds, and names the one that fails |
//! | [`test_dir`] | a temporary directory for one test |
//!
//! None of these modules knows a protocol or makes callbacks. A simulation owns its state machines, asks the [`Timeline`] what
//! happens next, and delivers their messages.
//!
//! ```
//! use std::time::Duration;
//!
//! use base::{Mono, NodeId};
//! use base::random::SeededRandom;
//! use plinth_world::{DatagramNetwork, Timeline, TimelineStep, NetworkConditions, each_seed};
//!
//! /// A state machine that sends a request every 10 ms until it receives a reply.
//! struct Client { retry_at: Mono, has_reply: bool }
//!
//! each_seed(20, |seed| {
//!     let (one, two) = (NodeId(1), NodeId(2));
//!     let (mut random, mut time) = (SeededRandom::new(seed), Timeline::default());
//!     let mut net = DatagramNetwork::new(1, NetworkConditions::noisy(300));
//!     let mut client = Client { retry_at: Mono::ZERO, has_reply: false };
//!     while !client.has_reply {
//!         match time.next(client.retry_at, Mono::ZERO + Duration::from_secs(1)) {
//!             TimelineStep::Deadline => {
//!                 client.retry_at = time.now() + Duration::from_millis(10);
//!                 for delay in net.delivery_delays(time.now(), one, two, 0, &mut random) {
//!                     time.after(delay, two);
//!                 }
//!             }
//!             TimelineStep::Event(to) if to == two => {
//!                 for delay in net.delivery_delays(time.now(), two, one, 0, &mut random) {
//!                     time.after(delay, one);
//!                 }
//!             }
//!             TimelineStep::Event(_) => client.has_reply = true,
//!             TimelineStep::Finished => panic!("no reply within a second"),
//!         }
//!     }
//! });
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod clock;
pub mod datagrams;
pub mod disk;
pub mod linearizability;
pub mod random;
pub mod schedule;
pub mod seeds;
pub mod streams;
pub mod test_dir;
pub mod timeline;
pub mod trace;

pub use clock::SkewedClock;
pub use datagrams::{DatagramNetwork, NetworkConditions};
pub use disk::{FaultConfig, FaultDevice};
pub use linearizability::BlockRegister;
pub use random::RandomExt;
pub use schedule::Schedule;
pub use seeds::{catch_panic, each_seed, each_seed_and, seeds};
pub use streams::StreamNetwork;
pub use test_dir::TestDir;
pub use timeline::{Timeline, TimelineStep, Timer};
pub use trace::Trace;
