//! Primitives, groups and clones come, go, and are put into each other.

use super::constraints::is_constraint;
use super::{Draft, Element};
use crate::rm::{CLONE, PROMOTABLE};

/// Where in a group new members go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beside<'a> {
    /// Behind all others.
    End,
    /// Before this member.
    Before(&'a str),
    /// Behind this one.
    After(&'a str),
}

/// Whether it is a primitive, a group or a clone.
pub fn is_resource(element: &Element) -> bool {
    matches!(element.tag(), "primitive" | "group") || is_clone(element)
}

/// Whether it is a clone, by either name.
pub fn is_clone(element: &Element) -> bool {
    matches!(element.tag(), "clone" | "master")
}

/// Whether a meta attribute is one that only clones have.
pub fn is_clone_attribute(name: &str) -> bool {
    CLONE.contains(&name) || PROMOTABLE.contains(&name)
}

/// The resources in `element`, each before those that are in it.
pub fn within(element: &Element) -> Vec<&Element> {
    let own = element.children().filter(|child| is_resource(child));
    own.flat_map(|child| std::iter::once(child).chain(within(child))).collect()
}

fn is(element: &Element, id: &str) -> bool {
    is_resource(element) && element.id() == id
}

fn holds(element: &Element, id: &str) -> bool {
    is_resource(element) && (element.id() == id || element.children().any(|child| holds(child, id)))
}

fn find_mut<'a>(element: &'a mut Element, id: &str) -> Option<&'a mut Element> {
    let next = element.children_mut().find(|child| holds(child, id))?;
    if next.id() == id { Some(next) } else { find_mut(next, id) }
}

/// Takes a resource out of `element`, and the groups and clones that it leaves empty; the ids of these come into `emptied`.
fn extract(element: &mut Element, id: &str, emptied: &mut Vec<String>) -> Option<Element> {
    if let Some(taken) = element.take(|child| is(child, id)).pop() {
        return Some(taken);
    }
    let around = element.children_mut().find(|child| holds(child, id))?;
    let taken = extract(around, id, emptied);
    if !around.children().any(is_resource) {
        let empty = around.id().to_owned();
        element.take(|child| is(child, &empty));
        emptied.push(empty);
    }
    taken
}

fn missing(id: &str) -> String {
    format!("Resource '{id}' does not exist")
}

impl Draft {
    /// The resource `id` behind those that it is in, the outermost first; nothing where it is not there.
    pub fn way_to(&self, id: &str) -> Vec<&Element> {
        let (mut way, mut at) = (Vec::new(), self.rm());
        while let Some(next) = at.children().find(|child| holds(child, id)) {
            way.push(next);
            if next.id() == id {
                break;
            }
            at = next;
        }
        way
    }

    /// A primitive, group or clone.
    pub fn resource(&self, id: &str) -> Option<&Element> {
        self.way_to(id).pop()
    }

    /// The same, to be changed.
    pub fn resource_mut(&mut self, id: &str) -> Result<&mut Element, String> {
        self.resource(id).ok_or_else(|| missing(id))?;
        find_mut(self.rm_mut(), id).ok_or_else(|| missing(id))
    }

    /// The group or clone that it is in.
    pub fn parent(&self, id: &str) -> Option<&Element> {
        self.way_to(id).into_iter().nth_back(1)
    }

    /// The clone that it is, or is in.
    pub fn clone_of(&self, id: &str) -> Option<&Element> {
        self.way_to(id).into_iter().find(|element| is_clone(element))
    }

    /// Whether one of rgmanager's services has that name, with its kind before it or without.
    pub fn has_tree(&self, name: &str) -> bool {
        self.rm().children().filter(|child| matches!(child.tag(), "service" | "vm")).any(|tree| {
            let own = tree.get("name").unwrap_or(tree.text("ref"));
            name == own || name.split_once(':') == Some((tree.tag(), own))
        })
    }

    /// Whether a resource, service, constraint or fence device has that name.
    pub fn is_used(&self, id: &str) -> bool {
        self.resource(id).is_some()
            || self.has_tree(id)
            || self.device(id).is_some()
            || self.constraints().iter().any(|(own, _)| own == id)
    }

    /// `wanted`, with a number behind it where it is used.
    pub fn free_id(&self, wanted: &str) -> String {
        let mut all = std::iter::once(wanted.to_owned()).chain((1..).map(|n| format!("{wanted}-{n}")));
        all.find(|id| !self.is_used(id)).unwrap_or_default()
    }

    /// Puts a resource behind the others, and before the constraints that follow them.
    pub fn add(&mut self, resource: Element) {
        let rm = self.rm_mut();
        let last = rm.children().enumerate().filter(|(_, child)| !is_constraint(child)).last();
        rm.insert(last.map_or(0, |(at, _)| at + 1), resource);
    }

    /// Takes a resource away with all that is in it, with what is empty without it, and with the constraints that name any of
    /// these. Gives the ids of the constraints.
    pub fn delete(&mut self, id: &str) -> Result<Vec<String>, String> {
        let mut gone = vec![id.to_owned()];
        let taken = extract(self.rm_mut(), id, &mut gone).ok_or_else(|| missing(id))?;
        gone.extend(within(&taken).iter().map(|inner| inner.id().to_owned()));
        Ok(self.remove_constraints_of(&gone))
    }

    /// Moves primitives into a group, which is made where there is none. Gives the constraints that went with groups which are
    /// empty now.
    pub fn group(&mut self, group: &str, members: &[&str], beside: Beside) -> Result<Vec<String>, String> {
        if self.resource(group).is_none() {
            self.add(Element::new("group").with("id", group));
        }
        let (mut taken, mut emptied) = (Vec::new(), Vec::new());
        // A group that gets all of its members anew is not to go meanwhile.
        self.resource_mut(group)?.push(Element::new("primitive"));
        for id in members {
            taken.push(extract(self.rm_mut(), id, &mut emptied).ok_or_else(|| missing(id))?);
        }
        let element = self.resource_mut(group)?;
        element.take(|member| is(member, ""));
        let place = |id| {
            let found = element.children().position(|member| is(member, id));
            found.ok_or_else(|| format!("'{id}' is not in the group '{group}'"))
        };
        let at = match beside {
            Beside::End => element.children().count(),
            Beside::Before(id) => place(id)?,
            Beside::After(id) => place(id)? + 1,
        };
        taken.into_iter().enumerate().for_each(|(n, member)| element.insert(at + n, member));
        if let Some(clone) = self.clone_of(group).map(|clone| clone.id().to_owned()) {
            members.iter().for_each(|id| self.retarget(id, &clone));
        }
        Ok(self.remove_constraints_of(&emptied))
    }

    /// Takes a resource out of its group or clone. Gives the constraints that went with what is empty now.
    pub fn release(&mut self, id: &str) -> Result<Vec<String>, String> {
        let mut emptied = Vec::new();
        let taken = extract(self.rm_mut(), id, &mut emptied).ok_or_else(|| missing(id))?;
        self.add(taken);
        Ok(self.remove_constraints_of(&emptied))
    }

    /// Puts `clone` around a resource. Constraints of what is in it are the clone's from now on.
    pub fn wrap(&mut self, id: &str, clone: Element) -> Result<(), String> {
        let own = clone.id().to_owned();
        let element = self.resource_mut(id)?;
        element.replace(|inner| clone.around(inner));
        let inner: Vec<String> = within(element).iter().map(|inner| inner.id().to_owned()).collect();
        inner.iter().for_each(|id| self.retarget(id, &own));
        Ok(())
    }

    /// Gives a resource another id, in its constraints too.
    pub fn rename(&mut self, id: &str, new: &str) -> Result<(), String> {
        self.resource_mut(id)?.set("id", new);
        self.retarget(id, new);
        Ok(())
    }
}
