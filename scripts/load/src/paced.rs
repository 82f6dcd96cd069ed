//! A load that another program controls. Each user writes to one channel of `--members` users: a personal chat if these
//! are two, otherwise the group `<prefix>group<number>`, which must exist.
//!
//! Each line of standard input is `RATE WINDOW SENDERS`: the deliveries a second from now on, the maximum number of
//! outstanding deliveries, and the number of users who send. The response has the figures since the previous line.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep};
use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::cpu::as_f64;
use crate::idle::connect_all;
use crate::rate::parse_due;
use tally::Tally;

mod tally;

struct Run {
    options: Options,
    members: usize,
    start: Instant,
    /// Unit: deliveries a second.
    rate: Cell<f64>,
    /// Unit: deliveries.
    window: Cell<u64>,
    senders: Cell<usize>,
    outboxes: Vec<Outbox>,
    tally: RefCell<Tally>,
}

/// Messages that a user has to send.
#[derive(Default)]
struct Outbox {
    due_times: RefCell<Vec<Duration>>,
    filled: Notify,
}

pub(crate) async fn run(options: &Options, members: usize, tick: Duration) -> anyhow::Result<()> {
    ensure!(members >= 2, "--members must be at least 2");
    ensure!(options.connections >= members, "--connections must be at least --members");
    ensure!(options.connections.is_multiple_of(members), "--connections must be a multiple of --members");
    let clients = connect_all(options).await?;
    let run = Rc::new(Run {
        options: options.clone(),
        members,
        start: Instant::now(),
        rate: Cell::default(),
        window: Cell::default(),
        senders: Cell::new(options.connections),
        outboxes: clients.iter().map(|_| Outbox::default()).collect(),
        tally: RefCell::new(Tally::new(clients.len(), members)),
    });
    let local = LocalSet::new();
    let work = local.run_until(async {
        for (user, client) in clients.into_iter().enumerate() {
            let run = Rc::clone(&run);
            spawn_local(async move {
                // A user ends only if its connection fails.
                run.run_user(client, user).await.ok();
                run.tally.borrow_mut().on_disconnect();
            });
        }
        spawn_local(Rc::clone(&run).pace(tick));
        run.serve_commands().await
    });
    work.await
}

impl Run {
    async fn serve_commands(&self) -> anyhow::Result<()> {
        while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
            let line = line?;
            let fields: Vec<&str> = line.split(' ').collect();
            let [rate, window, senders] = fields[..] else { bail!("expected RATE WINDOW SENDERS") };
            self.rate.set(rate.parse()?);
            self.window.set(window.parse()?);
            self.senders.set(senders.parse::<usize>()?.clamp(1, self.outboxes.len()));
            crate::print_line(&self.tally.borrow_mut().take_sample(self.start.elapsed()).to_string());
        }
        Ok(())
    }

    /// Assigns the messages that become due to random users.
    async fn pace(self: Rc<Self>, tick: Duration) {
        let receivers = as_f64(self.members as u64 - 1);
        let mut previous = self.start.elapsed();
        let mut due_messages = 0.0;
        loop {
            sleep(tick).await;
            let now = self.start.elapsed();
            due_messages += self.rate.get() / receivers * now.saturating_sub(previous).as_secs_f64();
            previous = now;
            let mut tally = self.tally.borrow_mut();
            while due_messages >= 1.0 && tally.outstanding() < self.window.get() {
                due_messages -= 1.0;
                if let Some(outbox) = self.outboxes.get(fastrand::usize(..self.senders.get())) {
                    outbox.due_times.borrow_mut().push(now);
                    outbox.filled.notify_one();
                    tally.on_due();
                }
            }
            // Messages that did not fit into the window are not sent later.
            due_messages = due_messages.fract();
        }
    }

    async fn run_user(&self, mut client: Client, user: usize) -> anyhow::Result<()> {
        let prefix = &self.options.prefix;
        let (channel_id, channel_type) = match self.members {
            2 => (format!("{prefix}{}", user ^ 1), ChannelType::PERSON),
            members => (format!("{prefix}group{}", user / members), ChannelType::GROUP),
        };
        let outbox = self.outboxes.get(user).context("an unknown user")?;
        let payload = vec![b'x'; self.options.payload];
        let mut sent = 0_u64;
        loop {
            for due in outbox.due_times.take() {
                sent += 1;
                client.queue_send(&channel_id, channel_type, &format!("{}-{sent}", due.as_micros()), &payload)?;
            }
            client.flush().await?;
            let read = client.read_frames(|frame, out| {
                let mut tally = self.tally.borrow_mut();
                match frame {
                    ServerFrame::Sendack(ack) if ack.reason.is_success() => {
                        tally.on_accepted(user, ack.client_seq, ack.message_seq);
                    }
                    ServerFrame::Sendack(_) => tally.on_refused(),
                    ServerFrame::Recv(recv) => {
                        let latency = self.start.elapsed().saturating_sub(parse_due(recv.client_msg_no)?);
                        tally.on_recv(user, recv.message_seq, latency);
                        let receipt =
                            Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                        encode::recvack(out, &receipt, VERSION);
                    }
                    _ => {}
                }
                Ok(())
            });
            // Both futures are cancel-safe.
            tokio::select! {
                result = read => result?,
                () = outbox.filled.notified() => {}
            }
        }
    }
}
