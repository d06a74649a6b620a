//! Single commands on a chosen path, for scenarios that script their hosts.

use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_sim::check::volume::WriteEnd;

use super::iscsi::IscsiInitiator;
use super::nvme::NvmeInitiator;
use super::{Host, Initiator, Path, Protocol};

/// A command. A host's reservation key is its number, and all reservations are of type Write Exclusive.
#[derive(Clone, Debug)]
pub enum Request {
    /// Reads one block.
    Read(u64),
    /// Reads a number of blocks.
    ReadBlocks(u64, u32),
    /// Writes whole blocks.
    Write(u64, Vec<u8>),
    /// Registers the host's key.
    Register,
    /// Acquires the reservation.
    Reserve,
    /// Releases the reservation.
    Release,
    /// Preempts a key, and aborts the commands of its host.
    Preempt(u64),
    /// Lists the registered keys.
    ReadKeys,
    /// Lists the key of the holder, if there is one.
    ReadHolder,
}

/// The outcome of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Success without data.
    Done,
    /// The blocks that were read.
    Data(Vec<u8>),
    /// Reservation keys.
    Keys(Vec<u64>),
    /// A reservation forbids the command.
    Conflict,
    /// The target did not execute the command, because of a unit attention or a lack of resources.
    Retry,
    /// Another host has aborted the command.
    Aborted,
    /// The host should try another path.
    PathError,
    /// The namespace or logical unit does not exist.
    UnknownVolume,
    /// The blocks lie beyond the end of the volume.
    OutOfRange,
    /// Any other status.
    Error(String),
    /// The connection has closed, or the host's timeout has expired.
    Lost,
}

/// A session or controller of a host. Dropping it closes its connections.
pub struct Link<'a> {
    host: &'a Host,
    connection: Connection<'a>,
}

enum Connection<'a> {
    Nvme(NvmeInitiator<'a>, <NvmeInitiator<'a> as Initiator>::Connection),
    Iscsi(IscsiInitiator<'a>, <IscsiInitiator<'a> as Initiator>::Connection),
}

impl Host {
    /// Makes one attempt to connect over `path`.
    pub async fn link(&self, path: Path) -> Option<Link<'_>> {
        self.current.set(Some((path, self.env.true_time())));
        let connection = match self.protocol {
            Protocol::Nvme => {
                let initiator = NvmeInitiator::without_keep_alive(self);
                let association = initiator.connect(path).await?;
                Connection::Nvme(initiator, association)
            }
            Protocol::Iscsi => {
                let initiator = IscsiInitiator::new(self);
                let session = initiator.connect(path).await?;
                Connection::Iscsi(initiator, session)
            }
        };
        Some(Link { host: self, connection })
    }
}

impl Link<'_> {
    /// Sends `request` without involving the checker, again for as long as the target asks for that.
    pub async fn send(&self, request: &Request) -> Answer {
        loop {
            let answer = match &self.connection {
                Connection::Nvme(initiator, association) => initiator.send(association, request).await,
                Connection::Iscsi(initiator, session) => initiator.send(session, request).await,
            };
            if answer != Answer::Retry {
                return answer;
            }
        }
    }

    /// Returns true if the target reports this path as active/optimized, and `None` if it does not answer.
    pub async fn is_optimized(&self) -> Option<bool> {
        match &self.connection {
            Connection::Nvme(initiator, association) => initiator.is_optimized(association).await,
            Connection::Iscsi(initiator, session) => initiator.is_optimized(session).await,
        }
    }

    /// Fails the run, unless the volume's model tolerates the error `answer`.
    pub fn check_failure(&self, answer: &Answer) {
        let error = format!("{answer:?}");
        match answer {
            Answer::PathError => self.host.check_path_error(error),
            Answer::UnknownVolume => self.host.check_unknown_volume(error),
            Answer::OutOfRange => self.host.check_out_of_range(error),
            _ => self.host.check_error(error),
        }
    }

    /// Reads and checks block `lba`.
    pub async fn read(&self, lba: u64) -> Result<(), Answer> {
        let ticket = self.host.begin_read(lba, 1);
        match self.send(&Request::Read(lba)).await {
            Answer::Data(data) => {
                self.host.end_read(ticket, Some(&data));
                Ok(())
            }
            answer => {
                self.host.end_read(ticket, None);
                Err(answer)
            }
        }
    }

    /// Writes block `lba`. After an error, the caller must drop the link before the host sends another write.
    pub async fn write(&self, lba: u64) -> Result<(), Answer> {
        self.write_by(lba, async |request| self.send(request).await).await
    }

    /// Writes block `lba` like [`Self::write`], but gives up after `timeout`.
    pub async fn write_within(&self, lba: u64, timeout: Duration) -> Result<(), Answer> {
        let send = async |request: &Request| within(&self.host.env, timeout, self.send(request)).await;
        self.write_by(lba, async |request| send(request).await.unwrap_or(Answer::Lost)).await
    }

    async fn write_by(&self, lba: u64, send: impl AsyncFnOnce(&Request) -> Answer) -> Result<(), Answer> {
        let mut data = vec![0; self.host.bytes_of(1)];
        let ticket = self.host.begin_write(lba, &mut data, true);
        let answer = send(&Request::Write(lba, data)).await;
        let end = match answer {
            Answer::Done => WriteEnd::Done,
            Answer::Lost => WriteEnd::Unknown,
            _ => WriteEnd::Failed,
        };
        self.host.end_write(ticket, end);
        if answer == Answer::Done { Ok(()) } else { Err(answer) }
    }
}
