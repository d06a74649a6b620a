//! The iSCSI host model. It logs in like a real initiator, keeps several commands in flight, reconnects under
//! the same name after a failure, and records every command in the checker.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_iscsi::wire::request::function;
use ashlar_sim::SimEnv;
use ashlar_sim::check::volume::{WriteEnd, WriteTicket};
use ashlar_sim::conformance::{join_all, sleep, within};

use super::TARGET;
use super::session::{Options, Reply, Session};
use crate::bytes::Digests;
use crate::plan::Run;

/// How long a host waits for one reply.
const TIMEOUT: Duration = Duration::from_secs(40);
const FUA: u8 = 0x08;
const TASK_ABORTED: u8 = 0x40;
const BUSY: u8 = 0x08;

/// A simulated iSCSI host.
pub struct Host {
    run: Rc<Run>,
    env: SimEnv,
    number: u32,
    paths: [SocketAddr; 2],
    /// Number of commands still to issue.
    left: Cell<u64>,
    /// Unanswered writes from sessions that may still exist on the target.
    unknown: RefCell<Vec<WriteTicket>>,
}

fn cdb16(code: u8, flags: u8, lba: u64, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (code, flags);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

impl Host {
    /// Creates host `number` of a run, which reaches its target over `paths`.
    pub fn new(env: SimEnv, run: Rc<Run>, number: u32, paths: [SocketAddr; 2]) -> Self {
        let left = Cell::new(run.plan.commands);
        Self { run, env, number, paths, left, unknown: RefCell::default() }
    }

    /// Issues all of the host's commands, logging in again as often as necessary.
    pub async fn work(self) {
        while self.left.get() > 0 {
            match self.log_in().await {
                Some(session) => self.run_workload(&session).await,
                None => sleep(&self.env, Duration::from_micros(self.random_below(500_000))).await,
            }
        }
        for ticket in self.unknown.take() {
            self.end_write(ticket, WriteEnd::Unknown);
        }
        self.run.hosts_left.set(self.run.hosts_left.get() - 1);
    }

    /// Reads every block once, retrying until each read succeeds.
    pub async fn audit(self) {
        let (mut lba, blocks) = (0, self.run.plan.blocks);
        while lba < blocks {
            let Some(session) = self.log_in().await else { continue };
            while lba < blocks && self.read(&session, lba, 1).await.is_some() {
                lba += 1;
            }
        }
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random_below(bound)
    }

    /// Logs in with the host's fixed ISID. Session reinstatement fences all commands of the previous session.
    async fn log_in(&self) -> Option<Session> {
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
        };
        let (first_burst, r2ts) =
            (options.burst.min(length(self.random_below(5))), 1 + options.segment / 1000 % 4);
        let options = Options { first_burst, r2ts, ..options };
        let (path, name) = (self.paths[self.random_below(2) as usize], format!("iqn.host:{}", self.number));
        let open = Session::open(&self.env, path, &name, [0, 2, 3, 0, 0, 1], TARGET, options);
        let session = within(&self.env, TIMEOUT, open).await.flatten()?;
        self.env.marks().hit("host: logged in");
        for ticket in self.unknown.take() {
            self.env.marks().hit("host: fenced write");
            self.end_write(ticket, WriteEnd::Fenced);
        }
        // Consume the POWER ON, RESET unit attention that a new session reports first.
        for _ in 0..10 {
            let reply = self.call(&session, [0; 16], Vec::new(), 0).await?;
            if reply.is_good() {
                return Some(session);
            }
            if reply.key() != Some(6) {
                self.unexpected("TEST UNIT READY", &reply);
            }
        }
        self.env.fail("status", "unit attentions never stop");
        None
    }

    async fn call(&self, session: &Session, cdb: [u8; 16], out: Vec<u8>, into: u32) -> Option<Reply> {
        let reply = within(&self.env, TIMEOUT, session.call(cdb, out, into)).await;
        if reply.is_none() {
            self.env.marks().hit("host: no reply in time");
        }
        reply.flatten()
    }

    /// Issues commands until the session fails or its quota is used up, then sometimes resets the logical
    /// unit.
    async fn run_workload(&self, session: &Session) {
        let quota = Cell::new(1 + self.random_below(60));
        let stopped = Cell::new(false);
        let workers = (0..1 + self.random_below(8)).map(|_| self.issue(session, &quota, &stopped));
        join_all(workers).await;
        if self.random_below(3) > 0 || session.is_dead() {
            return;
        }
        // After the reset, every unanswered command has either been aborted or has already taken effect.
        let reset = within(&self.env, TIMEOUT, session.manage(function::LOGICAL_UNIT_RESET)).await.flatten();
        if let Some(response) = reset {
            if response != 0 {
                self.env.fail("status", format!("LOGICAL UNIT RESET: {response}"));
            }
            self.env.marks().hit("host: unit reset");
            for ticket in self.unknown.take() {
                self.end_write(ticket, WriteEnd::Fenced);
            }
        }
    }

    async fn issue(&self, session: &Session, quota: &Cell<u64>, stopped: &Cell<bool>) {
        let mut last_read: Option<(u64, Vec<u8>)> = None;
        while quota.get() > 0 && self.left.get() > 0 && !stopped.get() && !session.is_dead() {
            quota.set(quota.get() - 1);
            self.left.set(self.left.get() - 1);
            let plan = self.run.plan;
            let blocks = 1 + self.random_below(plan.blocks.min(16));
            let lba = self.random_below(plan.blocks - blocks + 1);
            let answered = match self.random_below(16) {
                0..5 => match self.read(session, lba, blocks).await {
                    Some(data) => {
                        last_read = Some((lba, data[..plan.block_bytes as usize].to_vec()));
                        true
                    }
                    None => !session.is_dead(),
                },
                5..11 => self.write(session, lba, blocks).await,
                11 => self.write_same(session, lba, blocks).await,
                12 => self.unmap(session, lba, blocks).await,
                13 => self.flush(session).await,
                _ => match last_read.take() {
                    Some((lba, data)) => self.compare_and_write(session, lba, data).await,
                    None => {
                        sleep(&self.env, Duration::from_micros(self.random_below(3000))).await;
                        true
                    }
                },
            };
            if !answered {
                stopped.set(true);
            }
            if self.random_below(200) == 0 {
                // Abandon the session with commands in flight.
                self.env.marks().hit("host: disconnected with commands in flight");
                stopped.set(true);
                return;
            }
        }
    }

    /// Fails the run for a status that this simulation cannot explain.
    fn unexpected(&self, what: &str, reply: &Reply) {
        self.env.fail("status", format!("{what}: {reply:?}"));
    }

    /// Checks the status of a rejected command. Only another host's reset and memory pressure are expected.
    fn check_rejection(&self, what: &str, reply: &Reply) {
        match reply.status {
            TASK_ABORTED => self.env.marks().hit("host: aborted by another host"),
            BUSY => self.env.marks().hit("host: busy"),
            2 if reply.key() == Some(6) => self.env.marks().hit("host: unit attention"),
            _ => self.unexpected(what, reply),
        }
    }

    fn end_write(&self, ticket: WriteTicket, end: WriteEnd) {
        if let Err(violation) = self.run.checker.borrow_mut().end_write(ticket, end) {
            self.env.fail("register", violation.to_string());
        }
    }

    async fn read(&self, session: &Session, lba: u64, blocks: u64) -> Option<Vec<u8>> {
        let ticket = self.run.checker.borrow_mut().begin_read(lba, blocks);
        let bytes = blocks as u32 * self.run.plan.block_bytes;
        let reply = self.call(session, cdb16(0x88, 0, lba, blocks as u32), Vec::new(), bytes).await;
        let checker = &mut *self.run.checker.borrow_mut();
        match reply {
            Some(reply) if reply.is_good() => {
                if let Err(wrong) = checker.end_read(ticket, &reply.data) {
                    self.env.fail("register", wrong.to_string());
                }
                Some(reply.data)
            }
            other => {
                checker.drop_read(ticket);
                if let Some(reply) = other {
                    self.check_rejection("READ", &reply);
                }
                None
            }
        }
    }

    /// Records the outcome of a modifying command. Returns true if there was a reply.
    fn finish_write(&self, what: &str, ticket: WriteTicket, reply: Option<&Reply>) -> bool {
        match reply {
            Some(reply) if reply.is_good() => self.end_write(ticket, WriteEnd::Done),
            Some(reply) => {
                self.check_rejection(what, reply);
                self.end_write(ticket, WriteEnd::Rejected);
            }
            None => {
                self.env.marks().hit("host: unknown write");
                self.unknown.borrow_mut().push(ticket);
            }
        }
        reply.is_some()
    }

    async fn write(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let mut data = vec![0; blocks as usize * self.run.plan.block_bytes as usize];
        let fua = self.random_below(3) == 0;
        let ticket = self.run.checker.borrow_mut().begin_write(self.number, lba, &mut data, fua);
        let cdb = cdb16(0x8A, if fua { FUA } else { 0 }, lba, blocks as u32);
        let reply = self.call(session, cdb, data, 0).await;
        self.finish_write("WRITE", ticket, reply.as_ref())
    }

    /// Writes zeros with WRITE SAME, sometimes with the UNMAP bit.
    async fn write_same(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let ticket = self.run.checker.borrow_mut().begin_zeroes(lba, blocks, false);
        let cdb = cdb16(0x93, if self.random_below(2) == 0 { 0x08 } else { 0 }, lba, blocks as u32);
        let zeros = vec![0; self.run.plan.block_bytes as usize];
        let reply = self.call(session, cdb, zeros, 0).await;
        self.finish_write("WRITE SAME", ticket, reply.as_ref())
    }

    async fn unmap(&self, session: &Session, lba: u64, blocks: u64) -> bool {
        let ticket = self.run.checker.borrow_mut().begin_zeroes(lba, blocks, false);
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
        let ticket = self.run.checker.borrow_mut().begin_flush();
        let reply = self.call(session, cdb16(0x91, 0, 0, 0), Vec::new(), 0).await;
        let Some(reply) = reply else { return false };
        if reply.is_good() {
            self.run.checker.borrow_mut().end_flush(ticket);
        } else {
            self.check_rejection("SYNCHRONIZE CACHE", &reply);
        }
        true
    }

    async fn compare_and_write(&self, session: &Session, lba: u64, expected: Vec<u8>) -> bool {
        let mut data = vec![0; self.run.plan.block_bytes as usize];
        let (read, write) = {
            let checker = &mut *self.run.checker.borrow_mut();
            (checker.begin_read(lba, 1), checker.begin_write(self.number, lba, &mut data, false))
        };
        let mut cdb = cdb16(0x89, 0, lba, 0);
        cdb[13] = 1;
        let reply = self.call(session, cdb, [&expected[..], &data].concat(), 0).await;
        let miscompare = reply.as_ref().is_some_and(|reply| reply.key() == Some(0xE));
        if reply.as_ref().is_some_and(Reply::is_good) {
            self.env.marks().hit("host: compared equal");
            if let Err(wrong) = self.run.checker.borrow_mut().end_read(read, &expected) {
                self.env.fail("register", format!("COMPARE AND WRITE: {wrong}"));
            }
        } else {
            self.run.checker.borrow_mut().drop_read(read);
        }
        if miscompare {
            self.env.marks().hit("host: miscompare");
            self.end_write(write, WriteEnd::Rejected);
            return true;
        }
        self.finish_write("COMPARE AND WRITE", write, reply.as_ref())
    }
}
