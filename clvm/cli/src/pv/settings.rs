//! The `--settings` of `pvck`.

use clvm_formats::metadata::{SECTOR_BYTES, Uuid};

use crate::error::CommandResult;
use crate::session::CommandSession;

/// The values of `--settings`. Offsets and sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PvckSettings {
    /// The number of the metadata area: 1 or 2.
    pub mda_num: Option<u64>,
    pub mda_offset: Option<u64>,
    pub mda_size: Option<u64>,
    pub mda2_offset: Option<u64>,
    pub mda2_size: Option<u64>,
    pub seqno: Option<u32>,
    pub pv_uuid: Option<Uuid>,
}

impl PvckSettings {
    /// Parses `--settings`. `--pvmetadatacopies` is another way to write `mda_num`.
    ///
    /// # Errors
    /// A setting is not among the `accepted` keys, or has an invalid value.
    pub fn of(session: &CommandSession<'_, '_>, accepted: &[&str]) -> CommandResult<PvckSettings> {
        let copies = session.args.value("pvmetadatacopies").map(|number| format!("mda_num={number}"));
        let typed = session.args.value("settings").unwrap_or_default().split_whitespace();
        let mut settings = PvckSettings::default();

        for setting in copies.as_deref().into_iter().chain(typed) {
            let pair = setting.split_once('=').filter(|(key, _)| accepted.contains(key));
            pair.and_then(|(key, value)| settings.set(key, value)).ok_or_else(|| {
                session.usage_error(format!(
                    "Invalid setting {setting}: expected KEY=VALUE with one of the keys {}. mda_num is 1 or 2, and offsets and sizes are \
                     multiples of {SECTOR_BYTES} bytes.",
                    accepted.join(", ")
                ))
            })?;
        }

        Ok(settings)
    }

    fn set(&mut self, key: &str, value: &str) -> Option<()> {
        let bytes = || value.parse::<u64>().ok().filter(|bytes| bytes.is_multiple_of(SECTOR_BYTES));
        match key {
            "mda_num" => self.mda_num = Some(value.parse().ok().filter(|number| (1..=2).contains(number))?),
            "mda_offset" => self.mda_offset = Some(bytes()?),
            "mda_size" => self.mda_size = Some(bytes()?),
            "mda2_offset" => self.mda2_offset = Some(bytes()?),
            "mda2_size" => self.mda2_size = Some(bytes()?),
            "seqno" => self.seqno = Some(value.parse().ok()?),
            "pv_uuid" => self.pv_uuid = Some(value.parse().ok()?),
            _ => return None,
        }

        Some(())
    }
}
