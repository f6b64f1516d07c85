//! Fetches cluster.conf for a node that was absent when it changed. The text comes over a link from a member that uses it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Mono, NodeId};

use super::state_machine::{ConfOutput, Configuration, JobPurpose, VersionedConf};
use super::wire::{DirectMessage, TextAssembler, TextChunk};
use super::{ConfVersion, PreparedConf};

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
    asked: Option<(NodeId, ConfVersion, Mono)>,
    turn: usize,
    text_assembler: TextAssembler,
}

impl Fetch {
    pub fn until(&self) -> Option<Mono> {
        self.asked.map(|a| a.2)
    }
}

impl Configuration {
    /// Reports a new link to `peer`.
    pub fn linked(&mut self, peer: NodeId) {
        self.fetch.links.insert(peer, None);
        let (version, valid) = self.here();
        self.send(peer, &DirectMessage::Here { version, valid });
    }

    /// Reports that the link to `peer` has ended.
    pub fn unlinked(&mut self, now: Mono, peer: NodeId) {
        self.fetch.links.remove(&peer);
        self.fetch.asked = self.fetch.asked.filter(|a| a.0 != peer);
        self.fetch_missing_conf(now);
    }

    fn here(&self) -> (ConfVersion, bool) {
        (self.file, self.current == Some(self.file))
    }

    fn send(&mut self, to: NodeId, message: &DirectMessage) {
        self.outputs.push_back(ConfOutput::Send { to, bytes: message.encode() });
    }

    /// Announces this node's version to all peers, if it has changed.
    pub(super) fn announce(&mut self) {
        let here = self.here();
        if self.fetch.last_reported.replace(here) != Some(here) {
            let (version, valid) = here;
            for peer in self.fetch.links.keys().copied().collect::<Vec<_>>() {
                self.send(peer, &DirectMessage::Here { version, valid });
            }
        }
    }

    /// Handles a message from a peer's link.
    pub fn heard(&mut self, now: Mono, peer: NodeId, bytes: &[u8]) {
        match DirectMessage::decode(bytes) {
            Some(DirectMessage::Here { version, valid }) => {
                self.fetch.links.insert(peer, Some((version, valid)));
                self.fetch_missing_conf(now);
            }
            Some(DirectMessage::Ask(version)) if version == self.file => {
                for piece in TextChunk::all(&self.text) {
                    self.send(peer, &DirectMessage::Text { version, piece });
                }
            }
            Some(DirectMessage::Text { version, piece }) => self.take(peer, version, &piece),
            Some(DirectMessage::Ask(_)) | None => {}
        }
    }

    /// Returns the version that this node should have but lacks.
    fn wanted(&self) -> Option<ConfVersion> {
        let valid = self.fetch.links.values().flatten().filter(|h| h.1).map(|h| h.0);
        let current = self.current.or_else(|| valid.max())?;
        (current != self.file && current.number >= self.file.number).then_some(current)
    }

    /// Requests the missing text from a member.
    pub(super) fn fetch_missing_conf(&mut self, now: Mono) {
        if self.fetch.asked.is_some_and(|a| a.2 <= now) {
            self.fetch.asked = None;
            self.fetch.turn += 1;
        }
        let Some(version) =
            self.wanted().filter(|v| self.fetch.asked.is_none() && self.conf_being_written(*v).is_none())
        else {
            return;
        };
        let prepared = self.record.prepared.as_ref().filter(|p| p.version == version);
        if let Some(Ok(new)) = prepared.map(|p: &PreparedConf| VersionedConf::read(p.text.clone())) {
            self.run(JobPurpose::Follow(new));
            return;
        }
        let has = |here: &VersionAnnouncement| *here == Some((version, true));
        let sources: Vec<NodeId> =
            self.fetch.links.iter().filter(|(_, here)| has(here)).map(|(&id, _)| id).collect();
        if let Some(&from) = sources.get(self.fetch.turn % sources.len().max(1)) {
            self.fetch.asked = Some((from, version, now + FETCH_TIMEOUT));
            self.send(from, &DirectMessage::Ask(version));
        }
    }

    fn take(&mut self, peer: NodeId, version: ConfVersion, piece: &TextChunk) {
        if self.fetch.asked.is_none_or(|a| (a.0, a.1) != (peer, version)) {
            return;
        }
        let Some(text) = self.fetch.text_assembler.take(piece) else { return };
        // If the text is invalid, another member is asked once this request times out.
        match VersionedConf::read(text) {
            Ok(new) if new.conf.node(self.me).is_none() => {
                self.log("this node is no longer listed in the cluster's cluster.conf".into());
            }
            Ok(new) if new.version == version && new.conf.name == self.conf.name => {
                self.fetch.asked = None;
                let name = self.name(peer);
                self.log(format!(
                    "the cluster uses cluster.conf version {}, but this node has version {}; updating from {name}",
                    version.number, self.file.number
                ));
                self.run(JobPurpose::Follow(new));
            }
            Ok(_) => self.log(format!(
                "the cluster.conf from {} does not match what that node announced",
                self.name(peer)
            )),
            Err(error) => self.log(format!("invalid cluster.conf from {}: {error}", self.name(peer))),
        }
    }
}
