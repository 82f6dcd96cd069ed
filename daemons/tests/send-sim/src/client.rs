//! A client that behaves like the SDKs: after a reconnect, it first repeats its unanswered SENDs. Its user sends some
//! of the refused messages again.

use wk_types::{ConnId, Reason};

use crate::network::{Network, Packet, Pid};
use crate::simulator::Settings;

/// One SEND frame. Its `client_seq` is its index in [`Client::attempts`] plus 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attempt {
    /// Index of the first attempt of this message.
    pub(crate) message: usize,
    pub(crate) channel: usize,
    pub(crate) conn: ConnId,
    pub(crate) sent_ms: u64,
    pub(crate) response: Option<Response>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) reason: Reason,
    pub(crate) message_seq: u64,
    pub(crate) received_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Disconnected { until_ms: u64 },
    Connecting(ConnId),
    Connected(ConnId),
}

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) pid: Pid,
    pub(crate) uid: String,
    pub(crate) attempts: Vec<Attempt>,
    /// Number of connections that a gateway has closed.
    pub(crate) closed_count: u32,
    settings: Settings,
    state: State,
    /// Messages without a response, in the order of sending.
    unanswered: Vec<usize>,
    refused: Vec<usize>,
}

pub(crate) fn gateway_of(conn: ConnId) -> Pid {
    Pid::try_from(conn.0 % 100).unwrap()
}

impl Client {
    pub(crate) fn new(pid: Pid, settings: Settings) -> Self {
        Self {
            pid,
            uid: format!("user{pid}"),
            attempts: Vec::new(),
            closed_count: 0,
            settings,
            state: State::Disconnected { until_ms: 0 },
            unanswered: Vec::new(),
            refused: Vec::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.unanswered.is_empty() && matches!(self.state, State::Connected(_))
    }

    /// Drops the connection. The gateway does not always notice.
    pub(crate) fn disconnect(&mut self, network: &mut Network) {
        let (State::Connecting(conn) | State::Connected(conn)) = self.state else { return };
        if network.chance(70) {
            network.send(self.pid, gateway_of(conn), Packet::Close(conn));
        }
        self.state = State::Disconnected { until_ms: network.now_ms + network.choose(&[100, 500, 3_000]) };
    }

    pub(crate) fn keep_connected(&mut self, gateways: [Pid; 2], network: &mut Network) {
        match self.state {
            State::Disconnected { until_ms } if until_ms <= network.now_ms => {
                let gateway = network.choose(&gateways);
                let conn = ConnId((network.now_ms * 100 + u64::from(self.pid)) * 100 + u64::from(gateway));
                network.send(self.pid, gateway, Packet::Connect(conn, self.uid.clone()));
                self.state = State::Connecting(conn);
            }
            State::Connecting(conn) | State::Connected(conn) if !gateways.contains(&gateway_of(conn)) => {
                self.disconnect(network);
            }
            _ => {}
        }
    }

    pub(crate) fn send_new(&mut self, network: &mut Network) {
        self.send(self.attempts.len(), network);
    }

    pub(crate) fn send_refused_again(&mut self, network: &mut Network) {
        if let Some(message) = self.refused.pop() {
            self.send(message, network);
        }
    }

    fn send(&mut self, message: usize, network: &mut Network) {
        let State::Connected(conn) = self.state else { return };
        let channel = self.attempts.get(message).map_or_else(|| network.choose(&[0, 0, 1]), |first| first.channel);
        self.attempts.push(Attempt { message, channel, conn, sent_ms: network.now_ms, response: None });
        self.unanswered.push(message);
        let client_seq = self.attempts.len().try_into().unwrap();
        let channel_id = self.settings.channel_ids()[channel].clone();
        let client_msg_no = if has_msg_no(message) { message.to_string() } else { String::new() };
        network.send(self.pid, gateway_of(conn), Packet::Send { conn, client_seq, channel_id, client_msg_no });
    }

    pub(crate) fn on_packet(&mut self, packet: &Packet, network: &mut Network) {
        match *packet {
            Packet::Connack(conn) if self.state == State::Connecting(conn) => {
                self.state = State::Connected(conn);
                for message in std::mem::take(&mut self.unanswered).into_iter().filter(|message| has_msg_no(*message)) {
                    self.send(message, network);
                }
            }
            Packet::Sendack { conn, client_seq, reason, message_seq } if self.state == State::Connected(conn) => {
                let attempt = &mut self.attempts[client_seq as usize - 1];
                let previous = attempt.response.replace(Response { reason, message_seq, received_ms: network.now_ms });
                assert_eq!(previous, None, "seed {}: a SEND was answered twice", self.settings.seed);
                self.unanswered.retain(|message| *message != attempt.message);
                self.refused.extend((!reason.is_success()).then_some(attempt.message));
            }
            Packet::Close(conn) if [State::Connecting(conn), State::Connected(conn)].contains(&self.state) => {
                self.closed_count += 1;
                self.disconnect(network);
            }
            _ => {}
        }
    }
}

/// Some messages have no `client_msg_no`. They are not repeated, because the log could not recognise them.
fn has_msg_no(message: usize) -> bool {
    message % 8 != 7
}
