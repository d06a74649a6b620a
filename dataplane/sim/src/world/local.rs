//! The kernel objects through which the processes of one machine communicate.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use ashlar_env::ipc::Charge;
use ashlar_env::sync::WaitList;

/// A kernel object that a message can carry. Clones refer to the same object.
#[derive(Clone)]
pub enum SimDescriptor {
    /// A sealed memory file.
    Memory(SimMemory),
    /// An event.
    Event(SimEvent),
    /// One end of a connection.
    Socket(Rc<SocketEnd>),
    /// One of the others, which an accepted connection has received.
    Charged(Box<Self>, Rc<Charge>),
}

/// A range of a memory file. Clones share the memory.
#[derive(Clone)]
pub struct SimMemory {
    pub(crate) file: Rc<vm_memory::MmapRegion<()>>,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) _charge: Option<Rc<Charge>>,
}

/// An event. Clones refer to the same event.
#[derive(Clone, Default)]
pub struct SimEvent(pub(crate) Rc<(Cell<bool>, WaitList)>);

/// One direction of a connection.
#[derive(Default)]
pub(crate) struct Pipe {
    /// Each byte, with the descriptors of the message that it starts.
    pub unread: RefCell<VecDeque<(u8, Vec<SimDescriptor>)>>,
    pub changed: WaitList,
}

/// One end of a connection. Dropping it ends the connection.
pub struct SocketEnd {
    pub(crate) incoming: Rc<Pipe>,
    pub(crate) outgoing: Rc<Pipe>,
    pub(crate) has_ended: Rc<Cell<bool>>,
}

impl SocketEnd {
    pub(crate) fn close(&self) {
        self.has_ended.set(true);
        self.incoming.changed.notify();
        self.outgoing.changed.notify();
    }
}

impl Drop for SocketEnd {
    fn drop(&mut self) {
        self.close();
    }
}

/// A listening socket.
#[derive(Default)]
pub(crate) struct Listening {
    pub backlog: RefCell<VecDeque<Rc<SocketEnd>>>,
    pub arrived: WaitList,
}
