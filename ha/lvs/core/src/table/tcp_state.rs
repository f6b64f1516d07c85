//! TCP state tracking for a director, which sees no sequence numbers and often only one direction.

use crate::model::{Direction, FlowState, TcpFlags};

/// Whether a connection in `state` counts as active. All others are inactive, including UDP connections.
pub fn is_active(state: FlowState) -> bool {
    matches!(state, FlowState::Established | FlowState::SynSent | FlowState::SynRecv | FlowState::SynAck)
}

/// Returns the state after a packet. `sees_replies` is true if the connection's forwarding method is a form of NAT. A new TCP
/// connection starts in [`FlowState::None`]. If several flags are set, the first of RST, SYN, FIN and ACK applies.
pub fn next_state(state: FlowState, direction: Direction, sees_replies: bool, flags: TcpFlags) -> FlowState {
    if state == FlowState::Udp {
        return state;
    }

    let first =
        [TcpFlags::RST, TcpFlags::SYN, TcpFlags::FIN, TcpFlags::ACK].into_iter().find(|f| flags.has(*f));
    match (first, direction) {
        (None, _) => FlowState::Close,
        (Some(flag), Direction::Inbound) => inbound(state, flag, sees_replies),
        (Some(flag), Direction::Outbound) => outbound(state, flag),
    }
}

fn inbound(state: FlowState, flag: u8, sees_replies: bool) -> FlowState {
    use FlowState::{
        Close, CloseWait, Established, FinWait, LastAck, Listen, SynAck, SynRecv, SynSent, TimeWait,
    };
    match (flag, state) {
        (TcpFlags::SYN, Established | SynSent) => Established,
        (TcpFlags::SYN, _) => SynRecv,
        (TcpFlags::FIN, FlowState::None) => Close,
        (TcpFlags::FIN, Established) if sees_replies => CloseWait,
        (TcpFlags::FIN, Established) => FinWait,
        (TcpFlags::FIN, FinWait) if sees_replies => TimeWait,
        (TcpFlags::FIN, SynRecv | SynAck) => TimeWait,
        (TcpFlags::ACK, FlowState::None | SynRecv | SynAck) => Established,
        (TcpFlags::ACK, LastAck) => Close,
        (TcpFlags::RST, SynAck) if sees_replies => SynRecv,
        (TcpFlags::RST, SynRecv | LastAck | Listen) => state,
        (TcpFlags::RST, _) => Close,
        _ => state,
    }
}

fn outbound(state: FlowState, flag: u8) -> FlowState {
    use FlowState::{Close, CloseWait, Established, FinWait, Listen, SynAck, SynRecv, SynSent, TimeWait};
    match (flag, state) {
        (TcpFlags::SYN, Established | SynRecv | Listen) => state,
        (TcpFlags::SYN, SynAck) => SynRecv,
        (TcpFlags::SYN, _) => SynSent,
        (TcpFlags::FIN, Established) => FinWait,
        (TcpFlags::FIN, FlowState::None | SynRecv | CloseWait | SynAck) => TimeWait,
        (TcpFlags::ACK, FlowState::None | SynRecv | Listen | SynAck) => Established,
        (TcpFlags::RST, SynSent | TimeWait) => state,
        (TcpFlags::RST, _) => Close,
        _ => state,
    }
}
