//! Tests with RHCS 2 and 3 files, as written by its tools, in guides and by hand. Their settings apply, and settings that have no
//! effect in Plinth are not errors.

use plinth_ha_conf as ha_conf;

use ha_conf::fence_agent::FenceAgentMetadata;
use ha_conf::{AgentProbe, Diagnostic, FenceDaemon, ParsedConf, Timers, check_agents, read, unknown_agents};

/// Builds a complete file with two nodes and the extra XML in `inside`.
fn two_node_config(inside: &str) -> String {
    let node = |id: u32| {
        format!(
            "<clusternode name=\"web{id}\" nodeid=\"{id}\" votes=\"1\"><fence><method name=\"1\"><device name=\"apc\" port=\"{id}\"/>\
             </method></fence></clusternode>"
        )
    };
    format!(
        "<?xml version=\"1.0\"?>\n<cluster config_version=\"7\" name=\"web\">\n{inside}\n<clusternodes>{}{}</clusternodes>\n\
         <fencedevices><fencedevice agent=\"fence_apc\" ipaddr=\"apc\" login=\"apc\" name=\"apc\" passwd=\"apc\"/></fencedevices>\n\
         </cluster>\n",
        node(1),
        node(2)
    )
}

fn formatted(problems: &[Diagnostic]) -> Vec<String> {
    problems.iter().map(|p| format!("{}: {}", p.line, p.message)).collect()
}

fn accepted(text: &str) -> ParsedConf {
    read(text).unwrap_or_else(|problems| panic!("{text}\n{:#?}", formatted(&problems)))
}

#[test]
fn pcs_redundant_ring_config_is_accepted() {
    let text = r#"<cluster config_version="14" name="cname">
  <fence_daemon/>
  <clusternodes>
    <clusternode name="rh1" nodeid="1">
      <altname name="rh1-2"/>
      <fence>
        <method name="pcmk-method">
          <device name="pcmk-redirect" port="rh1"/>
        </method>
      </fence>
    </clusternode>
  </clusternodes>
  <cman broadcast="no" expected_votes="1" transport="udp">
    <multicast addr="239.255.1.1" port="5405" ttl="2"/>
    <altmulticast addr="239.255.2.1" port="5409"/>
  </cman>
  <fencedevices>
    <fencedevice agent="fence_pcmk" name="pcmk-redirect"/>
  </fencedevices>
  <rm>
    <failoverdomains/>
    <resources/>
  </rm>
  <totem rrp_mode="passive" clear_node_high_bit="yes"/>
</cluster>"#;
    let reading = accepted(text);
    assert_eq!(reading.conf.nodes[0].alternatives, ["rh1-2"]);
    assert_eq!(reading.conf.multicast_address(), "239.255.1.1");
    let unicast = "messages are always sent by unicast";
    assert_eq!(
        formatted(&reading.notes),
        [
            format!("13: broadcast has no effect: {unicast}"),
            format!("13: transport has no effect: {unicast}"),
            "14: port has no effect: all messages use cman's port".into(),
            format!("14: ttl has no effect: {unicast}"),
            format!("15: altmulticast has no effect: {unicast}"),
            "24: rrp_mode has no effect: all addresses of a node are used, and a failed one is avoided automatically".into(),
            "24: clear_node_high_bit has no effect: there is no token ring to tune".into(),
        ]
    );
}

/// RHCS searched all sections with the same name for each setting.
#[test]
fn repeated_sections_are_merged() {
    let inside = "<totem token=\"45000\"/><totem consensus=\"4800\"/>\n<fence_daemon post_fail_delay=\"0\" post_join_delay=\"3\"/> \
                  <fence_daemon clean_start=\"1\"/>\n<cman port=\"6809\"/><cman two_node=\"1\" expected_votes=\"1\"/>";
    let conf = accepted(&two_node_config(inside)).conf;
    let daemon = FenceDaemon { post_join_delay: 3, clean_start: true, ..FenceDaemon::default() };
    assert_eq!(conf.fence_daemon, daemon);
    assert_eq!(conf.timers, Timers { token: Some(45_000), consensus: Some(4800), ..Timers::default() });
    assert_eq!((conf.cman.port, conf.cman.two_node), (Some(6809), true));
    let twice = read(&two_node_config("<totem token=\"45000\"/>\n<totem token=\"5000\"/>")).unwrap_err();
    assert_eq!(formatted(&twice), ["4: duplicate attribute token: another totem element already sets it"]);
}

#[test]
fn ignored_sections_accept_any_content() {
    let inside = r#"<logging to_stderr="yes"><logger ident="CPG" debug="on" tags="enter|leave"/>of RHEL 5</logging>
<dlm plock_ownership="1" plock_rate_limit="0" new_setting="1"><lockspace name="x"><master name="web1"/></lockspace></dlm>
<gfs_controld plock_rate_limit="0" enable_plock="1"/><group groupd_compat="0"/><clvmd interface="cman"/>
<fence_xvmd multicast_interface="eth0" family="ipv4"/><uidgid uid="0" gid="0"/>"#;
    let reading = accepted(&two_node_config(inside));
    assert_eq!(reading.notes.len(), 7, "{:?}", formatted(&reading.notes));
    assert_eq!(formatted(&reading.notes)[0], "3: logging has no effect: the node daemon has a single log");
    let misspelled = read(&two_node_config("<totem tokn=\"5000\"/>")).unwrap_err();
    assert_eq!(formatted(&misspelled), ["3: totem has no attribute \"tokn\"; did you mean token?"]);
}

/// The quorum disk configuration from Red Hat's guides, and qdiskd's defaults for the remaining settings.
#[test]
fn red_hat_quorum_disk_config_is_accepted() {
    let reading = accepted(&two_node_config(
        "<cman expected_votes=\"3\" quorum_dev_poll=\"21000\"/><totem token=\"21000\"/>\n\
         <quorumd device=\"\" interval=\"1\" label=\"myQDisk\" min_score=\"1\" master_wins=\"1\" tko=\"10\" votes=\"1\">\n\
         <heuristic program=\"ping -c1 -w1 192.168.2.1\" score=\"1\"/></quorumd>",
    ));
    let disk = reading.conf.quorumd.as_ref().unwrap();
    assert!(!disk.master_wins && disk.device.is_none() && disk.score_needed() == 1);
    // A heuristic gets as long to fail as a node that stops writing to the disk.
    assert_eq!((disk.heuristics[0].interval, disk.heuristics[0].tko), (2, 4));
    let notes = formatted(&reading.notes).join("\n");
    assert!(
        notes.contains("device has no effect: it is empty") && notes.contains("master_wins has no effect"),
        "{notes}"
    );

    let reading = accepted(&two_node_config(
        "<cman expected_votes=\"2\"/><quorumd label=\"q\" min_score=\"1\" tko=\"9\" master_wait=\"2\"/>",
    ));
    let disk = reading.conf.quorumd.as_ref().unwrap();
    assert_eq!((disk.master_wait, disk.score_needed(), reading.conf.all_votes()), (4, 1, 3));
    assert_eq!(
        formatted(&reading.notes),
        [
            "3: expected_votes has no effect: it is 2, but the nodes and quorumd have 3 votes, and all are expected; with fewer, two \
             partitions could have quorum at the same time",
            "3: master_wait is 2, which is below the minimum; using 4",
        ]
    );
}

#[test]
fn devices_that_never_fence_produce_warnings() {
    let warnings =
        |from: &str, to: &str| formatted(&accepted(&two_node_config("").replace(from, to)).warnings);
    assert_eq!(warnings("", ""), [""; 0]);
    let manual = "4: no device fences web1, web2: if such a node fails, the cluster waits until an operator confirms with fence_ack_manual \
             that it is off";
    assert_eq!(warnings("fence_apc", "fence_manual"), [manual]);
    let empty = two_node_config("")
        .replace("<device name=\"apc\" port=\"1\"/>", "")
        .replace("<device name=\"apc\" port=\"2\"/>", "");
    let never = "4: a method without a device can never fence";
    assert_eq!(formatted(&accepted(&empty).warnings), [manual, never, never]);
    for (from, to, reason) in [
        ("port=\"1\"", "port=\"1\" action=\"Reboot\"", None),
        ("port=\"1\"", "port=\"1\" option=\"DISABLE\"", None),
        ("fence_apc", "/usr/local/sbin/fence_of_us", None),
        (
            "port=\"1\"",
            "port=\"1\" action=\"poweroff\"",
            Some("invalid action \"poweroff\" for apc: expected off, on or reboot"),
        ),
        (
            "port=\"1\"",
            "port=\"1\" delay=\"soon\"",
            Some("invalid delay \"soon\" for apc: expected a number of seconds"),
        ),
        (
            "fence_apc",
            "../fence_apc",
            Some("invalid agent \"../fence_apc\": expected a name such as fence_apc, or an absolute path"),
        ),
        (
            "fence_apc",
            "fence_apc -v",
            Some("invalid agent \"fence_apc -v\": expected a name such as fence_apc, or an absolute path"),
        ),
        ("login=", "action=\"reboot\" login=", None),
    ] {
        let diagnostics = warnings(from, to);
        let expected = reason.map(|reason| format!("4: this device can never fence: {reason}"));
        assert_eq!(diagnostics.first(), expected.as_ref(), "{to}");
    }
    let lun = two_node_config("").replace("fence_apc", "/sbin/fence_scsi");
    assert!(
        formatted(&accepted(&lun).warnings)[0].contains("web1 is fenced by fence_scsi, but has no <unfence>")
    );
    let keyed = |method: &str, registered: &str| {
        let unfence = format!("</fence><unfence><device name=\"apc\" {registered} action=\"on\"/></unfence>");
        let text = lun.replace("</fence>", &unfence).replace("port=\"1\"", method);
        formatted(&accepted(&text).warnings)
    };
    assert!(keyed("key=\"0x05\"", "key=\"5\"")[0].contains("the same key"), "the other node registers 5 too");
    let other = "apc fences web1 with a different key than <unfence> registers";
    assert!(keyed("key=\"5\"", "")[0].contains(other));
    let shared = lun.replace("fence_scsi\"", "fence_scsi\" key=\"abc\"");
    let shared =
        shared.replace("</fence>", "</fence><unfence><device name=\"apc\" action=\"on\"/></unfence>");
    assert!(formatted(&accepted(&shared).warnings)[0].contains("web1 and web2 have the same key for apc"));
    let stays = |name: &str, agent: &str| {
        format!(
            "4: {name} is fenced by {agent}, but has no <unfence> entry for that device: once the node is fenced, it stays cut off"
        )
    };
    let port = two_node_config("").replace("fence_apc", "fence_ifmib");
    assert_eq!(formatted(&accepted(&port).warnings), ["web1", "web2"].map(|name| stays(name, "fence_ifmib")));
    // For other agents, the metadata shows whether they need unfencing.
    let unfence_warnings = |actions: &str| {
        let text = format!("<resource-agent name=\"x\"><actions>{actions}</actions></resource-agent>");
        let diagnostics = check_agents(&two_node_config(""), |_| {
            AgentProbe::Metadata(FenceAgentMetadata::parse(&text).unwrap())
        });
        formatted(&diagnostics).into_iter().filter(|line| line.contains("unfence")).collect::<Vec<_>>()
    };
    let (off, on, reboot) = ("<action name=\"off\"/>", "<action name=\"on\"/>", "<action name=\"reboot\"/>");
    assert_eq!(
        unfence_warnings(&format!("{off}{on}")),
        ["web1", "web2"].map(|name| stays(name, "fence_apc"))
    );
    assert_eq!(unfence_warnings(&format!("{off}{on}{reboot}")), [""; 0]);
    assert_eq!(unfence_warnings(off), [""; 0], "fence_kdump");
    let with_unfence = two_node_config("")
        .replace("</fence>", "</fence><unfence><device name=\"apc\" action=\"on\"/></unfence>");
    assert_eq!(formatted(&accepted(&with_unfence.replace("fence_apc", "fence_ifmib")).warnings), [""; 0]);
    let reboot = formatted(&accepted(&lun.replace("login=", "action=\"reboot\" login=")).warnings);
    assert!(
        reboot[1].ends_with("apc cuts off storage access and cannot reboot a node; use the action off"),
        "{reboot:?}"
    );
}

/// An excerpt of the metadata that the current fence_ilo prints.
const ILO: &str = r#"<?xml version="1.0" ?>
<resource-agent name="fence_ilo" shortdesc="Fence agent for HP iLO" >
<parameters>
	<parameter name="action" unique="0" required="1"><content type="string" default="reboot"  /></parameter>
	<parameter name="ip" unique="0" required="1" obsoletes="ipaddr"><content type="string"  /></parameter>
	<parameter name="ipaddr" unique="0" required="1" deprecated="1"><content type="string"  /></parameter>
	<parameter name="ssl_secure" unique="0" required="0"><content type="boolean"  /></parameter>
</parameters>
</resource-agent>"#;

#[test]
fn parameters_are_checked_against_agent_metadata() {
    let text = two_node_config("")
        .replace("ipaddr=\"apc\" login=", "ssl-secure=\"1\" hostname=\"ilo2\" timeout=\"90\" verbos=")
        .replace(" port=\"2\"", "");
    let diagnostics = check_agents(&text, |_| AgentProbe::Metadata(FenceAgentMetadata::parse(ILO).unwrap()));
    assert_eq!(
        formatted(&diagnostics),
        [
            "4: fence_apc requires ip for web1",
            "4: fence_apc has no parameter \"port\"",
            "4: fence_apc requires ip for web2",
            "5: fence_apc has no parameter \"hostname\"; it is now called ipaddr",
            "5: fence_apc has no parameter \"verbos\"",
            "5: fence_apc has no parameter \"passwd\"",
        ]
    );
    assert_eq!(check_agents(&text, |_| AgentProbe::NoMetadata), []);
    let diagnostics = check_agents(&text, |parameters| {
        AgentProbe::Missing(format!("{} is not installed", parameters["agent"]))
    });
    assert_eq!(formatted(&diagnostics), ["5: this device can never fence: fence_apc is not installed"]);
    let storage = two_node_config("").replace("fence_apc", "fence_plinth").replace("ipaddr=", "host=");
    let diagnostics = check_agents(&storage, |p| {
        FenceAgentMetadata::built_in_metadata(&p["agent"])
            .map_or(AgentProbe::NoMetadata, AgentProbe::Metadata)
    });
    assert!(
        formatted(&diagnostics).contains(&"4: fence_plinth requires ipaddr for web1".to_owned()),
        "{diagnostics:?}"
    );
}

#[test]
fn agent_of_unknown_kind_is_noted_until_its_kind_is_declared() {
    let notes = |text: &str| unknown_agents(text, |_| AgentProbe::NoMetadata);
    let text = two_node_config("");
    let [note] = &notes(&text)[..] else { panic!("expected one note for the device") };
    assert!(note.line == 5 && note.message.contains("action=\"reboot\""), "{note}");
    for (actions, expected) in [("", 1), ("<action name='off'/>", 0), ("<action name='reboot'/>", 0)] {
        let xml = format!("<resource-agent name='fence_apc'><actions>{actions}</actions></resource-agent>");
        let probe = AgentProbe::Metadata(FenceAgentMetadata::parse(&xml).unwrap());
        assert_eq!(unknown_agents(&text, |_| probe.clone()).len(), expected, "{actions}");
    }
    for (old, new) in [
        ("login=", "action=\"reboot\" login="),
        ("port=", "action=\"off\" port="),
        ("</method>", "<device name=\"apc\" action=\"on\"/></method>"),
        ("</fence>", "</fence><unfence><device name=\"apc\"/></unfence>"),
        ("fence_apc", "fence_brocade"),
    ] {
        let declared = text.replace(old, new);
        assert!(read(&declared).is_ok() && notes(&declared).is_empty(), "{new}");
    }
    assert_eq!(notes(&text.replace("port=\"1\"", "port=\"1\" action=\"reboot\"")).len(), 1, "web2 stays off");
}
