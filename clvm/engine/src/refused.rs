//! Why something is not done, in words that say what would be right.

use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_store::Looked;
use clvm_store::look::Duplicate;
use clvm_volume::Refusal;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{words}")]
pub struct Refused {
    /// Somebody uses it.
    pub is_busy: bool,
    /// The other nodes are needed, and cannot be asked: nothing was done.
    pub is_early: bool,
    /// What, where, and what would be right.
    pub words: String,
}

impl Refused {
    /// With these words.
    pub fn new(words: impl Into<String>) -> Refused {
        Refused { is_busy: false, is_early: false, words: words.into() }
    }

    /// Somebody uses it.
    pub fn busy(words: impl Into<String>) -> Refused {
        Refused { is_busy: true, is_early: false, words: words.into() }
    }

    pub(crate) fn kind(group: &VolumeGroup, lv: &LogicalVolume, kind: &str) -> Refused {
        Refused::new(format!(
            "Logical volume {}/{} has type {kind}, which this node cannot use. Linear, striped, raid1, thin and snapshot volumes work.",
            group.name, lv.name
        ))
    }

    pub(crate) fn duplicates(group: &VolumeGroup, looked: &Looked) -> Refused {
        let advice: Vec<String> = looked.duplicates_of(group).map(Duplicate::advice).collect();
        let name = &group.name;
        Refused::new(format!(
            "Cannot activate LVs in VG {name} while PVs appear on duplicate devices. {}",
            advice.join(" ")
        ))
    }

    pub(crate) fn partial(group: &VolumeGroup, name: &str) -> Refused {
        Refused::new(format!(
            "Refusing activation of partial LV {}/{name}.  Use '--activationmode partial' to override.",
            group.name
        ))
    }
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Refused {
        Refused::new(refusal.to_string())
    }
}
