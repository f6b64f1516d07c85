//! Attaches programs to interfaces through rtnetlink(7), so that they stay attached when the process exits.

use std::io;

use linux::netlink::{Attributes, Family, Message, Protocol, ReceivedAttributes, Socket, flag};

use crate::bpf::sys::Program;

/// The size of `struct ifinfomsg`.
const LINK_BYTES: usize = 16;
/// The size of `struct tcmsg`.
const TC_BYTES: usize = 20;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_XDP: u16 = 43;
const IFLA_PARENT_DEV_BUS_NAME: u16 = 57;
const IFLA_XDP_FD: u16 = 1;
const IFLA_XDP_FLAGS: u16 = 3;
const IFLA_XDP_PROG_ID: u16 = 4;
const IFLA_XDP_EXPECTED_FD: u16 = 8;
const XDP_FLAGS_DRV_MODE: u32 = 4;
const XDP_FLAGS_REPLACE: u32 = 16;
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 4;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_ID: u16 = 11;
const DIRECT_ACTION: u32 = 1;
const CLSACT: u32 = 0xffff_fff1;
const CLSACT_HANDLE: u32 = 0xffff_0000;
const INGRESS: u32 = 0xffff_fff2;
/// The priority of our filter. It sorts after the priorities that tc(8) assigns automatically, so that an administrator's filters run
/// first.
const FILTER_PRIORITY: u32 = 0xc1b5;
const FILTER_HANDLE: u32 = 1;

/// The properties of an interface that matter for attaching programs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceInfo {
    /// The interface index.
    pub index: u32,
    /// The link kind, such as `veth` or `bridge`. `None` for a physical NIC.
    pub kind: Option<String>,
    /// The bus, such as `pci` or `virtio`.
    pub bus: Option<String>,
    /// Whether the interface is a port of a bridge or a similar master device.
    pub has_master: bool,
    /// The ID of the attached XDP program.
    pub xdp: Option<u32>,
}

impl InterfaceInfo {
    fn of(message: &Message) -> Option<InterfaceInfo> {
        let fields = message.attributes(LINK_BYTES);
        let text = |kind| fields.nested(IFLA_LINKINFO)?.text(kind).map(str::to_owned);
        Some(InterfaceInfo {
            index: base::bytes::ne32(&message.body, 4)?,
            kind: text(IFLA_INFO_KIND),
            bus: fields.text(IFLA_PARENT_DEV_BUS_NAME).map(str::to_owned),
            has_master: fields.u32(IFLA_MASTER).is_some(),
            xdp: fields.nested(IFLA_XDP).and_then(|xdp| xdp.u32(IFLA_XDP_PROG_ID)),
        })
    }
}

fn tc(link: u32, handle: u32, parent: u32, info: u32, attributes: &Attributes) -> Vec<u8> {
    let mut body = [0, link, handle, parent, info].map(u32::to_ne_bytes).concat();
    body.extend(attributes.as_bytes());
    body
}

fn filter(link: u32, attributes: &Attributes) -> Vec<u8> {
    tc(
        link,
        FILTER_HANDLE,
        INGRESS,
        FILTER_PRIORITY << 16 | u32::from((libc::ETH_P_ALL as u16).to_be()),
        attributes,
    )
}

/// Netlink access to the XDP and tc hooks, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Hooks(Socket, Option<Family>);

impl Hooks {
    /// Opens the netlink sockets.
    pub fn open() -> io::Result<Hooks> {
        Ok(Hooks(Socket::open(Protocol::Route)?, Family::open("netdev", 1).ok()))
    }

    /// Lists the interfaces that can transmit frames redirected by XDP. Returns `None` before Linux 6.3, which does not report
    /// this.
    pub fn xdp_senders(&self) -> io::Result<Option<Vec<u32>>> {
        let Some(netdev) = &self.1 else { return Ok(None) };
        let all = netdev.dump(NETDEV_CMD_DEV_GET, &Attributes::new())?;
        let sends = |fields: &ReceivedAttributes| {
            fields.u64(NETDEV_A_DEV_XDP_FEATURES).unwrap_or(0) & NETDEV_XDP_ACT_NDO_XMIT != 0
        };

        Ok(Some(
            all.iter()
                .map(Family::fields)
                .filter(sends)
                .filter_map(|fields| fields.u32(NETDEV_A_DEV_IFINDEX))
                .collect(),
        ))
    }

    /// Lists all interfaces.
    pub fn devices(&self) -> io::Result<Vec<InterfaceInfo>> {
        Ok(self.0.dump(libc::RTM_GETLINK, &[0; LINK_BYTES])?.iter().filter_map(InterfaceInfo::of).collect())
    }

    /// Atomically replaces `old` with `new` in the driver. Fails if a different program is attached.
    pub fn set_xdp(&self, link: u32, old: Option<&Program>, new: Option<&Program>) -> io::Result<()> {
        let fd = |program: Option<&Program>| program.map_or(-1, Program::fd) as u32;
        let xdp = Attributes::new().u32(IFLA_XDP_FD, fd(new)).u32(IFLA_XDP_EXPECTED_FD, fd(old));
        let xdp = xdp.u32(IFLA_XDP_FLAGS, XDP_FLAGS_DRV_MODE | XDP_FLAGS_REPLACE);
        let mut body = [0, link, 0, 0].map(u32::to_ne_bytes).concat();

        body.extend(Attributes::new().nested(IFLA_XDP, &xdp).as_bytes());
        self.0.request(libc::RTM_SETLINK, 0, &body).map(drop)
    }

    /// Returns the ID of the program in our tc filter.
    pub fn tc(&self, link: u32) -> io::Result<Option<u32>> {
        let filters = self.0.dump(libc::RTM_GETTFILTER, &filter(link, &Attributes::new()))?;
        let ours = filters.iter().filter(|found| found.body.get(8..12) == Some(&FILTER_HANDLE.to_ne_bytes()));
        Ok(ours
            .map(|found| found.attributes(TC_BYTES))
            .filter(|fields| fields.text(TCA_KIND) == Some("bpf"))
            .find_map(|fields| fields.nested(TCA_OPTIONS)?.u32(TCA_BPF_ID)))
    }

    /// Attaches `program` as our tc filter, atomically replacing any program that is there.
    pub fn set_tc(&self, link: u32, program: &Program) -> io::Result<()> {
        let clsact = tc(link, CLSACT_HANDLE, CLSACT, 0, &Attributes::new().text(TCA_KIND, "clsact"));
        match self.0.request(libc::RTM_NEWQDISC, flag::CREATE | flag::EXCL, &clsact) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }

        let options =
            Attributes::new().u32(TCA_BPF_FD, program.fd() as u32).text(TCA_BPF_NAME, &program.name);
        let options = options.u32(TCA_BPF_FLAGS, DIRECT_ACTION);
        let all = Attributes::new().text(TCA_KIND, "bpf").nested(TCA_OPTIONS, &options);

        self.0.request(libc::RTM_NEWTFILTER, flag::CREATE | flag::REPLACE, &filter(link, &all)).map(drop)
    }

    /// Removes our tc filter. The qdisc stays, because others may be using it by now.
    pub fn clear_tc(&self, link: u32) -> io::Result<()> {
        let body = filter(link, &Attributes::new().text(TCA_KIND, "bpf"));
        self.0.request(libc::RTM_DELTFILTER, 0, &body).map(drop)
    }
}
