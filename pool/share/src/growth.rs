//! Grows a share's volume, volume group and file system while they are in use.

use std::slice::from_ref;

use anyhow::Result;
use pool_api::procedures::Share;
use pool_catalog::api::{Edit, VolumeUpdate, typed};

use crate::client::{ClientRequest, Inspection};
use crate::shares::{Shares, resumable};

impl Shares<'_> {
    /// Grows a share. A host that is down sees the new size when it returns.
    pub fn grow(&mut self, pool: &str, name: &str, size_bytes: u64) -> Result<Share> {
        let _lock = self.lock()?;
        let open = self.open_for_change(pool, name)?;
        let update = VolumeUpdate { size_bytes: Some(size_bytes), ..VolumeUpdate::default() };
        let edit = Edit::UpdateVolume(name.to_owned(), update);
        self.pools.send(pool, typed::Check(edit.clone()))?;

        // A member that still saw the old size would fail to read the new blocks.
        let survey = self.survey(&open, &open.share.hosts)?;
        let host = survey.mounting_host(&open.share)?;
        let members = Vec::from_iter(survey.hosts.iter().filter(|host| survey.is_member(host)).cloned());
        self.clients.inspect_all(&members, &Inspection::default())?;

        self.operator.step(&[], &format!("grow volume {pool}/{name}"));
        self.pools.edit(pool, edit)?;

        let mut finish = || {
            let open = self.open(pool, name)?;
            self.connect(&open.volume, &members)?;

            self.operator.step(from_ref(&host), "grow the volume group and GFS2");
            self.clients.call::<()>(&host, &ClientRequest::GrowShare(open.layout))?;
            Ok(open.share)
        };
        finish().map_err(resumable)
    }
}
