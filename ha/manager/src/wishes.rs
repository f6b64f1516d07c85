//! Validates administrative requests and converts them to group messages.

use std::collections::BTreeSet;

use base::NodeId;
use ha_conf::rm::{Role, Score, Service};
use ha_services::{Candidate, Instance, Move, Presence, State, explain, plan};

use crate::acts::Refused;
use crate::agreed::{Absence, Agreed};
use crate::api::{Refusal, Wish, no_node, no_service};
use crate::catalog::Catalog;
use crate::view::{Moment, Signs, View};
use crate::wire::{BATCH_BYTES_MAX, Change, Message};

pub(crate) struct Judge<'a> {
    pub agreed: &'a Agreed,
    pub catalog: &'a Catalog,
    pub signs: &'a Signs,
    pub at: Moment,
}

fn no<T>(refusal: Refusal, words: String) -> Result<T, Refused> {
    Err(Refused { refusal, words })
}

impl Catalog {
    /// Returns the resources that `name` refers to.
    pub(crate) fn named(&self, name: &str) -> Result<std::ops::Range<usize>, Refused> {
        let direct = self.resource(name).map(|at| at..at + 1);
        self.rm.named(name).or(direct).ok_or_else(|| {
            let why = self.mistake.iter().map(|mistake| format!("; cluster.conf has a mistake: {mistake}"));
            Refused {
                refusal: Refusal::UnknownService,
                words: no_service(&self.rm, name) + &why.collect::<String>(),
            }
        })
    }

    pub(crate) fn service_named(&self, name: &str) -> Result<usize, Refused> {
        Ok(self.rm.resources[self.named(name)?.start].service)
    }

    pub(crate) fn node_named(&self, name: &str) -> Result<NodeId, Refused> {
        let id = self.rm.host(name).map(|host| self.rm.hosts[host].id);
        id.ok_or_else(|| Refused { refusal: Refusal::UnknownNode, words: no_node(&self.rm, name) })
    }
}

impl Judge<'_> {
    /// Validates a request, and returns the change and the service that it affects.
    pub fn change(&self, wish: &Wish) -> Result<(Change, Option<usize>), Refused> {
        let catalog = self.catalog;
        let name = match wish {
            Wish::Enable { service, .. }
            | Wish::Disable { service }
            | Wish::Stop { service }
            | Wish::Move { service, .. }
            | Wish::Restart { resource: service }
            | Wish::Freeze { service }
            | Wish::Unfreeze { service } => service,
            Wish::Cleanup { resource, node } => {
                let resources = resource.as_ref().map(|name| catalog.named(name)).transpose()?;
                let service = resources.as_ref().map(|all| catalog.rm.resources[all.start].service);
                let node = node.as_ref().map(|name| catalog.node_named(name)).transpose()?;
                return Ok((
                    Change::Cleanup { resources: resources.map(|all| self.names(all)), node },
                    service,
                ));
            }
            Wish::Lock | Wish::Unlock => return Ok((Change::Lock(*wish == Wish::Lock), None)),
            Wish::Halt | Wish::Resume => return Ok((Change::Halt(*wish == Wish::Halt), None)),
            Wish::Release { node: name } => {
                let node = catalog.node_named(name)?;
                if !matches!(self.agreed.absent.get(&node), Some(Absence::Detached { .. })) {
                    return no(Refusal::Impossible, format!("{name} is not detached"));
                }
                return Ok((Change::Release(node), None));
            }
        };
        let index = catalog.service_named(name)?;
        Ok((self.of_service(wish, index)?, Some(index)))
    }

    fn names(&self, resources: std::ops::Range<usize>) -> Vec<String> {
        self.catalog.rm.resources[resources].iter().map(|resource| resource.name.clone()).collect()
    }

    fn of_service(&self, wish: &Wish, index: usize) -> Result<Change, Refused> {
        let (kept, of) = (&self.agreed.kept, &self.catalog.rm.services[index]);
        let (service, resources) = (of.name.clone(), self.names(of.resources.clone()));
        let is_new = !kept.enabled.contains_key(&service) && !kept.frozen.contains(&service);
        let bytes: usize = kept.enabled.keys().chain(&kept.frozen).map(|name| name.len() + 4).sum();
        if is_new && bytes > BATCH_BYTES_MAX {
            let words =
                "too many services are enabled, disabled or frozen by hand: use autostart or target-role";
            return no(Refusal::Impossible, words.into());
        }
        if let Wish::Freeze { .. } | Wish::Unfreeze { .. } = wish {
            return Ok(Change::Freeze { service, is_frozen: matches!(wish, Wish::Freeze { .. }) });
        }
        if kept.frozen.contains(&service) {
            return no(Refusal::Frozen, format!("{service} is frozen; `clusvcadm -U` ends that"));
        }
        match wish {
            Wish::Disable { .. } => return Ok(Change::Disable { service }),
            Wish::Stop { .. } => return Ok(Change::Stop { service }),
            _ if kept.locked => {
                return no(Refusal::Locked, "services are locked; `clusvcadm -u` ends that".into());
            }
            _ if self.agreed.members.iter().all(|member| member.is_halted) => {
                return no(Refusal::Locked, "services are halted; `plinth service resume` ends that".into());
            }
            _ => {}
        }
        let view = View::of(self.agreed, self.catalog, self.signs, self.at);
        if let Some((&node, _)) = view.state.nodes.iter().find(|(_, is)| **is == Presence::Lost) {
            return no(Refusal::Pending, format!("{} is not fenced yet", self.catalog.node_name(node)));
        }
        let owners = self.owners(of, &view.state);
        match wish {
            Wish::Enable { node, .. } => {
                let is_off =
                    kept.enabled.get(&service) == Some(&false) || view.state.stopped.contains(&service);
                let is_whole = resources.iter().all(|name| {
                    view.state.running.iter().any(|(one, run)| one.resource == *name && run.failed.is_none())
                });
                if is_whole && !is_off {
                    return no(Refusal::Running, format!("{service} is already running"));
                }
                Ok(Change::Enable { service, resources, to: self.member(node.as_deref())? })
            }
            Wish::Move { node, .. } => {
                self.journey(index, &owners, self.member(node.as_deref())?, &view.state)
            }
            Wish::Restart { resource } if !owners.is_empty() => {
                let resource = self.catalog.rm.resources[self.catalog.named(resource)?.start].name.clone();
                let is_held = |one: &Instance| {
                    one.resource == resource
                        && (self.catalog.is_unmanaged(&resource, one.node)
                            || self.agreed.member(one.node).is_none())
                };
                if view.state.running.keys().any(is_held) {
                    return no(
                        Refusal::Impossible,
                        format!("{resource} is unmanaged, in maintenance, or on a node that is detached"),
                    );
                }
                let stays = owners.first().copied().filter(|_| owners.len() == 1);
                Ok(Change::Restart { service, resource, stays })
            }
            _ => no(Refusal::NotRunning, format!("{service} is not currently running")),
        }
    }

    fn member(&self, name: Option<&str>) -> Result<Option<NodeId>, Refused> {
        let Some(name) = name else { return Ok(None) };
        let node = self.catalog.node_named(name)?;
        match self.agreed.member(node) {
            Some(_) => Ok(Some(node)),
            None => no(Refusal::UnknownNode, format!("{name} is not in the cluster")),
        }
    }

    /// Returns the nodes on which the service runs or, if it is promotable, is promoted.
    fn owners(&self, service: &Service, state: &State) -> BTreeSet<NodeId> {
        let is_promotable = service.clone.is_some_and(|clone| clone.promoted_max.is_some());
        let (root, role) = (
            &self.catalog.rm.resources[service.resources.start].name,
            if is_promotable { Role::Promoted } else { Role::Started },
        );
        state
            .running
            .iter()
            .filter(|(one, run)| one.resource == *root && run.role >= role)
            .map(|(one, _)| one.node)
            .collect()
    }

    /// Validates a move by simulating it, so that nothing is stopped for a move that cannot succeed.
    fn journey(
        &self,
        index: usize,
        owners: &BTreeSet<NodeId>,
        to: Option<NodeId>,
        state: &State,
    ) -> Result<Change, Refused> {
        let (catalog, service) = (self.catalog, &self.catalog.rm.services[index]);
        let name = &service.name;
        if let Some(to) = to.filter(|to| owners.contains(to)) {
            return no(Refusal::Running, format!("{name} is already running on {}", catalog.node_name(to)));
        }
        if owners.is_empty() && !state.stopped.contains(name) {
            return no(Refusal::NotRunning, format!("{name} is not currently running"));
        }
        if owners.len() > 1 {
            return no(
                Refusal::Impossible,
                format!("{name} is on {} nodes: ban it from the one that it is to leave", owners.len()),
            );
        }
        let change =
            Change::Move { service: name.clone(), wish: Move { to, from: owners.iter().copied().collect() } };
        let after = with(self.agreed, &change);
        let View { rm, mut state, .. } = View::of(&after, catalog, self.signs, self.at);
        let told = explain(&rm, &state, index);
        state.carry_out(&plan(&rm, &state));
        let reached = self.owners(service, &state);
        if to.map_or_else(|| reached.difference(owners).next().is_some(), |to| reached.contains(&to)) {
            state.moves.remove(name);
            state.carry_out(&plan(&rm, &state));
            if service.tree.is_none() && self.owners(service, &state) == *owners {
                let words = format!(
                    "{name} would come back at once, by its scores (`plinth service explain {name}`): ban it, or give it more stickiness"
                );
                return no(Refusal::Impossible, words);
            }
            return Ok(change);
        }
        let is_meant = |node: &str| match to {
            Some(to) => catalog.node_name(to) == node,
            None => owners.iter().all(|&owner| catalog.node_name(owner) != node),
        };
        let promoting = told.promotion.iter().map(|one| &one.node).collect::<Vec<_>>();
        let candidates =
            told.nodes.iter().filter(|one| !promoting.contains(&&one.node)).chain(&told.promotion);
        let why = |one: &Candidate| {
            let against = one.terms.iter().find(|term| term.counted && term.score < Score::ZERO);
            format!("; {}: {}", one.node, against.map_or(&one.verdict, |term| &term.why))
        };
        let whys = candidates.filter(|one| is_meant(&one.node)).map(why);
        no(
            Refusal::Impossible,
            format!("{name} cannot move, and is left where it is{}", whys.collect::<String>()),
        )
    }
}

/// Returns the state after `change`, assuming that the probes that it triggers find nothing new.
pub(crate) fn with(agreed: &Agreed, change: &Change) -> Agreed {
    let mut after = agreed.clone();
    if let Some(from) = agreed.coordinator() {
        after.hear(from, 0, &Message::Wish { ticket: 0, change: change.clone() });
    }
    after.members.clone_from(&agreed.members);
    after
}
