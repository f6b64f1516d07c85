//! The operations that the daemon handles itself, because they belong to no subsystem.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::control::{Done, Operation};

/// Returns the node's status. The client declares `R` with only the fields that it needs, because the full status type depends on
/// every subsystem.
#[derive(Debug)]
pub struct GetStatus<R>(PhantomData<R>);

impl<R: Serialize + DeserializeOwned> Operation for GetStatus<R> {
    const NAME: &'static str = "status";
    type Request = ();
    type Reply = R;
}

crate::control::operations! {
    /// Turns debug messages on or off.
    SetLogLevel = "log.level": LogLevel => Done;
    /// Starts newly configured engines and rereads the configuration files, and replies afterwards.
    Reload = "reload": () => ReloadReport;
}

/// The reply to [`Reload`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReloadReport {
    /// The engines that did not start and the files that were not applied, each with its cause.
    pub errors: Vec<String>,
}

/// The arguments of [`SetLogLevel`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogLevel {
    /// Whether to log debug messages.
    pub debug: bool,
}
