//! Tests the disk state machine against Plinth's own logical units, on a disk with a volatile cache.

mod basics;
mod behaviour;
mod hostile;
mod real;
mod target;
mod world;
