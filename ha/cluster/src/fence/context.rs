//! What each part of the state machine gets with a call: the time, the agreed state to read, and the outbox.

use base::{Mono, NodeId};
use ha_conf::ClusterConf;

use crate::fence::agreement::Agreement;
use crate::fence::outbox::Outbox;
use crate::fence::{Cx, FenceProof, FenceRecord};

pub(crate) struct Context<'a> {
    pub now: Mono,
    unix: u64,
    pub me: NodeId,
    pub conf: &'a ClusterConf,
    pub agreement: &'a Agreement,
    pub out: &'a mut Outbox,
}

impl<'a> Context<'a> {
    pub fn new(cx: Cx, agreement: &'a Agreement, out: &'a mut Outbox) -> Self {
        Context { now: cx.now, unix: cx.unix, me: agreement.me(), conf: agreement.conf(), agreement, out }
    }

    pub fn name(&self, node: NodeId) -> String {
        self.conf.node_name(node)
    }

    pub fn ms_since(&self, start: Mono) -> u64 {
        u64::try_from(self.now.since(start).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the record of a fence that this node has proven.
    pub fn success_record(&self, node: NodeId, proof: FenceProof, by: String, took_ms: u64) -> FenceRecord {
        FenceRecord { node, master: self.me, unix: self.unix, proof, by, success: true, error: None, took_ms }
    }

    /// Returns the record of this node's attempt with fence devices, which has failed if there is an `error`.
    pub fn device_record(
        &self,
        node: NodeId,
        by: String,
        error: Option<String>,
        took_ms: u64,
    ) -> FenceRecord {
        FenceRecord {
            success: error.is_none(),
            error,
            ..self.success_record(node, FenceProof::Devices, by, took_ms)
        }
    }
}
