//! The execution of one request on the volume.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::ipc::Ipc;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{Operation, Outcome};
use ashlar_env::{Volume, VolumeError};

use crate::block::{self, Command, HEADER_BYTES, Status};
use crate::connection::Connection;
use crate::ring::Chain;

/// The time between a path error and the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The bytes that one operation discards or zeroes. A volume orders this much before all later operations.
const UNMAP_STEP_BYTES: u64 = 64 << 20;

/// A request that was taken from a queue.
pub(crate) struct Request {
    pub queue: usize,
    pub head: u16,
    pub chain: Chain,
    /// The error is the status of an invalid request.
    pub command: Result<Command, Status>,
}

impl Request {
    /// Returns the size of the request's data.
    pub fn data_bytes(&self) -> u32 {
        self.command.map_or(0, |command| command.data_bytes(&self.chain))
    }

    /// Returns the size of the largest buffer that the request needs at a time.
    pub fn buffer_bytes(&self) -> usize {
        (self.data_bytes() as usize).min(MAX_BYTES)
    }

    /// Returns the status of a request that need not wait, such as a read from memory. Otherwise does nothing.
    #[inline]
    pub fn try_execute<E: Ipc, V: Volume>(&self, connection: &Connection<E, V>) -> Option<Status> {
        let range = match self.command {
            Ok(Command::Read(range)) if (1..=MAX_BYTES).contains(&(self.data_bytes() as usize)) => range,
            Ok(_) => return None,
            Err(status) => return Some(status),
        };
        let operation = Operation::Read { range };
        let Outcome::Data(data) = connection.volume.try_execute(connection.issuer(), &operation)? else {
            return None;
        };
        connection.counter.record_start(&operation);
        connection.counter.record_read(data.len() as u64, Duration::ZERO);
        Some(self.deliver(connection, 0, &data).err().unwrap_or(Status::Ok))
    }

    /// Executes the request, and returns it with its status. It fails early if it is abandoned.
    pub async fn execute<E: Ipc, V: Volume>(self, connection: Rc<Connection<E, V>>) -> (Self, Status) {
        let status = self.run(&connection).await.err().unwrap_or(Status::Ok);
        (self, status)
    }

    async fn run<E: Ipc, V: Volume>(&self, connection: &Connection<E, V>) -> Result<(), Status> {
        let command = self.command?;
        let shift = connection.volume.info().block_size.shift();
        let (whole, step_bytes) = match command {
            Command::Read(range) | Command::Write(range) => (range, MAX_BYTES as u64),
            Command::Discard(range) | Command::WriteZeroes { range, .. } => (range, UNMAP_STEP_BYTES),
            Command::Flush => (BlockRange::new(Lba(0), 1).expect("one block is a range"), UNMAP_STEP_BYTES),
            Command::GetId => return self.deliver(connection, 0, &block::serial(&connection.info())),
        };
        // A request that fits one operation is not divided, and so is as atomic as with any other protocol.
        let step = if whole.blocks() << shift <= step_bytes { u64::MAX } else { step_bytes >> shift };
        for range in whole.pieces(step) {
            let done_bytes = (range.first().0 - whole.first().0) << shift;
            if done_bytes > 0 {
                yield_now().await;
            }
            self.run_step(connection, command, range, done_bytes).await?;
        }
        Ok(())
    }

    /// Executes `command` on `range`, which starts `done_bytes` into it. Waits for as long as the volume is unreachable,
    /// because a guest has no other path, and takes any error as final.
    async fn run_step<E: Ipc, V: Volume>(
        &self,
        connection: &Connection<E, V>,
        command: Command,
        range: BlockRange,
        done_bytes: u64,
    ) -> Result<(), Status> {
        let Connection { env, volume, counter, .. } = connection;
        let started = env.now();
        let mut is_first = true;
        let outcome = loop {
            let durability = connection.durability.get();
            let operation = match command {
                Command::Read(_) => Operation::Read { range },
                Command::Write(_) => {
                    let bytes = (range.blocks() << volume.info().block_size.shift()) as usize;
                    // The one copy that is checksummed and stored. It is not held between attempts.
                    let mut data = connection.buffers.alloc(bytes).await;
                    self.chain.read(
                        &connection.memory.borrow(),
                        HEADER_BYTES + done_bytes as u32,
                        &mut data,
                    )?;
                    memcpy::count(CopyPath::GuestMemory, bytes);
                    Operation::Write { range, data: data.freeze(), durability }
                }
                Command::Discard(_) => Operation::Unmap { ranges: Box::new([range]) },
                Command::WriteZeroes { free, .. } => Operation::WriteZeroes { range, free, durability },
                Command::Flush => Operation::Flush,
                Command::GetId => unreachable!("the serial number needs no operation"),
            };
            if connection.has_abandoned(self.queue) {
                return Err(Status::IoError);
            }
            if std::mem::take(&mut is_first) {
                counter.record_start(&operation);
            }
            match volume.execute(connection.issuer(), operation).await {
                Ok(outcome) => break outcome,
                Err(_) if connection.has_abandoned(self.queue) => return Err(Status::IoError),
                Err(VolumeError::NotServed | VolumeError::Aborted) => {}
                Err(VolumeError::Unsupported) => return Err(Status::Unsupported),
                Err(_) => return Err(Status::IoError),
            }
            loop {
                env.sleep_until(env.now().plus(RETRY_DELAY)).await;
                if connection.has_abandoned(self.queue) {
                    return Err(Status::IoError);
                }
                // QEMU stops the queues in turn, so the next one would have to wait for a new attempt.
                if connection.abandoned_queue.get().is_none() {
                    break;
                }
            }
        };
        let latency = env.now().since(started);
        if let Outcome::Data(data) = outcome {
            counter.record_read(data.len() as u64, latency);
            self.deliver(connection, done_bytes as u32, &data)?;
        } else if let Command::Write(_) = command {
            counter.record_write(latency);
        }
        Ok(())
    }

    /// Copies `data` into the guest's writable buffers, `done_bytes` after their start.
    #[inline]
    fn deliver<E: Ipc, V>(
        &self,
        connection: &Connection<E, V>,
        done_bytes: u32,
        data: &[u8],
    ) -> Result<(), Status> {
        memcpy::count(CopyPath::GuestMemory, data.len());
        Ok(self.chain.write(&connection.memory.borrow(), self.chain.readable_bytes + done_bytes, data)?)
    }
}
