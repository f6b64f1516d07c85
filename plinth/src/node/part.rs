//! What a part of the node is. A new one is a folder beside this file and a line in the list (parts.rs).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use control::Failure;
use prometheus_client::encoding::DescriptorEncoder;
use serde_json::Value;

use super::context::Context;
use super::question::Question;
use super::status::{Problems, Status};

/// A part. It has no state of its own: that is in the [`Context`], by its type.
pub trait Part: Sync {
    /// Its name: for `--engines`, in the status and in the log.
    fn name(&self) -> &'static str;

    /// What makes it run; none: every node has it.
    fn configuration(&self) -> Option<Configuration> {
        None
    }

    /// Whether the daemon ends where this part cannot start. Others are tried again at SIGHUP, and do not keep the storage from
    /// its users.
    fn is_vital(&self) -> bool {
        false
    }

    /// Makes devices that are there at once, before any part starts: whoever has them finds them in place.
    fn prepare(&self, _context: &Arc<Context>) {}

    /// Starts it, where it does not run.
    fn start(&self, context: &Arc<Context>) -> anyhow::Result<()>;

    /// Whether it runs.
    fn is_running(&self, context: &Context) -> bool;

    /// Reads its files, once all parts have started and at each SIGHUP. Nothing happens where it does not run.
    fn read_files(&self, _context: &Context) {}

    /// Operations of the control socket that it answers: `attach`, or `iscsi.` for all that begin so.
    fn operations(&self) -> &'static [&'static str] {
        &[]
    }

    /// Those of them that change nothing and tell no secret: they are answered to who may only look on, too.
    fn views(&self) -> &'static [&'static str] {
        &[]
    }

    /// Answers one of its operations.
    fn answer(&self, _context: &Arc<Context>, question: &mut Question<'_>) -> Result<Value, Failure> {
        Err(question.unknown())
    }

    /// Adds what it does to `status`, which has what the parts before it do.
    fn status(&self, _context: &Context, _status: &mut Status, _problems: &mut Problems) {}

    /// What the names of its metrics begin with.
    fn metrics_prefix(&self) -> &'static str {
        "plinth"
    }

    /// Writes its metrics.
    fn metrics(&self, _context: &Context, _encoder: DescriptorEncoder<'_>) -> fmt::Result {
        Ok(())
    }

    /// The daemon is to end, and all of it still works, its control socket too: the part gives to other nodes what it must not take along.
    fn hand_over(&self, _context: &Context) {}

    /// The daemon is about to end: from now on the part begins nothing by itself.
    fn quiesce(&self, _context: &Context) {}

    /// What the daemon waits for while this part ends.
    fn ending(&self) -> String {
        format!("the {}", self.name())
    }

    /// Ends it, within `limit` where others could hold it up.
    fn stop(&self, context: &Context, limit: Duration);
}

/// What makes a part run that only some nodes have.
pub struct Configuration {
    /// What it is, for people.
    pub about: &'static str,
    /// Whether the files below a root ask for it.
    pub is_there: fn(&Root) -> bool,
    /// What would make it run.
    pub advice: String,
}
