//! Fuzzes the NVMe/TCP controller: its parser, its commands, and the order of its events.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use base::random::SeededRandom;
use block::{Bufs, Pool};
use nvme::Key;
use target_core::scsi::{DataIn, NexusId, ScsiReply, Status};
use target_nvme::{
    Action, Addresses, CommandId, Context, Controller, ControllerIdentity, Directory, DiscoveryLog,
    HostAccess, MachineConfig, Namespace, PathState, QueueId, QueueMachine, Refusal,
};

use crate::FuzzTarget;

/// Each line of the input is a step. Its first byte selects one of four connections: an enabled admin queue, its I/O queue, a queue
/// whose host has not proved its secret, and a new one. The second says what happens, and the rest is hexadecimal.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "nvme",
    description: "NVMe/TCP queues: PDUs, admin and I/O commands, authentication, and failovers",
    input_bytes_max: 8192,
    run,
};

const OPEN_HOST: &str = "nqn.open";
const SECRET_HOST: &str = "nqn.secret";
/// What all queues can hold together.
const BUFFER_BYTES_MAX: usize = 128 << 20;

struct Subsystem {
    controllers: BTreeMap<u16, Arc<Controller>>,
    state: PathState,
}

impl Directory for Subsystem {
    fn is_current(&self, _: &str) -> bool {
        true
    }

    fn access(&self, _: &str, host: &str, _: SocketAddr) -> Result<Arc<HostAccess>, Refusal> {
        let secrets = match host {
            OPEN_HOST => None,
            SECRET_HOST => Some(vec![Key::new([1; 32])]),
            _ => return Err(Refusal::NotAllowed),
        };
        let namespace = Namespace {
            id: 1,
            guid: [6; 16],
            size_bytes: 1 << 30,
            logical_bytes: 512,
            physical_bytes: 4096,
            is_read_only: false,
        };

        Ok(Arc::new(HostAccess { secrets, namespaces: vec![namespace] }))
    }

    fn discover(&self, _: &str, local: SocketAddr) -> DiscoveryLog {
        DiscoveryLog { generation: 1, entries: vec![("nqn.pool".into(), local)] }
    }

    fn path_state(&self, _: &Controller, _: Option<&Key>) -> PathState {
        self.state
    }

    fn has_lease(&self, _: &Controller) -> bool {
        self.state == PathState::Serving
    }

    fn knows_sizes(&self, _: &Controller) -> bool {
        self.state != PathState::Pending
    }

    fn add_controller(&mut self, identity: ControllerIdentity) -> Option<Arc<Controller>> {
        let id = (1..).find(|id| !self.controllers.contains_key(id))?;

        Some(Arc::clone(self.controllers.entry(id).or_insert(Arc::new(Controller::new(
            id,
            identity,
            id,
            NexusId(1),
        )))))
    }

    fn find_controller(&self, id: u16) -> Option<Arc<Controller>> {
        self.controllers.get(&id).cloned()
    }

    fn remove_controller(&mut self, controller: &Controller) {
        assert!(self.controllers.remove(&controller.id).is_some(), "a controller ends once");
    }

    fn record_login(&mut self, controller: &Controller) {
        assert_ne!(controller.identity.host, SECRET_HOST, "the input cannot know the secret");
    }

    fn record_logout(&mut self, _: &Controller) {}
}

struct World {
    machine: QueueMachine,
    subsystem: Subsystem,
    pool: Pool,
    random: SeededRandom,
    now: Mono,
    attached: Vec<QueueId>,
    /// Each task's queue, and the length that it reads.
    tasks: Vec<(CommandId, QueueId, u32)>,
}

fn capsule(entry: &[u8], data: &[u8]) -> Vec<u8> {
    let mut pdu = vec![4, 0, 72, 72];
    pdu.extend((72 + data.len() as u32).to_le_bytes().iter().chain(entry));
    pdu.resize(72, 0);

    [&pdu, data].concat()
}

fn connect(host: &str, number: u8) -> Vec<u8> {
    let (mut entry, mut data) = ([0; 64], [0; 1024]);
    (entry[0], entry[4], entry[33], entry[39], entry[42], entry[44]) = (0x7f, 1, 4, 1, number, 127);
    data[16..18].copy_from_slice(&if number == 0 { [0xff; 2] } else { [1, 0] });
    data[256..264].copy_from_slice(b"nqn.pool");
    data[512..][..host.len()].copy_from_slice(host.as_bytes());

    let mut initialization = vec![0, 0, 128, 0, 128];
    initialization.resize(128, 0);
    [initialization, capsule(&entry, &data)].concat()
}

impl World {
    fn call<T>(&mut self, call: impl FnOnce(&mut QueueMachine, &mut Context<'_>) -> T) -> T {
        let World { machine, subsystem, pool, random, now, .. } = self;
        let result = call(machine, &mut Context { now: *now, pool, entropy: random, directory: subsystem });

        while let Some(action) = self.machine.poll_action() {
            self.handle(action);
        }
        assert!(self.pool.used_bytes() < BUFFER_BYTES_MAX);
        result
    }

    fn handle(&mut self, action: Action) {
        match action {
            Action::Attach(queue, controller) => {
                assert!(controller.identity.host == OPEN_HOST && !self.attached.contains(&queue));
                self.attached.push(queue);
            }
            Action::Detach { queue, .. } => {
                assert!(self.attached.contains(&queue) && self.tasks.iter().all(|task| task.1 != queue));
                self.attached.retain(|other| *other != queue);
            }
            Action::Execute { id, queue, namespace, task } => {
                assert!(self.attached.contains(&queue) && namespace == 1);
                self.tasks.push((id, queue, task.expected_in));
            }
            Action::Resume(queue) => _ = self.call(|machine, cx| machine.pump(cx, queue, None, usize::MAX)),
            Action::ControllerReset => self.call(QueueMachine::end_stale_queues),
            Action::Transmit(_)
            | Action::Idle(_)
            | Action::Abort(_)
            | Action::Aborted(_)
            | Action::Close(_) => {}
        }
    }

    fn accept(&mut self, first_bytes: &[u8]) -> QueueId {
        let address = SocketAddr::from(([10, 0, 0, 1], 4420));
        let queue = self.call(|machine, cx| machine.accept(cx, Addresses { peer: address, local: address }));

        queue
            .inspect(|queue| self.receive(*queue, first_bytes))
            .expect("four connections are below the limit")
    }

    fn receive(&mut self, queue: QueueId, mut bytes: &[u8]) {
        while !bytes.is_empty()
            && let Some(mut batch) = self.machine.take_rx(&self.pool, queue)
        {
            let mut total = 0;
            for buf in batch.direct.iter_mut().chain([&mut batch.staging]) {
                let len = buf.len().min(bytes.len() - total);
                buf[..len].copy_from_slice(&bytes[total..][..len]);
                total += len;
            }

            assert!(total > 0, "a receive has space");
            bytes = &bytes[total..];
            self.call(|machine, cx| machine.rx_done(cx, queue, batch, total));
            self.call(|machine, cx| machine.pump(cx, queue, None, usize::MAX));
        }
    }

    /// Ends the oldest task: without a reply, with `sense`, or successfully.
    fn end_task(&mut self, kind: u8, bytes: &[u8]) {
        let Some((id, _, len)) = (!self.tasks.is_empty()).then(|| self.tasks.remove(0)) else { return };
        let (status, data_in) = match kind {
            b'a' => return self.call(|machine, cx| machine.command_aborted(cx, id)),
            b'e' => (Status::CheckCondition, DataIn::None),
            _ if len % 512 == 0 => {
                (Status::Good, DataIn::Bufs(Bufs::from_buf([self.pool.get_zeroed(len as usize)])))
            }
            _ => (Status::Good, DataIn::Bytes(bytes.to_vec())),
        };

        let reply = ScsiReply { status, sense: Some(bytes.to_vec()), data_in, transfer_len: len.into() };
        self.call(|machine, cx| machine.command_done(cx, id, reply));
    }

    fn step(&mut self, queue: QueueId, kind: u8, bytes: &[u8]) {
        let number = bytes.iter().take(2).fold(0, |sum, byte| sum << 8 | usize::from(*byte));

        match kind {
            b'b' => self.receive(queue, bytes),
            b'c' => self
                .receive(queue, &capsule(&bytes[..bytes.len().min(64)], bytes.get(64..).unwrap_or_default())),
            b'z' => self.receive(queue, &vec![0; number]),
            b'a' | b'e' | b'g' => self.end_task(kind, bytes),
            b's' => {
                if let Some(batch) = self.machine.take_tx(queue) {
                    let len = if number == 0 { batch.total } else { batch.total.min(number) };
                    self.call(|machine, cx| machine.tx_done(cx, queue, batch, len));
                }
            }
            b't' => {
                self.now = self.now + Duration::from_millis(number as u64);
                self.call(QueueMachine::tick);
            }
            b'p' => {
                self.subsystem.state =
                    [PathState::Serving, PathState::Standby, PathState::Pending][number % 3];
                self.call(QueueMachine::refresh);
            }
            b'd' => self.call(|machine, cx| machine.detach(cx, queue)),
            b'k' => self.call(|machine, cx| machine.abort_commands(cx, queue, 1, 0)),
            b'x' => self.call(|machine, cx| machine.close(cx, queue)),
            _ => {}
        }
    }
}

fn run(input: &[u8]) {
    let mut world = World {
        machine: QueueMachine::new(MachineConfig {
            connections_max: 8,
            unauthenticated_max: 8,
            io_queues_max: 2,
        }),
        subsystem: Subsystem { controllers: BTreeMap::new(), state: PathState::Serving },
        pool: Pool::default(),
        random: SeededRandom::new(input.len() as u64),
        now: Mono::ZERO,
        attached: Vec::new(),
        tasks: Vec::new(),
    };

    let mut enable = [0; 64];
    (enable[0], enable[44], enable[48]) = (0x7f, 0x14, 1);
    let openings = [
        [connect(OPEN_HOST, 0), capsule(&enable, &[])].concat(),
        connect(OPEN_HOST, 1),
        connect(SECRET_HOST, 0),
        vec![],
    ];
    let queues = openings.map(|bytes| world.accept(&bytes));
    assert_eq!(world.machine.queues().count(), 2);

    for line in input.split(|byte| *byte == b'\n') {
        let [queue, kind, ref text @ ..] = *line else { continue };
        let digits = Vec::from_iter(
            text.iter().map(|digit| char::from(*digit).to_digit(16).unwrap_or(u32::from(*digit)) as u8),
        );
        let bytes = Vec::from_iter(digits.chunks_exact(2).map(|pair| pair[0] << 4 ^ pair[1]));

        world.step(queues[usize::from(queue % 4)], kind, &bytes);
    }

    world.call(QueueMachine::close_all);
    while !world.tasks.is_empty() {
        world.end_task(b'a', &[]);
    }

    assert!(world.attached.is_empty() && world.subsystem.controllers.is_empty());
    assert_eq!(world.pool.used_bytes(), 0, "ended queues hold no buffers");
}
