//! Which images and log of a `mirror` volume the VG metadata lists, and which of those are lost.

use block::IoErrorKind;

use super::{ImageMask, ImageState, IoAdmission, MirrorState, images};

/// The state of a mirror's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogHealth {
    /// The VG metadata lists no log.
    Core,
    /// The disk log is in use.
    Working,
    /// A write to the disk log has failed.
    Failed,
    /// The disk log is not present.
    Missing,
}

/// Some of a mirror's images, and possibly its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorMembers {
    /// The positions of the images.
    pub images: Vec<usize>,
    /// Whether the log is included.
    pub log: bool,
}

/// What the VG metadata still lists of a mirror.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership {
    /// The images that it no longer lists.
    pub removed: ImageMask,
    pub log: LogHealth,
    /// A write or flush has had to wait for a removal.
    pub is_removal_requested: bool,
}

impl MirrorState {
    /// Returns `None` for a raid or a move.
    pub fn log_health(&self) -> Option<LogHealth> {
        self.membership.map(|membership| membership.log)
    }

    pub fn fail_log(&mut self) {
        if let Some(membership) = self.membership.as_mut().filter(|m| m.log == LogHealth::Working) {
            membership.log = LogHealth::Failed;
        }
    }

    /// Returns the parts that receive no writes although the VG metadata lists them, if there are any.
    pub fn lost_parts(&self) -> Option<MirrorMembers> {
        let membership = self.membership?;
        let lost = self.images_in_state(ImageState::Failed) | self.images_in_state(ImageState::Missing);
        let lost = lost & !membership.removed;
        let log = matches!(membership.log, LogHealth::Failed | LogHealth::Missing);

        (lost != 0 || log).then(|| MirrorMembers { images: images(lost).collect(), log })
    }

    /// Requests the removal of the lost parts, if there are any. Returns whether the request is new.
    pub fn request_removal(&mut self) -> bool {
        let has_lost_parts = self.lost_parts().is_some();
        let membership = self.membership.as_mut().filter(|_| has_lost_parts);
        membership.is_some_and(|membership| !std::mem::replace(&mut membership.is_removal_requested, true))
    }

    pub fn is_removal_requested(&self) -> bool {
        self.membership.is_some_and(|membership| membership.is_removal_requested)
    }

    /// Returns what happens to a new write if the mirror has lost parts.
    pub fn hold_write(&mut self) -> Option<IoAdmission> {
        self.lost_parts()?;
        Some(if self.images_in_state(ImageState::InSync) == 0 {
            IoAdmission::Refused(IoErrorKind::Gone.into())
        } else if self.request_removal() {
            IoAdmission::Mark
        } else {
            IoAdmission::Wait
        })
    }
}
