//! Tests of parsing the `rm` section and of the resulting diagnostics.

use ha_conf::Diagnostic;
use ha_conf::draft::Draft;
use ha_conf::rm::{self, DEPTH_MAX, ParsedRm, RESOURCES_MAX, SERVICE_RESOURCES_MAX, Score};
use ha_kit::services::{ServiceMix, cluster, random};

fn read(inner: &str) -> Result<ParsedRm, Vec<Diagnostic>> {
    rm::read(&cluster(2, &format!("<rm>{inner}</rm>")))
}

fn messages(problems: &[Diagnostic]) -> Vec<String> {
    problems.iter().map(|problem| format!("{}: {}", problem.line, problem.message)).collect()
}

#[test]
fn service_children_are_ordered_by_type_and_others_by_file_order() {
    let ParsedRm { rm, .. } = read(
        r#"<service name="s"><apache name="u"/><script name="a" file="/a"><ip address="2"/><lvm name="w" vg_name="w"/></script>
           <smb name="m"/><ip address="1"/><fs name="f" mountpoint="/f" device="/d"><nfsexport name="e"/></fs>
           <lvm name="v" vg_name="v"/></service>"#,
    )
    .unwrap();

    let names = |all: Vec<usize>| {
        let own = all.into_iter().map(|index| rm.resources[index].name.rsplit(':').next().unwrap());
        own.collect::<Vec<_>>().join(" ")
    };

    assert_eq!(names(rm.services[0].start.flat()), "s v f e 1 m a 2 w u");
    assert_eq!(names(rm.services[0].stop.flat()), "u w 2 a 1 m e f v s");

    let export = rm.resources.iter().find(|resource| resource.name == "service:s/fs:f/nfsexport:e").unwrap();
    let inherited: Vec<String> =
        export.parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(inherited, ["name=e", "device=/d", "path=/f"]);
}

#[test]
fn config_errors_suggest_a_correction() {
    const A: &str = r#"<primitive id="a" agent="lsb:a"/><primitive id="b" agent="lsb:b"/>"#;

    let cases = [
        (
            r#"<service name="s" recovery="move"/>"#,
            r#"recovery is "move"; expected restart, restart-disable, relocate or disable"#,
        ),
        (
            r#"<resources><ip address="10.1"/></resources><service name="s"><ip ref="10.2"/></service>"#,
            r#"ip "10.2" is not defined in resources; did you mean 10.1?"#,
        ),
        (
            r#"<resources><ip address="1"/></resources><service name="s"><ip ref="1"/></service><service name="t"><ip ref="1"/></service>"#,
            r#"ip "1" is already in use, and must not run twice"#,
        ),
        (r#"<service name="s"><fs name="f" device="/d"/></service>"#, r#"fs requires mountpoint="...""#),
        (
            r#"<service name="s" depend="service:zzzzzzzz"/>"#,
            r#"unknown service or resource "service:zzzzzzzz""#,
        ),
        (
            r#"<primitive id="c" agent="ocf:../x:y"/>"#,
            r#"agent is "ocf:../x:y"; expected ocf:PROVIDER:NAME, lsb:NAME, systemd:NAME, service:NAME or heartbeat:NAME"#,
        ),
        (r#"<primitive id="a" agent="lsb:c"/>"#, r#"duplicate name "a": names must be unique"#),
        (
            r#"<primitive id="c" agent="lsb:c" target-roll="Stopped"/>"#,
            r#"primitive has no attribute "target-roll"; did you mean target-role?"#,
        ),
        (
            r#"<primitive id="c" agent="lsb:c"><op name="stop" on-fail="ignore"/></primitive>"#,
            r#"on-fail is "ignore"; expected fence or block, because a resource that failed to stop may still be running"#,
        ),
        (r#"<group id="g"/>"#, "group requires a primitive"),
        (r#"<location rsc="a" node="n3" score="1"/>"#, r#"unknown clusternode "n3"; did you mean n1?"#),
        (
            r#"<location rsc="a" node="n1" score="much"/>"#,
            r#"score is "much"; expected an integer, INFINITY or -INFINITY"#,
        ),
        (
            r#"<order first="a" first-action="promote" then="b"/>"#,
            r#""a" is never promoted: it is not a clone with promotable="1""#,
        ),
        (
            r#"<clone id="c"><primitive id="p" agent="lsb:p"/></clone><order first="p" then="a"/>"#,
            r#""p" is part of a clone; use the clone's id, c"#,
        ),
    ];

    for (wrong, expected) in cases {
        assert_eq!(messages(&read(&format!("{A}\n{wrong}")).unwrap_err()), [format!("3: {expected}")]);
        assert!(
            ha_conf::parse(&cluster(2, &format!("<rm>{A}{wrong}</rm>"))).is_ok(),
            "an error in rm must not invalidate the cluster configuration"
        );
    }

    let cycle = format!("{A}\n<order first=\"a\" then=\"b\"/>\n<order first=\"b\" then=\"a\"/>");
    let expected = "4: cycle of orders (line 3, 4): none of its resources can start first; remove one of these constraints";
    assert_eq!(messages(&read(&cycle).unwrap_err()), [expected]);

    let cycle = format!(
        "{A}<colocation rsc='a' with-rsc='b' score='1'/><colocation rsc='b' with-rsc='a' score='1'/>"
    );
    assert!(messages(&read(&cycle).unwrap_err())[0].starts_with("2: cycle of colocations (line 2)"));
}

#[test]
fn settings_that_rgmanager_ignores_are_accepted_and_reported() {
    let ParsedRm { notes, warnings, .. } = read(
        r#"<failoverdomains><failoverdomain name="d1" ordered="1"><failoverdomainnode name="n1" priority="1"/>
           <failoverdomainnode name="n2"/><failoverdomainnode name="gone"/></failoverdomain></failoverdomains>
           <service name="s" domain="d2" __max_failures="3"><ip address="1" monitorlink="on"/></service>"#,
    )
    .unwrap();

    assert_eq!(
        messages(&notes),
        [
            r#"3: "n2" has no priority from 1 (most preferred) to 100, so it ranks after all nodes that have one"#,
            "4: __max_failures has no effect: every failed check counts as a failure",
        ]
    );
    assert_eq!(
        messages(&warnings),
        [
            r#"3: "gone" is ignored: it is not a clusternode"#,
            r#"4: failoverdomain "d2" does not exist, so the service may run on any node; did you mean d1?"#,
            r#"4: "monitorlink" has no effect: ip has no such attribute; did you mean monitor_link?"#,
        ]
    );
}

#[test]
fn config_size_and_depth_limits_are_enforced() {
    let first = |inner: String| read(&inner).unwrap_err().remove(0).message;
    let nested: String = (0..5000).map(|n| format!("<smb name='{n}'>")).collect();
    let deep = format!("<service name='s'>{nested}{}</service>", "</smb>".repeat(5000));
    assert_eq!(first(deep), format!("more than {DEPTH_MAX} levels of nested resources"));

    let primitives =
        |count| (0..=count).map(|n| format!("<primitive id='p{n}' agent='lsb:p'/>")).collect::<String>();
    assert_eq!(first(primitives(RESOURCES_MAX)), format!("more than {RESOURCES_MAX} resources"));

    let long = format!("<vm name='v' path='{}'/>", "x".repeat(9000));
    assert_eq!(first(long), "the attributes total 9009 bytes; the maximum is 8192");

    let wide = format!("<group id='g'>{}</group>", primitives(SERVICE_RESOURCES_MAX));
    assert_eq!(first(wide), format!("more than {SERVICE_RESOURCES_MAX} resources in one service"));
}

#[test]
fn negative_infinity_outweighs_positive_infinity() {
    assert_eq!(Score::ALWAYS + Score::NEVER, Score::NEVER);
    assert_eq!(Score::ALWAYS + Score::new(-999_999), Score::ALWAYS);
    assert_eq!(Score::parse("2000000"), Some(Score::ALWAYS));
    assert_eq!(Score::new(100).weighted(Score::new(-50)), Score::new(-1));
    assert_eq!(Score::ZERO.weighted(Score::ALWAYS), Score::ZERO);
}

#[test]
fn unreachable_migration_threshold_counts_as_infinity() {
    let of = |value: &str| read(&format!("<primitive id='p' agent='lsb:p' migration-threshold='{value}'/>"));
    let ParsedRm { rm, notes, .. } = of("5000").unwrap();
    assert!(
        rm == of("INFINITY").unwrap().rm && messages(&notes)[0].contains("is treated as INFINITY"),
        "{notes:?}"
    );
    assert!(of("-1").is_err() && of("often").is_err());
}

#[test]
fn outline_keeps_services_and_omits_non_identifying_parameters() {
    let outline = |text: &str| Draft::open(text).unwrap().outline().unwrap();
    let secrets = r#"<rm><!-- secret --><resources><own name="o" word="secret"/></resources><vm name="v" key="secret" autostart="0"/>
        <service name="s"><own ref="o"/><netfs name="n" mountpoint="/n" host="h" export="/e" options="password=secret"/></service>
        <clone id="c"><primitive id="p" agent="ocf:x:y"><params word="secret"/></primitive></clone></rm>
        <fencedevices><fencedevice name="f" agent="fence_ipmilan" passwd="secret"/></fencedevices>"#;

    let mix = ServiceMix { nodes: 4, services: 8, trees: true, unmanaged_settings: true };
    for text in (0..50).map(|seed| random(seed, mix)).chain([cluster(2, secrets)]) {
        let shown = outline(&text);
        assert!(!shown.contains("secret") && ha_conf::parse(&shown).is_ok(), "{shown}");

        let [whole, shown] = [&text, &shown].map(|text| {
            let rm = rm::read(text).unwrap().rm;
            let resources: Vec<_> =
                rm.resources.iter().map(|one| (one.name.clone(), one.agent.clone(), one.meta)).collect();
            let services: Vec<_> =
                rm.services.iter().map(|one| (one.name.clone(), one.clone, one.tree)).collect();

            format!("{resources:?} {services:?} {:?} {:?} {}", rm.hosts, rm.policy, rm.locations.len())
        });

        assert_eq!(whole, shown);
    }
}
