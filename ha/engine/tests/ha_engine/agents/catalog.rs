//! Tests of agent listing and metadata.

use ha_engine::agents::{OcfMetadata, describe, list, providers};

use crate::agents::{AGENT, Node, OCF};

const METADATA_SCRIPT: &str = r#"echo noise >&2; cat <<END
<?xml version="1.0"?>
<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">
<resource-agent name="$OCF_RESOURCE_TYPE"><shortdesc lang="de">Kurz</shortdesc><shortdesc lang="en"> Short </shortdesc>
<parameters>
<parameter name="a" required="1" unique-group="g"><longdesc>x &lt; y</longdesc><content type="integer" default="3"/></parameter>
<parameter name="b"><deprecated/><content default=""/></parameter>
</parameters>
<actions><action name="monitor" timeout="20s" interval="10s" role="Promoted"/></actions></resource-agent>
END"#;

#[test]
fn agents_are_listed_with_metadata() {
    let node = Node::new();
    node.write(OCF, METADATA_SCRIPT);
    node.write("/usr/lib/ocf/resource.d/test/.hidden", "");

    node.write(
        "/etc/init.d/web",
        "# Short-Description: Web\n# Description: Serves\n#    pages\n# Default-Start: 2",
    );
    assert_eq!(providers(&node.root), ["heartbeat", "linbit", "pacemaker", "plinth", "test"]);
    assert_eq!(
        [list(&node.root, "ocf", Some("test")), list(&node.root, "service", None)],
        [["Agent"], ["web"]]
    );
    assert!(
        ["Agent", "IPaddr2"].iter().all(|name| list(&node.root, "ocf", None).contains(&(*name).to_owned()))
    );

    let agent = describe(&node.root, AGENT).unwrap();
    let [a, b] = &agent.parameters[..] else { panic!("{agent:?}") };
    assert_eq!(
        (&*agent.name, &*agent.short, agent.actions[0].role.as_deref()),
        ("Agent", "Short", Some("Promoted"))
    );
    assert_eq!(
        (a.required, a.unique, &*a.kind, a.default.as_deref(), &*a.long),
        (true, true, "integer", Some("3"), "x < y")
    );
    assert_eq!((b.required, b.deprecated, &*b.kind, &b.default), (false, true, "string", &None));

    let script = describe(&node.root, "lsb:web").unwrap();
    assert_eq!((&*script.short, &*script.long), ("Web", "Serves pages"));

    for agent in ["ocf:plinth:IPaddr2", "ocf:plinth:LVM-activate", "ocf:pacemaker:controld"] {
        assert!(agent.ends_with(&describe(&node.root, agent).unwrap().name));
    }
}

#[test]
fn invalid_agent_metadata_is_rejected() {
    let node = Node::new();
    assert!(describe(&node.root, AGENT).unwrap_err().to_string().contains("not installed"));

    node.write(OCF, "echo broken >&2; exit 3");
    assert!(describe(&node.root, AGENT).unwrap_err().to_string().ends_with("broken"));

    for level in ["<a>", "<a b='/>'>", "<a><!-- </a> -->", "<a><![CDATA[</a>]]>", "<a><?p </a> ?>"] {
        assert!(
            OcfMetadata::parse(&level.repeat(50_000)).unwrap_err().to_string().contains("levels deep"),
            "{level}"
        );
    }

    for wrong in [
        "",
        "<html/>",
        "<resource-agent/>",
        "<resource-agent name='a'><actions><action/></actions></resource-agent>",
    ] {
        assert!(OcfMetadata::parse(wrong).is_err(), "{wrong}");
    }
}
