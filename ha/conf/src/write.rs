//! Serializes a configuration as XML. The output omits settings without effect, because parsing drops them. To preserve them, use a
//! text edit such as [`crate::add_node`].

use std::fmt::Write;

use crate::xml::escape;
use crate::{ClusterConf, ClusterNode, FenceDaemon, MethodDevice, Parameters, Quorumd};

/// Formats `conf` as cluster.conf. If `conf` is valid, [`crate::parse`] turns the text back into an equal configuration.
pub fn write(conf: &ClusterConf) -> String {
    let mut out = "<?xml version=\"1.0\"?>\n".to_owned();
    let _ = writeln!(out, "<cluster name=\"{}\" config_version=\"{}\">", escape(&conf.name), conf.version);
    cman(&mut out, conf);

    let timers = &conf.timers;
    let ms = |time: Option<u32>| time.map(|t| format!("{t}ms"));
    element(
        &mut out,
        "totem",
        &[("token", text(timers.token)), ("consensus", text(timers.consensus)), ("join", text(timers.join))],
    );

    let heartbeat = [
        ("keepalive", ms(timers.keepalive)),
        ("warntime", ms(timers.warntime)),
        ("deadtime", ms(timers.deadtime)),
        ("initdead", ms(timers.initdead)),
    ];

    element(&mut out, "heartbeat", &heartbeat);
    fence_daemon(&mut out, &conf.fence_daemon);

    if let Some(disk) = &conf.quorumd {
        quorumd(&mut out, disk);
    }

    out += "  <clusternodes>\n";
    for n in conf.nodes.iter() {
        node(&mut out, n);
    }

    out += "  </clusternodes>\n  <fencedevices>\n";
    for (name, parameters) in &conf.devices {
        let _ = writeln!(out, "    <fencedevice name=\"{}\"{}/>", escape(name), attributes(parameters));
    }

    out += "  </fencedevices>\n";
    if let Some(rm) = &conf.rm {
        let _ = writeln!(out, "  {rm}");
    }

    out + "</cluster>\n"
}

fn text(value: Option<impl ToString>) -> Option<String> {
    value.map(|v| v.to_string())
}

fn flag(value: Option<bool>) -> Option<String> {
    value.map(|v| u8::from(v).to_string())
}

/// Formats `name="value"` for each attribute that has a value.
fn format_set_attributes(all: &[(&str, Option<String>)]) -> String {
    let one =
        |(name, value): &(&str, Option<String>)| Some(format!(" {name}=\"{}\"", escape(value.as_ref()?)));
    all.iter().filter_map(one).collect()
}

/// Writes an element, unless it has no attributes.
fn element(out: &mut String, name: &str, all: &[(&str, Option<String>)]) {
    let attributes = format_set_attributes(all);
    if !attributes.is_empty() {
        let _ = writeln!(out, "  <{name}{attributes}/>");
    }
}

fn cman(out: &mut String, conf: &ClusterConf) {
    let cman = &conf.cman;
    let on = |value: bool| flag(value.then_some(true));
    let attributes = format_set_attributes(&[
        ("expected_votes", text(cman.expected_votes)),
        ("two_node", on(cman.two_node)),
        ("wait_for_all", flag(cman.wait_for_all)),
        ("last_man_standing", on(cman.last_man_standing)),
        ("last_man_standing_window", text(cman.last_man_standing_window)),
        ("auto_tie_breaker", on(cman.auto_tie_breaker)),
        ("lower_after_fence", flag(cman.lower_after_fence)),
        ("port", text(cman.port)),
        ("cluster_id", text(cman.cluster_id)),
    ]);

    match &conf.multicast {
        Some(address) => {
            let address = escape(address);
            let _ = writeln!(out, "  <cman{attributes}>\n    <multicast addr=\"{address}\"/>\n  </cman>");
        }
        None if attributes.is_empty() => {}
        None => {
            let _ = writeln!(out, "  <cman{attributes}/>");
        }
    }
}

fn fence_daemon(out: &mut String, daemon: &FenceDaemon) {
    let join = match daemon.post_join_delay {
        FenceDaemon::FOREVER => "-1".to_owned(),
        seconds => seconds.to_string(),
    };

    let all = [
        ("post_fail_delay", text(Some(daemon.post_fail_delay))),
        ("post_join_delay", Some(join)),
        ("override_time", text(Some(daemon.override_time))),
        ("clean_start", flag(Some(daemon.clean_start))),
        ("skip_undefined", flag(Some(daemon.skip_undefined))),
    ];

    element(out, "fence_daemon", &all);
}

fn quorumd(out: &mut String, disk: &Quorumd) {
    if disk.witness.is_some() {
        let attributes = [("witness", disk.witness.clone()), ("votes", text(disk.votes))];
        if disk.witness_alternatives.is_empty() {
            return element(out, "quorumd", &attributes);
        }

        let _ = writeln!(out, "  <quorumd{}>", format_set_attributes(&attributes));
        for name in &disk.witness_alternatives {
            let _ = writeln!(out, "    <altname name=\"{}\"/>", escape(name));
        }
        out.push_str("  </quorumd>\n");
        return;
    }

    let attributes = format_set_attributes(&[
        ("label", disk.label.clone()),
        ("device", disk.device.clone()),
        ("interval", text(Some(disk.interval))),
        ("tko", text(Some(disk.tko))),
        ("tko_up", text(Some(disk.tko_up))),
        ("upgrade_wait", text(Some(disk.upgrade_wait))),
        ("master_wait", text(Some(disk.master_wait))),
        ("votes", text(disk.votes)),
        ("min_score", text(disk.min_score)),
        ("master_wins", flag(Some(disk.master_wins))),
        ("allow_kill", flag(Some(disk.allow_kill))),
        ("reboot", flag(Some(disk.reboot))),
    ]);

    if disk.heuristics.is_empty() {
        let _ = writeln!(out, "  <quorumd{attributes}/>");
        return;
    }

    let _ = writeln!(out, "  <quorumd{attributes}>");
    for h in &disk.heuristics {
        let program = escape(&h.program);
        let score = h.score;
        let interval = h.interval;
        let tko = h.tko;
        let _ = writeln!(
            out,
            "    <heuristic program=\"{program}\" score=\"{score}\" interval=\"{interval}\" tko=\"{tko}\"/>"
        );
    }

    *out += "  </quorumd>\n";
}

fn node(out: &mut String, node: &ClusterNode) {
    let _ = writeln!(
        out,
        "    <clusternode name=\"{}\" nodeid=\"{}\" votes=\"{}\"{}>",
        escape(&node.name),
        node.id,
        node.votes,
        if node.is_name_a_label { " resolve=\"0\"" } else { "" }
    );

    for name in &node.alternatives {
        let _ = writeln!(out, "      <altname name=\"{}\"/>", escape(name));
    }

    if !node.methods.is_empty() {
        *out += "      <fence>\n";
        for method in &node.methods {
            let _ = writeln!(out, "        <method name=\"{}\">", escape(&method.name));
            devices(out, "          ", &method.devices);
            *out += "        </method>\n";
        }

        *out += "      </fence>\n";
    }

    if !node.unfence.is_empty() {
        *out += "      <unfence>\n";
        devices(out, "        ", &node.unfence);
        *out += "      </unfence>\n";
    }

    *out += "    </clusternode>\n";
}

fn devices(out: &mut String, indent: &str, devices: &[MethodDevice]) {
    for device in devices {
        let _ = writeln!(
            out,
            "{indent}<device name=\"{}\"{}/>",
            escape(&device.name),
            attributes(&device.parameters)
        );
    }
}

/// Formats each parameter as ` key="value"`.
fn attributes(parameters: &Parameters) -> String {
    parameters.iter().map(|(name, value)| format!(" {name}=\"{}\"", escape(value))).collect()
}
