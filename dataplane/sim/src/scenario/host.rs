//! The scenario's hosts.

use std::net::SocketAddr;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::{Net, Rng};

use super::wire::{Opcode, REPLY_BYTES, Request, parse_reply};
use super::{Plan, Shared};
use crate::check::volume::{Cause, WriteEnd};
use crate::conformance::{receive, send_all, sleep};
use crate::{SimEnv, SimStream};

/// How long a host waits for a reply before it abandons the connection.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The outcome of a request, as far as the host knows.
#[derive(PartialEq)]
enum End {
    /// Acknowledged, with the data of a read.
    Done(Vec<u8>),
    /// Reported as failed.
    Failed,
    /// Unanswered.
    Unknown,
}

/// Issues `plan.requests` requests, reconnecting as often as necessary.
pub async fn run(env: SimEnv, writer: u32, plan: Plan, paths: [SocketAddr; 2], shared: Shared) {
    let mut stream = None;
    for _ in 0..plan.requests {
        let connected = match stream.take() {
            Some(stream) => stream,
            None => connect(&env, paths).await,
        };
        let sectors = 1 + env.random_below(plan.sectors.min(8));
        let lba = env.random_below(plan.sectors - sectors + 1);
        let opcode = match env.random_below(10) {
            0..4 => Opcode::Read,
            4..8 => Opcode::Write { fua: env.random_below(3) == 0 },
            8 => Opcode::Flush,
            _ => {
                sleep(&env, Duration::from_micros(env.random_below(20_000))).await;
                Opcode::Read
            }
        };
        let request = Request { opcode, lba, sectors };
        let unknown = !execute_checked(&env, &connected, request, writer, &shared).await;
        if unknown || env.random_below(50) == 0 {
            continue;
        }
        stream = Some(connected);
    }
    shared.borrow_mut().hosts_left -= 1;
}

/// Reads and checks every sector.
pub async fn audit(env: SimEnv, plan: Plan, paths: [SocketAddr; 2], shared: Shared) {
    let mut lba = 0;
    let mut stream = connect(&env, paths).await;
    while lba < plan.sectors {
        let request = Request { opcode: Opcode::Read, lba, sectors: 1 };
        if execute_checked(&env, &stream, request, 0, &shared).await {
            lba += 1;
        } else {
            stream = connect(&env, paths).await;
        }
    }
}

async fn connect(env: &SimEnv, paths: [SocketAddr; 2]) -> SimStream {
    loop {
        let path = paths[env.random_below(2) as usize];
        if let Ok(stream) = env.connect(path).await {
            return stream;
        }
        sleep(env, Duration::from_micros(env.random_below(200_000))).await;
    }
}

/// Executes a request and records it in the checker. Returns false if the connection is no longer usable.
async fn execute_checked(
    env: &SimEnv,
    stream: &SimStream,
    request: Request,
    writer: u32,
    shared: &Shared,
) -> bool {
    let end = match request.opcode {
        Opcode::Read => read(env, stream, request, shared).await,
        Opcode::Write { fua } => write(env, stream, request, fua, writer, shared).await,
        Opcode::Flush => {
            let ticket = shared.borrow_mut().checker.begin_flush();
            let end = exchange(env, stream, request, &[]).await;
            if matches!(end, End::Done(_)) {
                shared.borrow_mut().checker.end_flush(ticket);
            }
            end
        }
    };
    end != End::Unknown
}

async fn read(env: &SimEnv, stream: &SimStream, request: Request, shared: &Shared) -> End {
    let ticket = shared.borrow_mut().checker.begin_read(request.lba, request.sectors);
    let end = exchange(env, stream, request, &[]).await;
    let checker = &mut shared.borrow_mut().checker;
    match &end {
        End::Done(data) => {
            if let Err(wrong) = checker.end_read(ticket, data) {
                let check = if matches!(wrong.cause, Cause::Corruption(_)) { "stamp" } else { "register" };
                env.fail(check, wrong.to_string());
            }
        }
        End::Failed | End::Unknown => checker.drop_read(ticket),
    }
    end
}

async fn write(
    env: &SimEnv,
    stream: &SimStream,
    request: Request,
    fua: bool,
    writer: u32,
    shared: &Shared,
) -> End {
    let mut data = vec![0; request.sectors as usize * 512];
    let ticket = shared.borrow_mut().checker.begin_write(writer, request.lba, &mut data, fua);
    let end = exchange(env, stream, request, &data).await;
    let how = match end {
        End::Done(_) => WriteEnd::Done,
        End::Failed => WriteEnd::Fenced,
        End::Unknown => {
            env.marks().hit("scenario: unknown write");
            WriteEnd::Unknown
        }
    };
    if let Err(violation) = shared.borrow_mut().checker.end_write(ticket, how) {
        env.fail("register", violation.to_string());
    }
    end
}

/// Sends a request and waits for its reply.
async fn exchange(env: &SimEnv, stream: &SimStream, request: Request, data: &[u8]) -> End {
    let exchange = async {
        send_all(stream, &request.encode()).await.ok()?;
        send_all(stream, data).await.ok()?;
        let mut header = [0; REPLY_BYTES];
        (receive(stream, &mut header).await.ok()? == REPLY_BYTES).then_some(())?;
        let Some(ok) = parse_reply(&header) else {
            env.fail("wire", "a reply is corrupt");
            return None;
        };
        if !ok {
            return Some(End::Failed);
        }
        let len = if request.opcode == Opcode::Read { request.sectors as usize * 512 } else { 0 };
        let mut answer = vec![0; len];
        (receive(stream, &mut answer).await.ok()? == len).then_some(End::Done(answer))
    };
    match within(env, TIMEOUT, exchange).await {
        Some(Some(end)) => end,
        Some(None) => End::Unknown,
        None => {
            env.marks().hit("scenario: request timed out");
            End::Unknown
        }
    }
}
