//! Edits location, colocation and order constraints, which are identified by ID.

use std::collections::BTreeSet;

use super::{Draft, Element};

/// The attributes with which constraints refer to resources.
const REFERENCE_ATTRIBUTES: [&str; 4] = ["rsc", "with-rsc", "first", "then"];

/// Whether `element` is a location, colocation or order constraint.
pub fn is_constraint(element: &Element) -> bool {
    matches!(element.tag(), "location" | "colocation" | "order")
}

/// Returns the resources that a constraint refers to.
pub fn referenced_resources(constraint: &Element) -> impl Iterator<Item = &str> {
    REFERENCE_ATTRIBUTES.iter().filter_map(|name| constraint.get(name))
}

/// Returns the ID that pcs would generate for this constraint.
pub fn constraint_id(constraint: &Element) -> String {
    let parts = match constraint.tag() {
        "location" => ["rsc", "node", "score"],
        "colocation" => ["rsc", "with-rsc", "score"],
        _ => ["first", "then", "kind"],
    };
    let [first, second, qualifier] = parts.map(|name| constraint.get(name).unwrap_or("mandatory"));
    let id = format!("{}-{first}-{second}-{qualifier}", constraint.tag());
    id.chars().filter(|c| c.is_ascii_alphanumeric() || "_-.".contains(*c)).collect()
}

impl Draft {
    /// Returns all constraints with their IDs. A constraint without an explicit ID gets one from [`constraint_id`].
    pub fn constraints(&self) -> Vec<(String, &Element)> {
        let all = || self.rm().children().filter(|child| is_constraint(child));
        let mut used: BTreeSet<String> = all().map(|constraint| constraint.id().to_owned()).collect();
        let mut id = |constraint: &Element| match constraint.get("id") {
            Some(id) => id.to_owned(),
            None => {
                let base_id = constraint_id(constraint);
                let mut ids = std::iter::once(base_id.clone()).chain((1..).map(|n| format!("{base_id}-{n}")));
                ids.find(|id| used.insert(id.clone())).unwrap_or_default()
            }
        };
        all().map(|constraint| (id(constraint), constraint)).collect()
    }

    /// Replaces the constraint that has the same ID, or appends `new` if there is none.
    pub fn set_constraint(&mut self, new: Element) {
        let at = self.constraints().iter().position(|(id, _)| id == new.id());
        let rm = self.rm_mut();
        let Some(at) = at else { return rm.push(new) };
        if let Some(old) =
            rm.children_mut().filter(|child| is_constraint(child)).nth(at).filter(|old| **old != new)
        {
            *old = new;
        }
    }

    /// Removes the constraints for which `should_remove` returns true, and returns their IDs.
    pub fn remove_constraints(&mut self, should_remove: impl Fn(&str, &Element) -> bool) -> Vec<String> {
        let removed_ids: Vec<Option<String>> = self
            .constraints()
            .into_iter()
            .map(|(id, constraint)| should_remove(&id, constraint).then_some(id))
            .collect();
        if removed_ids.iter().any(Option::is_some) {
            let mut next = removed_ids.iter();
            self.rm_mut()
                .remove_children(|child| is_constraint(child) && next.next().is_some_and(Option::is_some));
        }
        removed_ids.into_iter().flatten().collect()
    }

    pub(super) fn remove_constraints_of(&mut self, resources: &[String]) -> Vec<String> {
        self.remove_constraints(|_, constraint| {
            referenced_resources(constraint).any(|id| resources.iter().any(|removed| removed == id))
        })
    }

    /// Makes the constraints that refer to resource `old` refer to `new` instead.
    pub fn retarget(&mut self, old: &str, new: &str) {
        for constraint in self.rm_mut().children_mut().filter(|child| is_constraint(child)) {
            for name in REFERENCE_ATTRIBUTES {
                if constraint.get(name) == Some(old) {
                    constraint.set(name, new);
                }
            }
        }
    }
}
