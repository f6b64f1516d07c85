//! Every attribute that `rm` accepts changes the model, or is reported as having no effect.

use ha_conf::draft::Draft;
use ha_conf::rm::{self, ParsedRm, ResourceType};
use ha_kit::services::cluster;

/// Contains each element once, on its own line. At the end are the resources that constraints can refer to.
const RM: &str = r#"<rm>
<node name="n1"/>
<op-defaults/>
<failoverdomains>
<failoverdomain name="d" ordered="1">
<failoverdomainnode name="n1" priority="7"/>
</failoverdomain></failoverdomains>
<service name="s"><script name="x" file="/x">
<action name="status"/>
</script></service>
<primitive id="p" agent="ocf:x:y">
<op name="monitor"/>
</primitive>
<clone id="c" promotable="1">
<group id="g">
<primitive id="a" agent="ocf:x:y"/></group></clone>
<location rsc="m" node="n1" score="7"/>
<colocation rsc="m" with-rsc="w" score="7"/>
<order first="m" then="w"/>
<master id="m"><primitive id="b" agent="ocf:x:y"/></master><master id="w" interleave="1"><primitive id="e" agent="ocf:x:y"/></master>
<primitive id="q" agent="ocf:x:y"/>
</rm>"#;
const ELEMENTS: &str = "rm node op-defaults failoverdomain failoverdomainnode action primitive op clone group location colocation order";
const VALUES: &str =
    "0 1 2 z q n2 Stopped Promoted promote start freeze Optional fence ocf:x:z soft relocate d";
/// Labels, and limits whose only valid value is the default.
const INERT_ATTRIBUTES: &[&str] =
    &["id", "description", "promoted-node-max", "master-node-max", "node-health-strategy"];

/// Reads [`RM`] with one attribute of the first `element` set to `value`.
fn read_with(element: &str, name: &str, value: &str) -> Result<ParsedRm, Vec<ha_conf::Diagnostic>> {
    let start =
        [" ", ">", "/"].iter().filter_map(|next| RM.find(&format!("<{element}{next}"))).min().unwrap();
    let (before, rest) = RM.split_at(start + 1 + element.len());
    let (attributes, after) = rest.split_at(rest.find('>').unwrap());
    let mut attributes = attributes.to_owned();

    if let Some(at) = attributes.find(&format!(" {name}=\"")) {
        let end = attributes[at..].match_indices('"').nth(1).unwrap().0;
        attributes.replace_range(at..=at + end, "");
    }

    rm::read(&cluster(2, &format!("{before} {name}=\"{value}\"{attributes}{after}")))
}

/// Returns the attributes that `element` accepts, which the parser lists when it rejects an unknown one.
fn accepted_attributes(element: &str) -> Vec<String> {
    let problems = read_with(element, "zzzzzzzzzzzz", "1").unwrap_err();
    let (_, list) = problems[0].message.split_once("; it has ").unwrap();
    list.replace(" and ", ", ").split(", ").map(str::to_owned).collect()
}

#[test]
fn every_accepted_attribute_is_read_or_reported() {
    let base = rm::read(&cluster(2, RM)).unwrap();
    for element in ELEMENTS.split(' ') {
        let mut names = accepted_attributes(element);
        names.extend(rm::properties().filter(|_| element == "rm").map(str::to_owned));

        for name in names.iter().filter(|name| !INERT_ATTRIBUTES.contains(&name.as_str())) {
            let differs = |value| read_with(element, name, value).is_ok_and(|parsed| parsed != base);
            // Some properties may only state how Plinth behaves anyway.
            let is_accepted = |value: &&str| read_with(element, name, value).is_ok();
            let is_fixed = ["true", "false", "none"].into_iter().filter(is_accepted).count() == 1;

            // A `node` element with only a name has no effect, whichever node it names.
            assert!(
                VALUES.split(' ').any(differs) || is_fixed || (element, &**name) == ("node", "name"),
                "{element} ignores {name}"
            );
        }
    }
}

#[test]
fn every_attribute_of_a_service_is_read_reported_or_passed_on() {
    // All attributes are parameters of the root resource too, so ignore the resources when comparing.
    let effect = |parsed: ParsedRm| (parsed.rm.services, parsed.rm.orders, parsed.notes);
    let base = effect(rm::read(&cluster(2, RM)).unwrap());

    // rgmanager's NFS agents inherit `nfslock`; docs/reference/resource-agents.md lists both. `depend_mode` only qualifies `depend`.
    let passed_on = ["nfslock", "nfs_client_cache", "depend_mode"];
    for name in ResourceType::of("service").attributes().filter(|name| !passed_on.contains(name)) {
        let differs = |value| read_with("service", name, value).is_ok_and(|parsed| effect(parsed) != base);
        assert!(VALUES.split(' ').any(differs), "service ignores {name}");
    }
}

#[test]
fn third_party_element_is_skipped_but_a_misspelled_one_is_an_error() {
    let text = |element: &str| cluster(2, &format!(r#"<rm>{element}<service name="web"/></rm>"#));
    let foreign = text(r#"<pvevm vmid="100" password="SECRET"/>"#);
    let outline = Draft::open(&foreign).unwrap().outline().unwrap();
    for parsed in [&foreign, &outline].map(|text| rm::read(text).unwrap()) {
        assert_eq!(
            (parsed.rm.services.len(), parsed.rm.third_party_resources.len(), parsed.warnings.len()),
            (1, 1, 1)
        );
    }

    assert!(!outline.contains("SECRET"));
    for element in [
        r#"<servcie name="db"/>"#,
        r#"<rsc_location id="l" rsc="web" node="n1"/>"#,
        r#"<constraints id="c"><order first="a" then="b"/></constraints>"#,
    ] {
        assert!(rm::read(&text(element)).is_err(), "{element}");
    }
}
