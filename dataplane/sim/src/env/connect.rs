//! Connection establishment.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_env::net::NetError;

use super::SimEnv;
use super::stream::SimStream;
use crate::event::Kind;
use crate::rng::{Prng, Rate};
use crate::world::World;
use crate::world::net::conn::{Conn, End, Setup};
use crate::world::net::{CLIENT, ConnId, SERVER, conn, name};
use crate::world::node::NodeId;

/// Number of connection requests sent before the attempt times out. The backoff doubles from 1 s.
const ATTEMPTS_MAX: u32 = 5;

/// Connects to `address` from the node of `env`.
pub(crate) async fn connect(env: SimEnv, address: SocketAddr) -> Result<SimStream, NetError> {
    let Some((to, path)) = NodeId::from_ip(address.ip(), env.node()) else {
        return Err(NetError::Unreachable(format!("no route to {address}")));
    };
    let id = request(&env, to, path, address);
    Attempt { env, id: Some(id) }.await
}

struct Attempt {
    env: SimEnv,
    /// `None` once the stream has been handed out.
    id: Option<ConnId>,
}

impl Future for Attempt {
    type Output = Result<SimStream, NetError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let world = Rc::clone(self.env.world());
        let id = self.id.expect("an attempt is not polled after it completes");
        let mut net = world.net.borrow_mut();
        let Some(conn) = net.conn(id) else { return Poll::Ready(Err(NetError::Reset)) };
        match conn.setup {
            Setup::Waiting => {
                conn.ends[CLIENT].receiver = Some(cx.waker().clone());
                Poll::Pending
            }
            Setup::Failed(why) => Poll::Ready(Err(NetError::Unreachable(why.to_owned()))),
            Setup::Done => {
                let (local, peer) = (conn.ends[CLIENT].addr, conn.ends[SERVER].addr);
                self.id = None;
                Poll::Ready(Ok(SimStream::new(self.env.clone(), id, CLIENT, local, peer)))
            }
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(id) = self.id
            && self.env.is_alive()
        {
            conn::close(self.env.world(), id, CLIENT);
        }
    }
}

fn request(env: &SimEnv, to: NodeId, path: u8, address: SocketAddr) -> ConnId {
    let world = env.world();
    let mut net = world.net.borrow_mut();
    let id = net.allocate_id();
    let ip: IpAddr = if address.ip().is_loopback() { address.ip() } else { env.node().ip(path) };
    let local = SocketAddr::new(ip, net.allocate_port());
    let mut rng = Prng::split(net.seed, "connection", id);
    let wait = conn::delay(world, &mut rng);
    let mut server = End::new(to, address);
    // The server side does not exist until the request reaches a listener.
    server.state = conn::SocketState::Closed;
    let conn = Conn { path, setup: Setup::Waiting, ends: [End::new(env.node(), local), server], rng };
    net.conns.insert(id, conn);
    drop(net);
    world.log(Kind::Connect, id, u64::from(env.node().0), u64::from(address.port()));
    world.after(wait, move |world| arrive(world, id, 0));
    id
}

/// Delivers a connection request, which is accepted, refused, or dropped and retried.
fn arrive(world: &Rc<World>, id: ConnId, tries: u32) {
    let faults = world.profile.net;
    let mut net = world.net.borrow_mut();
    let Some(conn) = net.conn(id) else { return };
    let (from, to, path) = (conn.ends[CLIENT].node, conn.ends[SERVER].node, conn.path);
    let address = conn.ends[SERVER].addr;
    let power_is_off = conn.rng.hits(Rate::percent(50));
    let (refused, lost) = (net.fault(id, faults.refuse), net.fault(id, faults.loss));
    let cut = net.is_path_down(from, to, path) || net.is_path_down(to, from, path);
    let known = usize::from(to.0) < world.nodes.borrow().all.len();
    let up = known && world.nodes.borrow().get(to).alive;
    if cut || lost || !known || (!up && power_is_off) {
        drop(net);
        return retry_connect(world, id, tries);
    }
    let listener = net.listener_at(to, address.ip(), address.port());
    let Some(listener) = listener.filter(|_| up && !refused) else {
        drop(net);
        return fail(world, id, "connection refused");
    };
    let state = net.listeners.get_mut(&listener).expect("the listener was just looked up");
    if state.backlog.len() >= faults.backlog {
        drop(net);
        world.marks.hit("net: backlog full");
        return retry_connect(world, id, tries);
    }
    state.backlog.push(id);
    if let Some(waker) = state.waker.take() {
        waker.wake();
    }
    let conn = net.conn(id).expect("the connection was just looked up");
    conn.ends[SERVER].state = conn::SocketState::Open;
    let wait = conn::delay(world, &mut conn.rng);
    drop(net);
    world.log(Kind::Accept, id, u64::from(to.0), u64::from(address.port()));
    world.after(wait, move |world| {
        if let Some(conn) = world.net.borrow_mut().conn(id) {
            conn.setup = Setup::Done;
            conn.ends[CLIENT].wake_receiver();
        }
    });
}

fn retry_connect(world: &Rc<World>, id: ConnId, tries: u32) {
    if tries + 1 == ATTEMPTS_MAX {
        return fail(world, id, "no answer");
    }
    world.after(1_000_000_000 << tries, move |world| arrive(world, id, tries + 1));
}

fn fail(world: &Rc<World>, id: ConnId, why: &'static str) {
    world.log(Kind::Refuse, id, 0, 0);
    let wait = {
        let mut net = world.net.borrow_mut();
        let Some(conn) = net.conn(id) else { return };
        conn::delay(world, &mut conn.rng)
    };
    world.after(wait, move |world| {
        if let Some(conn) = world.net.borrow_mut().conn(id) {
            conn.setup = Setup::Failed(why);
            conn.ends[CLIENT].wake_receiver();
        }
        world.log(Kind::Reset, name(id, CLIENT), 0, 0);
    });
}
