//! The iSCSI host model. It logs in like a real initiator, keeps several commands in flight, reconnects under
//! the same name after a failure, and records every command in the checker.

#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../../../../target-iscsi/tests/common/bytes.rs"]
mod bytes;
mod request;
mod session;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_iscsi::wire::request::function;
use ashlar_sim::check::volume::WriteEnd;
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{NodeId, SimEnv};

use super::{Answer, Host, Initiator, Kind, Path, Request, WriteTicket, iqn_of};
use bytes::Digests;
use session::{Options, Reply, Session};

/// The TCP port of iSCSI targets.
pub const PORT: u16 = 3260;
/// How long a host waits for one reply, by default.
const TIMEOUT: Duration = Duration::from_secs(40);
const FUA: u8 = 0x08;
const TASK_ABORTED: u8 = 0x40;
const BUSY: u8 = 0x08;

/// The iSCSI initiator of a host.
pub(super) struct IscsiInitiator<'a> {
    host: &'a Host,
    env: &'a SimEnv,
    /// The node of the latest session.
    node: Cell<Option<NodeId>>,
    /// Unanswered writes from sessions that may still exist on that node. Writes that are never fenced may
    /// take effect at any time.
    unknown: RefCell<Vec<WriteTicket>>,
}

fn cdb16(code: u8, flags: u8, lba: u64, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (code, flags);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

impl Initiator for IscsiInitiator<'_> {
    type Connection = Session;

    async fn connect(&self, path: Path) -> Option<Session> {
        self.log_in(path).await
    }

    async fn run_workload(&self, session: Session) {
        self.run_session(&session).await;
        // A gateway cannot fence what it forwarded before it restarted, or before it lost the owner.
        if self.host.volume.export.is_forwarded() {
            self.unknown.take().into_iter().for_each(|ticket| self.host.end_write(ticket, WriteEnd::Unknown));
        }
    }

    async fn fetch(&self, session: &Session, lba: u64, blocks: u64) -> Option<Vec<u8>> {
        let cdb = cdb16(0x88, 0, lba, blocks as u32);
        let reply = self.call(session, cdb, Vec::new(), self.host.bytes_of(blocks) as u32).await?;
        if !reply.is_good() {
            self.check_failure("READ", &reply);
            return None;
        }
        Some(reply.data)
    }

    async fn send(&self, session: &Session, request: &Request) -> Answer {
        self.send_request(session, request).await
    }

    async fn is_optimized(&self, session: &Session) -> Option<bool> {
        self.is_alua_optimized(session).await
    }
}

impl<'a> IscsiInitiator<'a> {
    pub fn new(host: &'a Host) -> Self {
        Self { host, env: &host.env, node: Cell::new(None), unknown: RefCell::default() }
    }

    fn timeout(&self) -> Duration {
        self.host.multipath.timeout.unwrap_or(TIMEOUT)
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random_below(bound)
    }

    /// Logs in with the host's fixed ISID. Session reinstatement fences all commands of the previous session
    /// with the same node.
    async fn log_in(&self, path: Path) -> Option<Session> {
        let lengths = [512, 1000, 4096, 8192, 65536, 262_144];
        let length = |index: u64| lengths[index as usize % lengths.len()];
        let options = Options {
            digests: Digests { header: self.random_below(2) == 0, data: self.random_below(2) == 0 },
            initial_r2t: self.random_below(2) == 0,
            immediate_data: self.random_below(3) != 0,
            segment: length(self.random_below(6)),
            burst: length(self.random_below(6)),
            first_burst: 512,
            r2ts: 1,
            lun: self.host.export.nsid,
            read_pause_max: self.host.read_pause_max(),
            ignores_pings: self.host.multipath.ignores_probes,
        };
        let (first_burst, r2ts) =
            (options.burst.min(length(self.random_below(5))), 1 + options.segment / 1000 % 4);
        let options = Options { first_burst, r2ts, ..options };
        let (address, name) = (SocketAddr::new(path.node.ip(path.network), PORT), iqn_of(self.host.number));
        let open = Session::open(
            self.env,
            address,
            &name,
            [0, 2, 3, 0, self.host.multipath.channel, 1],
            &self.host.export.iqn,
            options,
        );
        let session = within(self.env, self.timeout(), open).await.flatten()?;
        self.env.marks().hit("host: logged in");
        if self.node.replace(Some(path.node)) != Some(path.node) {
            self.unknown.take().into_iter().for_each(|ticket| self.host.end_write(ticket, WriteEnd::Unknown));
        }
        for ticket in self.unknown.take() {
            self.env.marks().hit("host: fenced write");
            self.host.end_write(ticket, WriteEnd::Fenced);
        }
        // Consume the POWER ON, RESET unit attention that a new session reports first.
        for _ in 0..10 {
            let reply = self.call(&session, [0; 16], Vec::new(), 0).await?;
            if reply.is_good() {
                return Some(session);
            }
            if reply.key() != Some(6) {
                self.check_failure("TEST UNIT READY", &reply);
                return None;
            }
        }
        self.env.fail("status", "unit attentions never stop");
        None
    }

    async fn call(&self, session: &Session, cdb: [u8; 16], out: Vec<u8>, into: u32) -> Option<Reply> {
        let reply = within(self.env, self.timeout(), session.call(cdb, out, into)).await;
        if reply.is_none() {
            self.env.marks().hit("host: no reply in time");
        }
        reply.flatten()
    }

    /// Issues commands until the session fails or its quota is used up, then sometimes resets the logical
    /// unit.
    async fn run_session(&self, session: &Session) {
        let quota = Cell::new(1 + self.random_below(60));
        let stopped = Cell::new(false);
        let workers = (0..1 + self.random_below(8)).map(|_| self.issue(session, &quota, &stopped));
        join_all(workers).await;
        if self.random_below(3) > 0 || session.is_dead() {
            return;
        }
        // After the reset, every unanswered command has either been aborted or has already taken effect.
        let reset =
            within(self.env, self.timeout(), session.manage(function::LOGICAL_UNIT_RESET)).await.flatten();
        if let Some(response) = reset {
            if response != 0 {
                return self.host.check_unknown_volume(format!("LOGICAL UNIT RESET: {response}"));
            }
            self.env.marks().hit("host: unit reset");
            for ticket in self.unknown.take() {
                self.host.end_write(ticket, WriteEnd::Fenced);
            }
        }
    }

    async fn issue(&self, session: &Session, quota: &Cell<u64>, stopped: &Cell<bool>) {
        let mut last_read: Option<(u64, Vec<u8>)> = None;
        while quota.get() > 0
            && !stopped.get()
            && !session.is_dead()
            && let Some(command) = self.host.next_command()
        {
            quota.set(quota.get() - 1);
            let (lba, blocks) = (command.lba, command.blocks);
            let completed = match command.kind {
                Kind::Read => {
                    let ticket = self.host.begin_read(lba, blocks);
                    let cdb = cdb16(0x88, 0, lba, blocks as u32);
                    let reply = self.call(session, cdb, Vec::new(), self.host.bytes_of(blocks) as u32).await;
                    let data = reply.as_ref().filter(|reply| reply.is_good()).map(|reply| &reply.data[..]);
                    self.host.end_read(ticket, data);
                    last_read = data.map(|data| (lba, data[..self.host.bytes_of(1)].to_vec()));
                    reply.is_some_and(|reply| reply.is_good() || self.check_failure("READ", &reply))
                }
                Kind::Write => self.write(session, lba, blocks).await,
                Kind::WriteZeroes => self.write_same(session, lba, blocks).await,
                Kind::Deallocate => self.unmap(session, lba, blocks).await,
                Kind::Flush => self.flush(session).await,
                Kind::Compare => match last_read.take() {
                    Some((lba, data)) => self.compare_and_write(session, lba, data).await,
                    None => {
                        sleep(self.env, Duration::from_micros(self.random_below(3000))).await;
                        true
                    }
                },
            };
            if !completed {
                self.host.retry(command);
                stopped.set(true);
            } else {
                self.host.think().await;
            }
            if self.random_below(200) == 0 {
                // Abandon the session with commands in flight.
                self.env.marks().hit("host: disconnected with commands in flight");
                stopped.set(true);
                return;
            }
        }
    }

    /// Checks the status of a failed command. Returns true if the command was not executed because of a
    /// reset, a change of the target or memory pressure, and false for an error of the volume.
    fn check_failure(&self, what: &str, reply: &Reply) -> bool {
        match reply.status {
            TASK_ABORTED => self.env.marks().hit("host: aborted by another host"),
            BUSY => self.env.marks().hit("host: busy"),
            2 if reply.key() == Some(6) => self.env.marks().hit("host: unit attention"),
            _ => {
                self.check_error(what, reply);
                return false;
            }
        }
        true
    }

    fn check_error(&self, what: &str, reply: &Reply) {
        let error = format!("{what}: {reply:?}");
        match (reply.key(), reply.sense.get(14)) {
            _ if reply.is_path_error() => self.host.check_path_error(error),
            // Unlike TASK ABORTED, this says that the command may have taken effect.
            (Some(0xB), Some(0x2F)) => self.env.marks().hit("host: interrupted by another host"),
            (Some(3), _) => _ = self.host.check_media_error(error),
            (Some(5), Some(0x25)) => self.host.check_unknown_volume(error),
            (Some(5), Some(0x21)) => self.host.check_out_of_range(error),
            _ => self.host.check_error(error),
        }
    }

    /// Records the outcome of a modifying command. Returns true if the session remains usable.
    fn finish_write(&self, what: &str, ticket: WriteTicket, reply: Option<&Reply>) -> bool {
        let end = match reply {
            Some(reply) if reply.is_good() => WriteEnd::Done,
            Some(reply) if self.check_failure(what, reply) => WriteEnd::Rejected,
            Some(_) => WriteEnd::Failed,
            None => {
                self.env.marks().hit("host: unknown write");
                self.unknown.borrow_mut().push(ticket);
                return false;
            }
        };
        self.host.end_write(ticket, end);
        end != WriteEnd::Failed
    }

    async fn write(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let mut data = vec![0; self.host.bytes_of(blocks)];
        let fua = self.random_below(3) == 0;
        let ticket = self.host.begin_write(lba, &mut data, fua);
        let cdb = cdb16(0x8A, if fua { FUA } else { 0 }, lba, blocks as u32);
        let reply = self.call(session, cdb, data, 0).await;
        self.finish_write("WRITE", ticket, reply.as_ref())
    }

    /// Writes zeros with WRITE SAME, sometimes with the UNMAP bit.
    async fn write_same(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let ticket = self.host.begin_zeroes(lba, blocks, false);
        let cdb = cdb16(0x93, if self.random_below(2) == 0 { 0x08 } else { 0 }, lba, blocks as u32);
        let zeros = vec![0; self.host.bytes_of(1)];
        let reply = self.call(session, cdb, zeros, 0).await;
        self.finish_write("WRITE SAME", ticket, reply.as_ref())
    }

    async fn unmap(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let ticket = self.host.begin_zeroes(lba, blocks, false);
        let mut list = vec![0; 24];
        (list[1], list[3]) = (22, 16);
        list[8..16].copy_from_slice(&lba.to_be_bytes());
        list[16..20].copy_from_slice(&(blocks as u32).to_be_bytes());
        let mut cdb = [0; 16];
        (cdb[0], cdb[8]) = (0x42, 24);
        let reply = self.call(session, cdb, list, 0).await;
        self.finish_write("UNMAP", ticket, reply.as_ref())
    }

    async fn flush(&self, session: &Session) -> bool {
        let ticket = self.host.volume.checker().begin_flush();
        let reply = self.call(session, cdb16(0x91, 0, 0, 0), Vec::new(), 0).await;
        let Some(reply) = reply else { return false };
        if reply.is_good() {
            self.host.volume.checker().end_flush(ticket);
        }
        reply.is_good() || self.check_failure("SYNCHRONIZE CACHE", &reply)
    }

    async fn compare_and_write(&self, session: &Session, lba: u64, expected: Vec<u8>) -> bool {
        let mut data = vec![0; self.host.bytes_of(1)];
        let (read, write) = self.host.begin_compare_and_write(lba, &mut data, false);
        let mut cdb = cdb16(0x89, 0, lba, 0);
        cdb[13] = 1;
        let reply = self.call(session, cdb, [&expected[..], &data].concat(), 0).await;
        let miscompare = reply.as_ref().is_some_and(|reply| reply.key() == Some(0xE));
        let is_equal = reply.as_ref().is_some_and(Reply::is_good);
        if is_equal {
            self.env.marks().hit("host: compared equal");
        }
        self.host.end_read(read, is_equal.then_some(&expected));
        if miscompare {
            self.env.marks().hit("host: miscompare");
            self.host.end_write(write, WriteEnd::Rejected);
            return true;
        }
        self.finish_write("COMPARE AND WRITE", write, reply.as_ref())
    }
}
