//! A connected stream.

use std::io::{IoSlice, IoSliceMut, Read};
use std::net::SocketAddr;
use std::task::{Context, Poll};

use ashlar_env::Stream;
use ashlar_env::net::NetError;

use crate::env::SimEnv;
use crate::event::Kind;
use crate::rng::{Rate, digest};
use crate::world::net::{ConnId, NetState, SERVER, Side, conn, name};
use crate::world::node::NodeId;

/// One side of a connection.
pub struct SimStream {
    env: SimEnv,
    id: ConnId,
    side: Side,
    local: SocketAddr,
    peer: SocketAddr,
    is_released: bool,
}

impl SimStream {
    pub(crate) fn new(env: SimEnv, id: ConnId, side: Side, local: SocketAddr, peer: SocketAddr) -> Self {
        Self { env, id, side, local, peer, is_released: false }
    }

    /// Detaches an accepted connection from this reactor, so that another can adopt it.
    ///
    /// # Panics
    /// If this is the connecting side.
    #[must_use]
    pub fn release(mut self) -> super::SimAccepted {
        assert_eq!(self.side, SERVER, "only an accepted connection is released");
        self.is_released = true;
        super::SimAccepted::new(&self.env, self.id)
    }

    /// Half-closes the stream: sends FIN and keeps receiving. Hosts may do this; the targets never do.
    pub fn finish_sending(&self) {
        conn::send_fin(self.env.world(), &mut self.env.world().net.borrow_mut(), self.id, self.side);
    }

    /// Resets the connection for both sides.
    pub fn reset(&self) {
        conn::reset_both(self.env.world(), self.id);
    }

    /// Returns true, after waking the task, if this poll should return a spurious `Pending`.
    fn is_spuriously_pending(&self, net: &mut NetState, cx: &mut Context<'_>) -> bool {
        let rate = self.env.world().profile.net.spurious_pending;
        let is_spuriously_pending = net.conn(self.id).is_some_and(|conn| conn.rng.hits(rate));
        if is_spuriously_pending {
            cx.waker().wake_by_ref();
        }
        is_spuriously_pending
    }

    /// Returns how many bytes to transfer in this call, from 1 to `most`.
    fn transfer_len(&self, net: &mut NetState, most: usize) -> usize {
        let rate = self.env.world().profile.net.partial;
        let Some(conn) = net.conn(self.id) else { return most };
        if conn.rng.hits(rate) { 1 + conn.rng.index(most) } else { most }
    }
}

impl Stream for SimStream {
    fn peer_addr(&self) -> SocketAddr {
        self.peer
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let world = self.env.world();
        let mut net = world.net.borrow_mut();
        let Some(conn) = net.conn(self.id) else { return Poll::Ready(Err(NetError::Reset)) };
        let (near, far) = (self.side, 1 - self.side);
        let wanted: usize = bufs.iter().map(|buf| buf.len()).sum();
        let available = conn.ends[far].out.arrived.len();
        if conn.ends[near].shut || wanted == 0 {
            return Poll::Ready(Ok(0));
        }
        if available == 0 {
            if conn.ends[near].broken {
                return Poll::Ready(Err(NetError::Reset));
            }
            if conn.ends[far].out.fin_arrived {
                return Poll::Ready(Ok(0));
            }
            conn.ends[near].receiver = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if self.is_spuriously_pending(&mut net, cx) {
            return Poll::Pending;
        }
        let count = self.transfer_len(&mut net, wanted.min(available));
        let conn = net.conn(self.id).expect("the connection was just looked up");
        let mut left = count;
        for buf in bufs {
            let take = buf.len().min(left);
            left -= take;
            conn.ends[far].out.arrived.read_exact(&mut buf[..take]).expect("enough bytes have arrived");
        }
        conn.ends[far].wake_sender();
        world.log(Kind::Receive, name(self.id, near), count as u64, 0);
        Poll::Ready(Ok(count))
    }

    fn poll_send(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        let world = self.env.world();
        let mut net = world.net.borrow_mut();
        let Some(conn) = net.conn(self.id) else { return Poll::Ready(Err(NetError::Reset)) };
        let end = &mut conn.ends[self.side];
        if end.broken || end.shut || end.out.fin_sent {
            return Poll::Ready(Err(NetError::Reset));
        }
        let wanted: usize = bufs.iter().map(|buf| buf.len()).sum();
        if wanted == 0 {
            return Poll::Ready(Ok(0));
        }
        let free_bytes =
            world.profile.net.window_bytes.saturating_sub(end.out.in_flight_bytes + end.out.arrived.len());
        if free_bytes == 0 {
            end.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if self.is_spuriously_pending(&mut net, cx) {
            return Poll::Pending;
        }
        let count = self.transfer_len(&mut net, wanted.min(free_bytes));
        let mut bytes = Vec::with_capacity(count);
        for buf in bufs {
            let take = buf.len().min(count - bytes.len());
            bytes.extend_from_slice(&buf[..take]);
        }
        world.log(Kind::Send, name(self.id, self.side), count as u64, digest(&bytes));
        if let Some((receiver, _)) = NodeId::from_ip(self.peer.ip(), self.env.node()) {
            *net.sends.entry(self.env.node()).or_default().entry(receiver).or_default() += 1;
        }
        self.transmit_split(&mut net, bytes);
        Poll::Ready(Ok(count))
    }

    fn shutdown(&self) {
        let world = self.env.world();
        if !self.env.is_alive() {
            return;
        }
        let mut net = world.net.borrow_mut();
        conn::send_fin(world, &mut net, self.id, self.side);
        let Some(conn) = net.conn(self.id) else { return };
        conn.ends[self.side].shut = true;
        conn.ends[1 - self.side].out.arrived.clear();
        conn.ends[1 - self.side].wake_sender();
        conn.ends[self.side].wake();
    }
}

impl SimStream {
    /// Transmits `bytes` in segments split at arbitrary offsets.
    fn transmit_split(&self, net: &mut NetState, mut bytes: Vec<u8>) {
        let world = self.env.world();
        if world.planted.net_swaps_bytes && bytes.len() > 1 && net.fault(self.id, Rate(500)) {
            let at = net.conn(self.id).map_or(0, |conn| conn.rng.index(bytes.len() - 1));
            bytes.swap(at, at + 1);
        }
        let rate = world.profile.net.split;
        while !bytes.is_empty() {
            let len = bytes.len();
            let cut = net
                .conn(self.id)
                .map_or(len, |conn| if conn.rng.hits(rate) { 1 + conn.rng.index(len) } else { len });
            let rest = bytes.split_off(cut);
            conn::transmit(world, net, self.id, self.side, bytes);
            bytes = rest;
        }
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        if self.env.is_alive() && !self.is_released {
            conn::close(self.env.world(), self.id, self.side);
        }
    }
}
