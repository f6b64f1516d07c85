//! `events2 --full`: repeats all properties and counters of an object in each of its events, with the fields that DRBD 9 added.
//!
//! The daemon's events list only what has changed. The tracker accumulates them, so that no intermediate state is lost.

use std::collections::BTreeMap;

use replicator_engine::api::{EventLine, ResourceStatus};
use replicator_engine::show;

/// The keys that identify an object.
const IDENTITY_KEYS: [&str; 5] = ["name", "peer-node-id", "conn-name", "volume", "minor"];

/// An object's kind and identifying fields, such as `device name:r0 volume:0 minor:0`.
type ObjectName = String;

#[derive(Debug, Default)]
struct TrackedObject {
    resource: String,
    /// The identifying fields and the properties, in the order in which they first appeared.
    fields: Vec<(String, String)>,
    statistics: String,
    /// The fields of the last event that was printed.
    reported: String,
}

impl TrackedObject {
    fn field(&self, key: &str) -> &str {
        self.fields.iter().find(|(other, _)| other == key).map_or("", |(_, value)| value)
    }

    fn set(&mut self, key: &str, value: &str) {
        match self.fields.iter_mut().find(|(other, _)| other == key) {
            Some((_, old)) => value.clone_into(old),
            None => self.fields.push((key.to_owned(), value.to_owned())),
        }
    }
}

/// An event line, split into its parts.
struct ParsedEvent<'e> {
    verb: &'e str,
    object: ObjectName,
    fields: Vec<(&'e str, &'e str)>,
}

impl ParsedEvent<'_> {
    fn of(event: &EventLine) -> ParsedEvent<'_> {
        let mut words = event.text.split(' ');
        let verb = words.next().unwrap_or_default();
        let mut object = words.next().unwrap_or_default().to_owned();
        let fields: Vec<_> = words.filter_map(|word| word.split_once(':')).collect();
        for (key, value) in fields.iter().filter(|(key, _)| IDENTITY_KEYS.contains(key)) {
            object.extend([" ", key, ":", value]);
        }

        ParsedEvent { verb, object, fields }
    }
}

/// The last known state of all objects.
#[derive(Debug, Default)]
pub(super) struct EventTracker {
    objects: BTreeMap<ObjectName, TrackedObject>,
}

impl EventTracker {
    /// Applies the daemon's `events`, and returns their complete form. `view` provides the fields that events lack.
    pub fn expand(&mut self, events: &[EventLine], view: &[ResourceStatus]) -> Vec<EventLine> {
        // The resource's derived fields depend on objects that a listing of the state reports later.
        for event in events.iter().filter(|event| event.text.starts_with("exists ")) {
            self.record(event, view);
        }

        let mut expanded = Vec::new();
        for event in events {
            let ParsedEvent { verb, object, .. } = ParsedEvent::of(event);
            match verb {
                "exists" | "create" | "change" => {
                    self.record(event, view);
                    expanded.extend(self.report(verb, &object, event.at_us));
                }
                "destroy" => {
                    self.objects.remove(&object);
                    expanded.push(event.clone());
                }
                _ => expanded.push(event.clone()),
            }

            expanded.extend(self.report("change", &format!("resource name:{}", event.resource), event.at_us));
        }

        expanded
    }

    /// Updates the counters from `view`, and returns an event for each object that has changed.
    pub fn refresh(&mut self, view: &[ResourceStatus], at_us: u64) -> Vec<EventLine> {
        let mut changes = Vec::new();

        // In reverse, because a resource's derived fields depend on its other objects.
        for current in view.iter().flat_map(|resource| show::exists(resource, at_us).into_iter().rev()) {
            let name = ParsedEvent::of(&current).object;

            // States come only from events, so that they stay in order.
            let Some(object) = self.objects.get_mut(&name) else { continue };
            object.statistics = current.statistics;
            add_drbd9_fields(&name, object, view);
            changes.extend(self.report("change", &name, at_us));
        }

        changes
    }

    fn record(&mut self, event: &EventLine, view: &[ResourceStatus]) {
        let ParsedEvent { object: name, fields, .. } = ParsedEvent::of(event);
        let object = self.objects.entry(name.clone()).or_default();
        object.resource.clone_from(&event.resource);

        for (key, value) in fields {
            object.set(key, value);
        }

        object.statistics.clone_from(&event.statistics);
        add_drbd9_fields(&name, object, view);
    }

    /// Returns the object's event, unless it is a change that repeats the last event.
    fn report(&mut self, verb: &str, name: &str, at_us: u64) -> Option<EventLine> {
        let kind = name.split(' ').next()?;
        let object = self.objects.get(name)?;
        let mut fields: String =
            object.fields.iter().flat_map(|(key, value)| [" ", key, ":", value]).collect();

        fields += &object.statistics;
        if kind == "resource" {
            fields += &self.promotion_fields(object);
        }

        let object =
            self.objects.get_mut(name).filter(|object| verb != "change" || object.reported != fields)?;
        let text = format!("{verb} {kind}{fields}");
        object.reported = fields;

        Some(EventLine { at_us, resource: object.resource.clone(), text, statistics: String::new() })
    }

    /// The objects of one kind that belong to `resource`.
    fn parts<'t>(&'t self, kind: &str, resource: &str) -> impl Iterator<Item = &'t TrackedObject> + use<'t> {
        let prefix = format!("{kind} name:{resource} ");
        self.objects
            .range(prefix.clone()..)
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .map(|(_, part)| part)
    }

    /// `may_promote` and `promotion_score`, on DRBD 9's scale.
    fn promotion_fields(&self, resource: &TrackedObject) -> String {
        let parts = |kind| self.parts(kind, &resource.resource);
        let is_current = |object: &TrackedObject, key| object.field(key) == "UpToDate";
        let copies = |device: &TrackedObject| {
            let peers = parts("peer-device").filter(|peer| peer.field("volume") == device.field("volume"));
            let count = usize::from(is_current(device, "disk"))
                + peers.filter(|peer| is_current(peer, "peer-disk")).count();
            if device.field("quorum") == "no" { 0 } else { count }
        };

        let fewest_copies = parts("device").map(copies).min().unwrap_or(0);
        if fewest_copies == 0 {
            return " may_promote:no promotion_score:0".into();
        }

        let has_disks = parts("device")
            .all(|device| matches!(device.field("disk"), "UpToDate" | "Consistent" | "Inconsistent"));
        let current_disks = parts("device").filter(|device| is_current(device, "disk")).count().min(99);
        let score = usize::from(has_disks) * 10_000 + current_disks * 100 + fewest_copies;
        let has_primary = parts("connection").chain([resource]).any(|node| node.field("role") == "Primary");

        format!(" may_promote:{} promotion_score:{score}", if has_primary { "no" } else { "yes" })
    }
}

fn add_drbd9_fields(name: &str, object: &mut TrackedObject, view: &[ResourceStatus]) {
    if name.starts_with("peer-device ") {
        object.set("peer-client", "no");
    } else if name.starts_with("device ") {
        let resource = view.iter().find(|resource| resource.name == object.resource);
        let mut volumes = resource.iter().flat_map(|resource| &resource.volumes);
        let volume = volumes.find(|volume| volume.minor.to_string() == object.field("minor"));
        let disk =
            volume.and_then(|volume| volume.disk.as_deref()).filter(|_| object.field("disk") != "Diskless");

        object.set("backing_dev", disk.unwrap_or("none"));
        object.set("client", "no");
        object
            .set("quorum", if resource.is_some_and(|resource| resource.lacks_quorum) { "no" } else { "yes" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(tracker: &mut EventTracker, lines: &[&str]) -> Vec<String> {
        let event = |text: &&str| EventLine {
            at_us: 0,
            resource: "r0".into(),
            text: (*text).into(),
            statistics: if text.contains(" device ") { " read:1".into() } else { String::new() },
        };

        let events: Vec<_> = lines.iter().map(event).collect();
        tracker.expand(&events, &[]).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn changes_repeat_all_fields_and_update_the_promotion_score() {
        let mut tracker = EventTracker::default();
        let listing = expand(
            &mut tracker,
            &[
                "exists resource name:r0 role:Secondary suspended:no",
                "exists connection name:r0 peer-node-id:0 conn-name:peer connection:Connected role:Primary",
                "exists device name:r0 volume:0 minor:3 disk:UpToDate",
                "exists peer-device name:r0 peer-node-id:0 conn-name:peer volume:0 replication:Established peer-disk:UpToDate",
            ],
        );

        assert_eq!(listing.len(), 4);
        assert_eq!(
            listing[0],
            "exists resource name:r0 role:Secondary suspended:no may_promote:no promotion_score:10102"
        );
        assert_eq!(
            listing[2],
            "exists device name:r0 volume:0 minor:3 disk:UpToDate backing_dev:none client:no quorum:yes read:1"
        );
        assert_eq!(
            expand(&mut tracker, &["change connection name:r0 peer-node-id:0 conn-name:peer role:Secondary"]),
            [
                "change connection name:r0 peer-node-id:0 conn-name:peer connection:Connected role:Secondary",
                "change resource name:r0 role:Secondary suspended:no may_promote:yes promotion_score:10102",
            ]
        );

        let destroy = "destroy peer-device name:r0 peer-node-id:0 conn-name:peer volume:0";
        assert_eq!(
            expand(&mut tracker, &[destroy]),
            [
                destroy,
                "change resource name:r0 role:Secondary suspended:no may_promote:yes promotion_score:10101"
            ]
        );

        let outdated = expand(&mut tracker, &["change device name:r0 volume:0 minor:3 disk:Outdated"]);
        assert_eq!(
            outdated[1],
            "change resource name:r0 role:Secondary suspended:no may_promote:no promotion_score:0"
        );
    }
}
