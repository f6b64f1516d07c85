//! Measures the CPU cost of a message between two nodes in one thread: `cargo run --release -p plinth-ha-cluster --example cost`.

use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Incarnation, Mono, NodeId};
use ha_cluster::link::{ClusterKey, Cx, LinkConfig, LinkEvent, Links, PeerConfig, Timers};
use rustix::time::{ClockId, clock_gettime};

/// Returns this thread's CPU time in microseconds, which excludes other load on the host.
fn thread_cpu_time_us() -> f64 {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    t.tv_sec as f64 * 1e6 + t.tv_nsec as f64 / 1e3
}

struct Pair {
    now: Mono,
    random: SeededRandom,
    links: [Links; 2],
    messages: u64,
    datagrams: u64,
}

impl Pair {
    fn new() -> Pair {
        let mut random = SeededRandom::new(1);
        let address = |n: u32| SocketAddr::from(([10, 0, 0, n as u8], 5405));
        let now = Mono::from_nanos(1_000_000);

        let links = [1, 2].map(|me| {
            let config = LinkConfig {
                cluster: "cost".into(),
                me: NodeId(me),
                incarnation: Incarnation(1),
                key: ClusterKey::new([1; 32]),
                peers: vec![PeerConfig { id: NodeId(3 - me), addresses: vec![address(3 - me)] }],
                timers: Timers::default(),
            };
            Links::new(&mut Cx { now, entropy: &mut random }, config)
        });

        let mut pair = Pair { now, random, links, messages: 0, datagrams: 0 };
        pair.run_until_idle();
        pair
    }

    /// Exchanges datagrams until there are none left, at most 32 at a time in each direction.
    fn run_until_idle(&mut self) {
        let mut idle_polls = 0;
        while idle_polls < 2 {
            for n in 0..2 {
                idle_polls += 1;
                self.now = self.now + Duration::from_nanos(500);

                let mut cx = Cx { now: self.now, entropy: &mut self.random };
                for _ in 0..32 {
                    let Some(datagram) = self.links[n].poll_datagram(&mut cx) else { break };
                    idle_polls = 0;
                    self.datagrams += 1;
                    self.links[1 - n].handle_datagram(&mut cx, 0, datagram.to, &datagram.bytes);
                }

                while let Some(event) = self.links[1 - n].poll_event() {
                    self.messages += u64::from(matches!(event, LinkEvent::Message { .. }));
                }
            }
        }
    }

    fn measure(&mut self, label: &str, bytes: usize, times: u32, batch_size: u32) {
        let message = vec![7; bytes];
        let messages = self.messages;
        let datagrams = self.datagrams;
        let start = thread_cpu_time_us();

        for _ in 0..times {
            for _ in 0..batch_size {
                let mut cx = Cx { now: self.now, entropy: &mut self.random };
                if let Err(error) = self.links[0].send(&mut cx, NodeId(2), &message) {
                    panic!("{error}");
                }
            }
            self.run_until_idle();
        }

        assert_eq!(self.messages - messages, u64::from(times * batch_size), "all messages must arrive");
        let us_per_message = (thread_cpu_time_us() - start) / f64::from(times * batch_size);
        println!(
            "{label:36} {us_per_message:9.2} us per message, {:6.2} datagrams, {:7.0} MB/s",
            (self.datagrams - datagrams) as f64 / f64::from(times * batch_size),
            bytes as f64 / us_per_message
        );
    }
}

fn main() {
    let mut pair = Pair::new();
    for _ in 0..2 {
        pair.measure("100 bytes, one at a time", 100, 20_000, 1);
        pair.measure("100 bytes, in batches of 100", 100, 500, 100);
        pair.measure("1 MiB", 1 << 20, 30, 1);
    }

    let start = thread_cpu_time_us();
    for _ in 0..200 {
        drop(Pair::new());
    }

    println!("{:36} {:9.2} us both ends", "a handshake", (thread_cpu_time_us() - start) / 200.0);
}
