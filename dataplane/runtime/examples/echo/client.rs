//! The client: busy-polls and keeps a fixed number of commands in flight on each connection.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::server::{COMMAND_BYTES, REPLY_BYTES};

/// A minimal epoll wrapper, used by the client and the plain server.
pub struct Poll {
    fd: OwnedFd,
    events: Vec<Event>,
}

impl Poll {
    pub fn new() -> Self {
        Self { fd: epoll::create(CreateFlags::CLOEXEC).unwrap(), events: Vec::with_capacity(64) }
    }

    pub fn add(&self, fd: impl AsFd, token: usize, events: EventFlags) {
        epoll::add(&self.fd, fd, EventData::new_u64(token as u64), events).unwrap();
    }

    /// Fetches pending events without blocking and returns their number.
    pub fn wait(&mut self) -> usize {
        self.events.clear();
        epoll::wait(&self.fd, spare_capacity(&mut self.events), Some(&Timespec::default())).unwrap_or(0)
    }

    pub fn token(&self, at: usize) -> usize {
        let Event { data, .. } = self.events[at];
        data.u64() as usize
    }
}

/// Pins the calling thread, if the process may use `core`.
pub fn pin(core: usize) {
    let mut set = CpuSet::new();
    set.set(core);
    let _ = sched_setaffinity(None, &set);
}

struct Connection {
    stream: TcpStream,
    /// Bytes of an unfinished reply.
    part: usize,
}

/// Runs the load for `time` and returns replies per second, excluding the first 20 % as warm-up.
pub fn run(address: SocketAddr, core: usize, connections: usize, depth: usize, time: Duration) -> f64 {
    let load = move || {
        pin(core);
        drive(address, connections, depth, time)
    };
    std::thread::spawn(load).join().expect("the client runs")
}

fn drive(address: SocketAddr, connections: usize, depth: usize, time: Duration) -> f64 {
    let commands: Vec<u8> =
        [4].into_iter().chain([0; COMMAND_BYTES - 1]).cycle().take(depth * COMMAND_BYTES).collect();
    let mut poll = Poll::new();
    let mut open: Vec<Connection> = (0..connections)
        .map(|at| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_nodelay(true).unwrap();
            stream.write_all(&commands).unwrap();
            stream.set_nonblocking(true).unwrap();
            poll.add(&stream, at, EventFlags::IN);
            Connection { stream, part: 0 }
        })
        .collect();
    let mut buffer = vec![0; 1 << 20];
    let (start, mut begin, mut replies) = (Instant::now(), None, 0);
    loop {
        let passed = start.elapsed();
        if passed >= time {
            break;
        }
        if begin.is_none() && passed >= time / 5 {
            begin = Some(Instant::now());
            replies = 0;
        }
        for at in 0..poll.wait() {
            let connection = &mut open[poll.token(at)];
            let len = match connection.stream.read(&mut buffer) {
                Ok(len @ 1..) => len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                other => panic!("the server closed the connection: {other:?}"),
            };
            connection.part += len;
            let complete = connection.part / REPLY_BYTES;
            connection.part %= REPLY_BYTES;
            replies += complete;
            if complete > 0 {
                // Commands are small, so the socket buffer always has space for all that are in flight.
                connection.stream.write_all(&commands[..complete * COMMAND_BYTES]).unwrap();
            }
        }
    }
    replies as f64 / begin.expect("a round outlasts its warm-up").elapsed().as_secs_f64()
}
