//! Generic netlink: each driver has a family, whose ID is looked up through the controller.

use std::io;

use crate::netlink::{Attributes, Message, Protocol, ReceivedAttributes, Socket};

/// The controller's own family.
const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// The generic netlink header: command, version and two reserved bytes.
const HEADER_BYTES: usize = 4;

/// A connection to a driver's generic netlink family.
#[derive(Debug)]
pub struct Family {
    socket: Socket,
    id: u16,
    version: u8,
}

impl Family {
    /// Looks up the family called `name`, to be used with protocol `version`. Fails with `NotFound` if the driver is not loaded.
    pub fn open(name: &str, version: u8) -> io::Result<Family> {
        let controller = Family { socket: Socket::open(Protocol::Generic)?, id: CONTROLLER, version: 1 };
        let replies = controller.request(GET_FAMILY, &Attributes::new().text(FAMILY_NAME, name))?;
        let id = replies.iter().find_map(|reply| Family::fields(reply).u16(FAMILY_ID));
        let id = id.ok_or_else(|| {
            io::Error::other(format!("the kernel's reply lacks the ID of the generic netlink family {name}"))
        })?;

        Ok(Family { id, version, ..controller })
    }

    fn body(&self, command: u8, attributes: &Attributes) -> Vec<u8> {
        [&[command, self.version, 0, 0], attributes.as_bytes()].concat()
    }

    /// Sends a command and waits for its acknowledgment. Returns the replies that preceded it.
    pub fn request(&self, command: u8, attributes: &Attributes) -> io::Result<Vec<Message>> {
        self.socket.request(self.id, 0, &self.body(command, attributes))
    }

    /// Sends `command` as a dump request and returns all replies.
    pub fn dump(&self, command: u8, attributes: &Attributes) -> io::Result<Vec<Message>> {
        self.socket.dump(self.id, &self.body(command, attributes))
    }

    /// Returns the attributes of a reply.
    pub fn fields(reply: &Message) -> ReceivedAttributes<'_> {
        reply.attributes(HEADER_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_name_resolves_to_id() {
        let controller = Family::open("nlctrl", 2).unwrap();
        assert_eq!(controller.id, CONTROLLER);

        let all = controller.dump(GET_FAMILY, &Attributes::new()).unwrap();
        assert!(all.iter().any(|family| Family::fields(family).text(FAMILY_NAME) == Some("nlctrl")));
        assert_eq!(Family::open("nosuchfamily", 1).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
