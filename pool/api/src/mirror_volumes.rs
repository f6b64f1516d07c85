//! Checks a change of a mirror's volumes with the other site, because a stream that it refuses would stop all further copies.

use std::collections::BTreeSet;

use pool_catalog::api::{Edit, Follower, GroupEdit, typed};
use pool_catalog::mirrors::{MirrorEdit, MirrorSettings};
use pool_catalog::{ErrorKind, PoolResult};

use crate::PoolClient;
use crate::mirror::check_new_volumes;

type Volumes = BTreeSet<String>;

impl PoolClient {
    /// Fails if `edit` gives a mirror volumes that its destination would refuse.
    pub(crate) fn check_destinations(&self, pool: &str, edit: &Edit) -> PoolResult {
        let group = |name: &String| self.send(pool, typed::Group(name.clone()));
        let without = |old: &Volumes, leaving: &[String]| old - &Volumes::from_iter(leaving.to_vec());

        match edit {
            Edit::Mirror(mirror, MirrorEdit::Remove(leaving)) => {
                self.check_destination(pool, edit, mirror, |old| without(old, leaving))
            }
            Edit::Group(name, GroupEdit::Follow(Follower::Mirror(mirror))) => {
                let volumes = group(name)?.volumes;
                self.check_destination(pool, edit, mirror, |_| volumes)
            }
            Edit::Group(name, GroupEdit::Update(update)) => {
                group(name)?.mirrors.iter().try_for_each(|mirror| {
                    self.check_destination(pool, edit, mirror, |old| {
                        without(old, &update.remove_volumes)
                            .into_iter()
                            .chain(update.add_volumes.clone())
                            .collect()
                    })
                })
            }
            _ => Ok(()),
        }
    }

    fn check_destination(
        &self,
        pool: &str,
        edit: &Edit,
        name: &str,
        wanted: impl FnOnce(&Volumes) -> Volumes,
    ) -> PoolResult {
        self.send(pool, typed::Check(edit.clone()))?;

        let Some(mirror) = self.send(pool, typed::MirrorRecord(name.to_owned()))? else { return Ok(()) };
        let MirrorSettings::Outgoing(settings) = &mirror.settings else { return Ok(()) };
        let wanted = wanted(&mirror.volumes);
        if wanted == mirror.volumes {
            return Ok(());
        }

        let added = Vec::from_iter(&wanted - &mirror.volumes);
        match crate::mirror_socket::connect(settings, &mirror.key) {
            Ok(mut destination) => check_new_volumes(&mut destination, added),
            // A volume must be able to leave while the other site is down.
            Err(error) if added.is_empty() && error.kind == ErrorKind::Unavailable => Ok(()),
            Err(error) => Err(error),
        }
    }
}
