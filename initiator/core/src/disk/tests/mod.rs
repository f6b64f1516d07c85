//! Tests the disk state machine against Plinth's own logical units, on a disk with a volatile cache.

mod arbitrary_replies;
mod basics;
mod cache_loss;
mod mock_target;
mod recorded_replies;
mod reply_handling;
mod simulation;
