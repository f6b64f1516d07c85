//! Tests NAT together with the firewall's source NAT rules.

use anyhow::Result;

use super::client::{Flow, PROTOCOLS};
use super::fixture::LvsFixture;
use super::net::{Address, FAMILIES, Host};
use super::service_config::{ForwardingMethod, service};
use super::{assert_contains, assert_equal, step, wait_for_value};

const DIRECTOR: Host = Host::Director(1);
const MASQUERADED: &str = "4 real servers are masqueraded";

/// Replaces the rules of the `postrouting` chain, which can jump to a chain that masquerades.
fn set_rules(fixture: &LvsFixture, rules: &str) -> Result<()> {
    let chains = format!(
        "chain hide {{ masquerade; }}\nchain out {{ type nat hook postrouting priority srcnat; {rules}; }}"
    );

    fixture.net.nft(
        DIRECTOR,
        &format!("table inet admin\ndelete table inet admin\ntable inet admin {{\n{chains}\n}}\n"),
    )
}

/// Waits until the director has followed a change, and checks which source address the servers see.
fn expect_masquerading(fixture: &LvsFixture, is_expected: bool) -> Result<()> {
    let text = if is_expected { MASQUERADED } else { "no real server is masqueraded" };
    wait_for_value(text, &true, || Ok(fixture.director(1).status()?.contains(text)))?;

    for (family, protocol) in
        FAMILIES.into_iter().flat_map(|family| PROTOCOLS.map(|protocol| (family, protocol)))
    {
        let flow = Flow::open(protocol, 1, Address::pool(1).at(family, 80))?;
        assert_equal(
            "the source is hidden",
            &(flow.identify_server()?.peer.ip() != flow.from.ip()),
            &is_expected,
        )?;
    }
    Ok(())
}

pub fn follows_the_firewall(fixture: &mut LvsFixture) -> Result<()> {
    fixture.start_single_director()?;
    let services = FAMILIES.map(|family| {
        PROTOCOLS
            .map(|protocol| {
                service(protocol, Address::pool(1).at(family, 80), "-s rr", ForwardingMethod::Nat, &[1])
            })
            .concat()
    });
    fixture.director(1).restore(&services.concat())?;

    set_rules(fixture, "oifname eth1 masquerade")?;
    step("without the setting", || expect_masquerading(fixture, false))?;

    let directory = fixture.director(1).node.root().join("etc/sysctl.d");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("50-lvs.conf"), "net.ipv4.vs.conntrack = 1\n")?;
    step("with the setting", || expect_masquerading(fixture, true))?;

    let [v4, v6] = FAMILIES.map(|family| Address::server(1).ip(family));
    let by_destination =
        format!("ip daddr {v4}/27 counter jump hide; ip6 daddr {v6}/64 th dport 8080 goto hide");

    for (rules, is_expected) in [
        ("oifname eth0 masquerade", false),
        (&by_destination, true),
        ("ip saddr 172.17.0.0/16 oifname != docker0 masquerade", false),
        ("ip saddr 172.17.0.0/16 masquerade; oifname \"eth*\" masquerade", true),
        ("meta mark 1 accept; masquerade", false),
        ("th dport 22 accept; oif eth1 masquerade", true),
    ] {
        set_rules(fixture, rules)?;
        step(rules, || expect_masquerading(fixture, is_expected))?;
    }

    let saved = fixture.director(1).ok("ipvsadm -Sn")?;
    assert_equal("NAT servers", &saved.matches(" -m ").count(), &4)?;

    fixture.daemon(1).stop()?;
    fixture.daemon(1).launch()?;
    step("after a restart", || expect_masquerading(fixture, true))?;

    assert_contains(&fixture.director(1).ok("ipvsadm -Ln")?, &["Masq"])
}
