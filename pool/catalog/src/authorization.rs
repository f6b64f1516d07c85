//! Decides what a caller may do. Its role says which kinds of request it may send, and its token's prefix says for which objects.

use sha2::{Digest, Sha256};

use crate::api::{
    AccessEdit, Caller, Command, Credential, Edit, Follower, GroupEdit, LunRelease, ObjectName, Precondition,
    Query,
};
use crate::{
    Catalog, Creator, ErrorKind, Extension, PoolError, PoolResult, Role, Secret, TokenScope, TokenTerms,
};

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Its name for the audit log.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Its limits.
    pub scope: TokenScope,
    terms: TokenTerms,
}

impl Grant {
    /// Whether the caller may see the object called `name`.
    pub fn covers(&self, name: &str) -> bool {
        self.scope.prefix.as_ref().is_none_or(|prefix| self.terms.covers(prefix, name))
    }

    fn check<'a>(&self, kind: &str, names: impl IntoIterator<Item = &'a String>) -> PoolResult {
        match names.into_iter().find(|name| !self.covers(name)) {
            Some(name) => Err(self.forbidden(&format!("use the {kind} {name:?}"))),
            None => Ok(()),
        }
    }

    fn forbidden(&self, action: &str) -> PoolError {
        let prefix = self.scope.prefix.as_deref().unwrap_or_default();

        ErrorKind::Forbidden
            .error(format!("this token is limited to the prefix {prefix}, so it cannot {action}"))
    }

    /// Fails if a new token would have more rights than its creator.
    fn check_delegation(&self, new: &TokenScope) -> PoolResult {
        let own = &self.scope;
        let excess = if new.is_cluster_wide && !own.is_cluster_wide {
            "is valid for the whole cluster"
        } else if new.is_superuser && !own.is_superuser {
            "is a superuser"
        } else if own.expires.is_some_and(|own| new.expires.is_none_or(|new| new > own)) {
            "expires later than itself"
        } else {
            return Ok(());
        };

        Err(ErrorKind::Forbidden.error(format!("this token cannot create one that {excess}")))
    }
}

impl Catalog {
    /// The terms of the token with this digest.
    pub fn token_terms(&self, digest: &[u8; 32]) -> TokenTerms {
        let stored = self.extensions.iter().find_map(|extension| match extension {
            Extension::TokenTerms(of, terms) if of == digest => Some(terms.clone()),
            _ => None,
        });

        stored.unwrap_or_default()
    }

    /// A token's digest, followed by those of the token that has created it, of that one's creator, and so on.
    pub(crate) fn token_lineage(&self, digest: [u8; 32]) -> impl Iterator<Item = [u8; 32]> {
        let creator = |digest: &[u8; 32]| match self.token_terms(digest).creator {
            Some(Creator::Token(creator)) => Some(creator),
            _ => None,
        };

        // Only a corrupt catalog has a cycle.
        std::iter::successors(Some(digest), creator).take(self.tokens.len() + 1)
    }

    /// Checks that a caller may send a command at the Unix time `now`, and that its preconditions hold. The reply must be filtered with [`Grant::covers`].
    pub fn authorize(&self, caller: &Caller, command: &Command, now: u64) -> PoolResult<Grant> {
        if let Command::If(preconditions, command) = command {
            let grant = self.authorize(caller, command, now)?;
            self.check_preconditions(&grant, preconditions)?;
            return Ok(grant);
        }

        let grant = self.authenticate(caller, now)?;
        let required = self.required_role(command);
        if grant.role < required {
            return Err(ErrorKind::Forbidden.error(format!(
                "this request needs the role {required}, but you have the role {}",
                grant.role
            )));
        }

        // An import reads any file of the node.
        if let Command::Edit(edit) | Command::Check(edit) = command
            && matches!(edit, Edit::StartImport(..) | Edit::ReplaceImportSource(..))
            && !grant.scope.is_superuser
        {
            return Err(ErrorKind::Forbidden.error("only a superuser can import a volume"));
        }
        if matches!(command, Command::Key(_)) && !grant.scope.is_superuser {
            return Err(ErrorKind::Forbidden.error("only a superuser can change a pool's keys"));
        }

        if grant.scope.prefix.is_some() {
            self.check_prefix(&grant, command)?;
        }

        if let Command::Edit(Edit::ReleaseLuns(release)) | Command::Check(Edit::ReleaseLuns(release)) =
            command
            && grant.terms.needs_host_secret
        {
            self.check_host_secret(release)?;
        }

        if let Command::Edit(Edit::Access(edit)) | Command::Check(Edit::Access(edit)) = command {
            match edit {
                AccessEdit::CreateToken(..) => grant.check_delegation(&TokenScope::default())?,
                AccessEdit::CreateScopedToken(.., scope) | AccessEdit::CreateTokenWithTerms(.., scope, _) => {
                    grant.check_delegation(scope)?;
                }
                _ => {}
            }
        }

        Ok(grant)
    }

    /// A group's volumes leave the site if a mirror follows it, so only someone who may change that mirror may choose them.
    fn required_role(&self, command: &Command) -> Role {
        match command {
            Command::Edit(Edit::Group(name, GroupEdit::Update(_)))
            | Command::Check(Edit::Group(name, GroupEdit::Update(_)))
                if self.is_mirrored_group(name) =>
            {
                Role::Admin
            }
            _ => command.required_role(),
        }
    }

    fn is_mirrored_group(&self, name: &str) -> bool {
        self.groups.get(name).is_some_and(|group| !group.mirrors.is_empty())
    }

    /// A precondition must not reveal an object that the caller cannot see.
    fn check_preconditions(&self, grant: &Grant, preconditions: &[Precondition]) -> PoolResult {
        for precondition in preconditions {
            match &precondition.object {
                ObjectName::Volume(name) => grant.check("volume", [name])?,
                ObjectName::Snapshot(snapshot) => grant.check("volume", [&snapshot.volume])?,
                ObjectName::Mirror(_) if grant.scope.prefix.is_some() => {
                    return Err(grant.forbidden("use mirrors"));
                }
                ObjectName::Mirror(_) | ObjectName::Host(_) | ObjectName::Token(_) => {}
                ObjectName::Schedule(name) => self.check_schedule(grant, name)?,
            }

            self.check_precondition(precondition)?;
        }

        Ok(())
    }

    fn authenticate(&self, caller: &Caller, now: u64) -> PoolResult<Grant> {
        let digest = match caller.credential {
            Credential::Role(role) => {
                // The node that has authenticated the caller also decides whether it is a superuser.
                let scope = TokenScope { is_cluster_wide: true, is_superuser: true, ..TokenScope::default() };
                return Ok(Grant { name: caller.name.clone(), role, scope, terms: TokenTerms::default() });
            }
            Credential::Token(digest) => digest,
        };

        // The timing of this comparison reveals at most a digest, which is not a credential outside the daemon.
        let (name, token) =
            self.tokens.iter().find(|(_, token)| token.digest == digest).ok_or_else(|| {
                ErrorKind::Login
                    .error("the token is invalid, was revoked, or does not cover every pool of this request")
            })?;

        let scope = self.token_scopes.get(name).cloned().unwrap_or_default();
        if scope.expires.is_some_and(|expires| expires <= now) {
            return Err(ErrorKind::Login.error(format!("token {name} has expired")));
        }

        // Release 0.4 deletes a token without those that it has created.
        let exists = |digest: [u8; 32]| self.tokens.values().any(|token| token.digest == digest);
        if !self.token_lineage(digest).all(exists) {
            return Err(
                ErrorKind::Login.error(format!("token {name} has ended with the token that created it"))
            );
        }

        let terms = self.token_terms(&digest);
        Ok(Grant { name: format!("token {name} from {}", caller.name), role: token.role, scope, terms })
    }

    /// Checks that the caller could log in as the initiator. Anyone can if its host has no secret.
    fn check_host_secret(&self, LunRelease { initiator, secret, .. }: &LunRelease) -> PoolResult {
        let is_proven = self.host_of(&initiator.to_ascii_lowercase()).is_some_and(|(name, host)| {
            // Comparing digests keeps the timing from revealing the secret.
            let digest = |secret: &Secret| Sha256::digest(&secret.0);
            let mut valid = host.secret.iter().chain(self.old_secrets(name)).map(digest);

            host.secret.is_none()
                || secret.as_ref().map(digest).is_some_and(|given| valid.any(|known| known == given))
        });

        is_proven.then_some(()).ok_or_else(|| {
            ErrorKind::Forbidden.error(format!(
                "this token can release the LUNs of {initiator:?} only with the CHAP secret of its host; use a token with the role operator"
            ))
        })
    }

    fn check_prefix(&self, grant: &Grant, command: &Command) -> PoolResult {
        match command {
            Command::Query(Query::Volume(volume) | Query::Snapshots(Some(volume), _)) => {
                grant.check("volume", [volume])
            }
            Command::Query(Query::Snapshot(snapshot)) => grant.check("volume", [&snapshot.volume]),
            Command::Query(Query::Group(name)) => self.check_group(grant, name),
            Command::Query(
                Query::Pool
                | Query::Identity
                | Query::Volumes(_)
                | Query::LabeledVolumes(..)
                | Query::Snapshots(None, _)
                | Query::Schedules(_)
                | Query::Groups(_)
                | Query::Trash(_)
                | Query::Hosts
                | Query::StaleLuns(_)
                | Query::Access,
            )
            | Command::UpdateAccess
            | Command::Activity => Ok(()),
            Command::Edit(edit) | Command::Check(edit) => self.check_edit(grant, edit),
            Command::Disconnect(name) => self.check_hosts(grant, std::slice::from_ref(name)),
            _ => Err(grant.forbidden("send requests about the whole pool")),
        }
    }

    fn check_edit(&self, grant: &Grant, edit: &Edit) -> PoolResult {
        match edit {
            Edit::CreateVolume(new) => {
                grant.check("volume", [&new.name].into_iter().chain(&new.source))?;
                self.check_hosts(grant, &new.hosts)
            }
            Edit::UpdateVolume(name, _)
            | Edit::DeleteVolume { name, .. }
            | Edit::DeleteVolumeWithWwn { name, .. }
            | Edit::PurgeVolume { name, .. } => grant.check("volume", [name]),
            Edit::RefreshClone(name, _) => {
                let origin = self.volumes.get(name).and_then(|clone| clone.origin()).map(str::to_owned);
                grant.check("volume", [name].into_iter().chain(&origin))
            }
            Edit::Undelete(id, undeletion) => self.check_trash_item(grant, *id, undeletion.name.as_ref()),
            Edit::PurgeTrash(id) => self.check_trash_item(grant, *id, None),
            Edit::Group(name, edit) => self.check_group_edit(grant, name, edit),
            // A lock holds space that all tenants share, and cannot be removed.
            Edit::LockSnapshot(..) => Err(grant.forbidden("lock snapshots")),
            Edit::RenameVolume(old, new) => grant.check("volume", [old, &new.name]),
            Edit::Map(name, hosts, _) | Edit::Unmap(name, hosts) => {
                grant.check("volume", [name])?;
                self.check_hosts(grant, hosts)
            }
            Edit::MapSnapshot(snapshot, hosts, _) | Edit::UnmapSnapshot(snapshot, hosts) => {
                grant.check("volume", [&snapshot.volume])?;
                self.check_hosts(grant, hosts)
            }
            Edit::ReleaseLuns(release) => match self.host_of(&release.initiator.to_ascii_lowercase()) {
                Some((host, _)) if grant.covers(host) => Ok(()),
                _ => Err(grant.forbidden("release the LUNs of an initiator that none of its hosts has")),
            },
            Edit::CreateSnapshot(new) => grant.check("volume", &new.volumes),
            Edit::DeleteSnapshot(snapshot)
            | Edit::PurgeSnapshot(snapshot)
            | Edit::Rollback(snapshot)
            | Edit::RollbackWithSize(snapshot)
            | Edit::SnapshotAndRollback { to: snapshot, .. } => grant.check("volume", [&snapshot.volume]),
            Edit::SetSchedule(name, settings) => {
                grant.check("volume", &settings.volumes)?;
                self.check_schedule(grant, name)
            }
            Edit::DeleteSchedule(name) => self.check_schedule(grant, name),
            Edit::Access(edit) => self.check_access_edit(grant, edit),
            Edit::RunSchedule(_)
            | Edit::Retire(_)
            | Edit::StartImport(..)
            | Edit::ReplaceImportSource(..)
            | Edit::CancelImport(_)
            | Edit::Move(..)
            | Edit::Mirror(..)
            | Edit::Transfer(_) => Err(grant.forbidden("change the whole pool")),
        }
    }

    /// The message names no volume, because anyone can guess an item's number.
    fn check_trash_item(&self, grant: &Grant, id: u64, new_name: Option<&String>) -> PoolResult {
        let Some(item) = self.trash.get(&id) else { return Ok(()) };
        if !grant.covers(self.trash_owner(item)) {
            return Err(grant.forbidden(&format!("use item {id} of the trash")));
        }

        grant.check("volume", new_name.filter(|_| item.is_volume()))
    }

    fn check_group(&self, grant: &Grant, name: &String) -> PoolResult {
        grant.check("protection group", [name])?;

        if self.groups.get(name).is_some_and(|group| !group.volumes.iter().all(|volume| grant.covers(volume)))
        {
            return Err(grant.forbidden(&format!("use protection group {name}, which has other volumes")));
        }

        Ok(())
    }

    fn check_group_edit(&self, grant: &Grant, name: &String, edit: &GroupEdit) -> PoolResult {
        self.check_group(grant, name)?;

        match edit {
            GroupEdit::Create(volumes) => grant.check("volume", volumes),
            GroupEdit::Update(_) if self.is_mirrored_group(name) => Err(grant.forbidden("use mirrors")),
            GroupEdit::Update(update) => {
                grant.check("volume", update.add_volumes.iter().chain(&update.remove_volumes))
            }
            GroupEdit::Follow(Follower::Schedule(schedule)) => self.check_schedule(grant, schedule),
            GroupEdit::Follow(Follower::Mirror(_)) => Err(grant.forbidden("use mirrors")),
            GroupEdit::Snapshot(_) | GroupEdit::Rollback(_) | GroupEdit::Delete => Ok(()),
        }
    }

    /// Checks hosts and groups, and the members of the groups.
    fn check_hosts(&self, grant: &Grant, names: &[String]) -> PoolResult {
        grant.check("host or group", names)?;

        for name in names {
            if self.members(name).iter().any(|(member, _)| !grant.covers(member)) {
                return Err(grant.forbidden(&format!("use group {name}, which has other members")));
            }
        }

        Ok(())
    }

    fn check_schedule(&self, grant: &Grant, name: &String) -> PoolResult {
        grant.check("schedule", [name])?;

        if self.schedules.get(name).is_some_and(|old| !old.volumes.iter().all(|volume| grant.covers(volume)))
        {
            return Err(grant.forbidden(&format!("change schedule {name}, which has other volumes")));
        }

        Ok(())
    }

    fn check_access_edit(&self, grant: &Grant, edit: &AccessEdit) -> PoolResult {
        match edit {
            // This either fails or changes nothing.
            AccessEdit::CreateHost(name, _) if self.hosts.contains_key(name) => grant.check("host", [name]),
            AccessEdit::CreateHost(name, host) => {
                self.check_host_change(grant, name, &Vec::from_iter(host.groups.clone()))?;
                self.check_new_initiators(grant, name, &Vec::from_iter(host.initiators.clone()))
            }
            AccessEdit::UpdateHost(name, update) => {
                self.check_host_change(grant, name, &update.add_groups)?;
                self.check_new_initiators(grant, name, &update.add_initiators)
            }
            AccessEdit::DeleteHost(name) => self.check_host_change(grant, name, &[]),
            AccessEdit::CreateToken(..)
            | AccessEdit::CreateScopedToken(..)
            | AccessEdit::CreateTokenWithTerms(..)
            | AccessEdit::Adopt
            | AccessEdit::Follow(_)
            | AccessEdit::DeleteToken(_) => Err(grant.forbidden("change tokens")),
        }
    }

    /// Whoever can change a host can log in as that host, so it must not see any volume outside the prefix.
    fn check_host_change(&self, grant: &Grant, name: &String, new_groups: &[String]) -> PoolResult {
        let mut host = self.hosts.get(name).cloned().unwrap_or_default();
        host.groups.extend(new_groups.iter().cloned());

        grant.check("host", [name])?;
        self.check_hosts(grant, &Vec::from_iter(host.groups.clone()))?;

        if self.volumes_of(name, &host).any(|(volume, _)| !grant.covers(volume)) {
            return Err(grant.forbidden(&format!("change host {name}, which would see other volumes")));
        }

        Ok(())
    }

    /// The owner of an initiator can release its stale LUNs, which protect the volumes that get those numbers next.
    fn check_new_initiators(&self, grant: &Grant, host: &str, initiators: &[String]) -> PoolResult {
        for initiator in initiators.iter().map(|name| name.to_ascii_lowercase()) {
            let Some(bindings) = self.bindings.get(&initiator).filter(|_| self.host_of(&initiator).is_none())
            else {
                continue;
            };

            let mut others = self.volumes.iter().filter(|(name, _)| !grant.covers(name));
            if others.any(|(_, volume)| bindings.values().any(|bound| bound.volume == Some(volume.id))) {
                return Err(grant.forbidden(&format!(
                    "give {initiator} to host {host} while it has stale LUNs of other volumes; see `plinth host release-luns`"
                )));
            }
        }

        Ok(())
    }
}
