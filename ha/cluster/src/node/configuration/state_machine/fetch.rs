//! Fetches cluster.conf for a node that was absent when it changed. The text comes over a link from a member that uses it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Mono, NodeId};

use super::{ConfOutput, Configuration, JobPurpose, VersionedConf};
use crate::node::configuration::wire::{DirectMessage, TextAssembler, TextChunk};
use crate::node::configuration::{ConfVersion, PreparedConf};

/// The timeout after which another member is asked.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer's announcement: the version of its file, and whether its cluster uses that version.
type VersionAnnouncement = Option<(ConfVersion, bool)>;

/// The peers' announcements and the current fetch request.
#[derive(Debug, Default)]
pub(super) struct Fetch {
    links: BTreeMap<NodeId, VersionAnnouncement>,
    /// This node's last announcement.
    last_reported: VersionAnnouncement,
    /// The outstanding request: the peer, the version and the deadline.
    outstanding: Option<(NodeId, ConfVersion, Mono)>,
    next_source: usize,
    text_assembler: TextAssembler,
}

impl Fetch {
    pub fn deadline(&self) -> Option<Mono> {
        self.outstanding.map(|a| a.2)
    }
}

impl Configuration {
    pub fn handle_link_up(&mut self, peer: NodeId) {
        self.fetch.links.insert(peer, None);
        let (version, valid) = self.local_version();
        self.send(peer, &DirectMessage::Announce { version, valid });
    }

    /// Reports that the link to `peer` has ended.
    pub fn handle_link_down(&mut self, now: Mono, peer: NodeId) {
        self.fetch.links.remove(&peer);
        self.fetch.outstanding = self.fetch.outstanding.filter(|a| a.0 != peer);
        self.fetch_missing_conf(now);
    }

    fn local_version(&self) -> (ConfVersion, bool) {
        (self.file, self.current == Some(self.file))
    }

    fn send(&mut self, to: NodeId, message: &DirectMessage) {
        self.outputs.push_back(ConfOutput::Send { to, bytes: message.encode() });
    }

    /// Announces this node's version to all peers, if it has changed.
    pub(super) fn announce(&mut self) {
        let announcement = self.local_version();
        if self.fetch.last_reported.replace(announcement) != Some(announcement) {
            let (version, valid) = announcement;
            for peer in self.fetch.links.keys().copied().collect::<Vec<_>>() {
                self.send(peer, &DirectMessage::Announce { version, valid });
            }
        }
    }

    pub fn handle_peer_message(&mut self, now: Mono, peer: NodeId, bytes: &[u8]) {
        match DirectMessage::decode(bytes) {
            Some(DirectMessage::Announce { version, valid }) => {
                self.fetch.links.insert(peer, Some((version, valid)));
                self.fetch_missing_conf(now);
            }
            Some(DirectMessage::Request(version)) if version == self.file => {
                for chunk in TextChunk::split(&self.text) {
                    self.send(peer, &DirectMessage::Text { version, chunk });
                }
            }
            Some(DirectMessage::Text { version, chunk }) => self.handle_chunk(peer, version, &chunk),
            Some(DirectMessage::Request(_)) | None => {}
        }
    }

    /// Returns the cluster's version if this node still has to fetch it.
    fn missing_version(&self) -> Option<ConfVersion> {
        let in_use = self.fetch.links.values().flatten().filter(|h| h.1).map(|h| h.0);
        let current = self.current.or_else(|| in_use.max())?;
        (current != self.file && current.number >= self.file.number).then_some(current)
    }

    /// Requests the missing text from a member.
    pub(super) fn fetch_missing_conf(&mut self, now: Mono) {
        if self.fetch.outstanding.is_some_and(|a| a.2 <= now) {
            self.fetch.outstanding = None;
            self.fetch.next_source += 1;
        }

        let Some(version) = self
            .missing_version()
            .filter(|v| self.fetch.outstanding.is_none() && self.conf_being_written(*v).is_none())
        else {
            return;
        };

        let prepared = self.record.prepared.as_ref().filter(|p| p.version == version);
        if let Some(Ok(new)) = prepared.map(|p: &PreparedConf| VersionedConf::parse(p.text.clone())) {
            self.start_job(JobPurpose::CatchUp(new));
            return;
        }

        let has_version = |announced: &VersionAnnouncement| *announced == Some((version, true));
        let sources: Vec<NodeId> = self
            .fetch
            .links
            .iter()
            .filter(|(_, announced)| has_version(announced))
            .map(|(&id, _)| id)
            .collect();

        if let Some(&from) = sources.get(self.fetch.next_source % sources.len().max(1)) {
            self.fetch.outstanding = Some((from, version, now + FETCH_TIMEOUT));
            self.send(from, &DirectMessage::Request(version));
        }
    }

    fn handle_chunk(&mut self, peer: NodeId, version: ConfVersion, chunk: &TextChunk) {
        if self.fetch.outstanding.is_none_or(|a| (a.0, a.1) != (peer, version)) {
            return;
        }

        let Some(text) = self.fetch.text_assembler.push_chunk(chunk) else { return };

        // If the text is invalid, another member is asked once this request times out.
        match VersionedConf::parse(text) {
            Ok(new) if new.conf.node(self.me).is_none() => {
                self.log("this node is no longer listed in the cluster's cluster.conf".into());
            }
            Ok(new) if new.version == version && new.conf.name == self.conf.name => {
                self.fetch.outstanding = None;
                let name = self.conf.node_name(peer);
                self.log(format!(
                    "the cluster uses cluster.conf version {}, but this node has version {}; updating from {name}",
                    version.number, self.file.number
                ));

                self.start_job(JobPurpose::CatchUp(new));
            }
            Ok(_) => self.log(format!(
                "the cluster.conf from {} does not match what that node announced",
                self.conf.node_name(peer)
            )),
            Err(error) => {
                self.log(format!("invalid cluster.conf from {}: {error}", self.conf.node_name(peer)));
            }
        }
    }
}
