//! What simulated worlds stand on: one thread, one seed, exact replay. For tests only; the layer check refuses it elsewhere.
//!
//! | module | what it gives |
//! |---|---|
//! | [`timeline`] | the clock, what is going to happen, and whose turn is next |
//! | [`clock`] | a machine's own clock, which is a little wrong |
//! | [`dice`] | chances |
//! | [`datagrams`] | datagrams that are lost, late and doubled, over paths that are cut |
//! | [`streams`] | connections that carry bytes late and in pieces, stop, flip bits and break |
//! | [`disk`] | disks with a cache that forgets, tears, stalls and fails, and what they may legally hold |
//! | [`register`] | whether all users of a block saw one disk |
//! | [`schedule`] | accidents in order, as text and back, and the fewest of them that still fail |
//! | [`trace`] | what happened: as a hash to compare, in words to read |
//! | [`mod@seeds`] | one test, many seeds; the one that fails is named |
//! | [`folder`] | a folder of files that lasts as long as its test |
//!
//! None of them knows a protocol or calls anybody: a world owns its machines, asks the [`Timeline`] whose turn it is, and carries
//! what they say.
//!
//! ```
//! use std::time::Duration;
//!
//! use base::{Mono, NodeId};
//! use base::random::SeededRandom;
//! use plinth_world::{Datagrams, Timeline, Turn, Weather, each_seed};
//!
//! /// A machine that asks its peer each 10 ms until it has an answer.
//! struct Asker { again: Mono, answered: bool }
//!
//! each_seed(20, |seed| {
//!     let (one, two) = (NodeId(1), NodeId(2));
//!     let (mut random, mut time) = (SeededRandom::new(seed), Timeline::default());
//!     let mut net = Datagrams::new(1, Weather::noisy(300));
//!     let mut asker = Asker { again: Mono::ZERO, answered: false };
//!     while !asker.answered {
//!         match time.next(asker.again, Mono::ZERO + Duration::from_secs(1)) {
//!             Turn::Deadline => {
//!                 asker.again = time.now() + Duration::from_millis(10);
//!                 for delay in net.carry(time.now(), one, two, 0, &mut random) {
//!                     time.after(delay, two);
//!                 }
//!             }
//!             Turn::Event(to) if to == two => {
//!                 for delay in net.carry(time.now(), two, one, 0, &mut random) {
//!                     time.after(delay, one);
//!                 }
//!             }
//!             Turn::Event(_) => asker.answered = true,
//!             Turn::Over => panic!("no answer in a second"),
//!         }
//!     }
//! });
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod clock;
pub mod datagrams;
pub mod dice;
pub mod disk;
pub mod folder;
pub mod register;
pub mod schedule;
pub mod seeds;
pub mod streams;
pub mod timeline;
pub mod trace;

pub use clock::Clock;
pub use datagrams::{Datagrams, Weather};
pub use dice::Dice;
pub use disk::{FaultConfig, FaultDevice};
pub use folder::Folder;
pub use register::Register;
pub use schedule::Schedule;
pub use seeds::{caught, each_seed, each_seed_and, seeds};
pub use streams::Streams;
pub use timeline::{Timeline, Timer, Turn};
pub use trace::Trace;
