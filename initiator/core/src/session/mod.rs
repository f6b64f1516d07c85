//! The iSCSI initiator's sans-IO session state machine (RFC 7143), the counterpart of the target's. A [`Session`] is one normal
//! session with all of its connections, or one discovery session.
//!
//! ```text
//!   submit ─▶ command ─▶ tx ─▶ bytes       bytes ─▶ rx ─┬▶ login ─▶ recovery  (up, lost, recovered, ended)
//!                ▲                                      ├▶ command            (Data-In, R2T, SCSI Response)
//!                └──────── timers: tmf (aborts) ◀───────┴▶ full_feature, tmf, text (everything else)
//! ```
//!
//! `session` connects the parts, which know nothing of it: `conn`, `login`, `rx`, `tx`, `tasks`, `tmf` and `reconnect`.
//!
//! Buffers are moved out for an operation, and returned on its completion. The batches from [`Session::take_rx`] and
//! [`Session::take_tx`] come back through [`Session::rx_done`] and [`Session::tx_done`], even after [`SessionAction::Close`].
//!
//! Invariants:
//! * Every [`SessionAction::Connect`] is followed by exactly one [`SessionAction::Close`] of the same connection.
//! * Every submitted command completes exactly once, after its buffers have been returned and before [`SessionAction::Ended`].
//! * Whatever a target sends, the state machine uses a bounded amount of memory, and reports the reason if it drops the
//!   connection.

mod api;
mod conn;
mod login;
mod reconnect;
mod rx;
mod state_machine;
mod tasks;
mod tmf;
mod tx;

pub use api::*;
pub use login::{Login, LoginResult, LoginStep};
pub use state_machine::{REDIRECTS_MAX, Session};
