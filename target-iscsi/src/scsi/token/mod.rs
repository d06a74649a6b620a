//! Token-based copies (ODX): POPULATE TOKEN, WRITE USING TOKEN and RECEIVE ROD TOKEN INFORMATION (SBC-3,
//! sections 5.7 and 5.46; SPC-4, section 6.24).
//!
//! Any nexus of a target that exports the source may use a token. The blocks are read on behalf of that
//! nexus, so the source's reservations apply. Creating a token is immediate. See [`rod`] for what a token
//! represents.

pub mod list;
mod plan;
pub mod rod;
#[cfg(test)]
mod tests;
pub mod vpd;

use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::join::join_until;
use ashlar_env::volume::{Issuer, VolumeInfo};

use super::copy::env::CopyEnv;
use super::copy::registry::{Job, JobResult, ListKey, Owner, Running};
use super::sense::{Asc, Failure, Sense};
use super::units::{Context, MappedUnit};
use super::{Completion, Data, Status, Step, reservation};
use plan::Plan;

/// Service action of POPULATE TOKEN.
pub const POPULATE_TOKEN: u8 = 0x10;
/// Service action of WRITE USING TOKEN.
pub const WRITE_USING_TOKEN: u8 = 0x11;
/// Service action of RECEIVE ROD TOKEN INFORMATION.
pub const RECEIVE_INFORMATION: u8 = 0x07;

/// TRANSFER COUNT UNITS: blocks.
const IN_BLOCKS: u8 = 0xF1;
/// ESTIMATED STATUS UPDATE DELAY for a copy in progress, in milliseconds.
const STATUS_DELAY_MS: u32 = 100;

/// Returns the parameter list, truncated to the length in the CDB, or `None` if that length is 0.
fn list_of<V>(command: &Context<'_, V>, data: &Data) -> Option<Vec<u8>> {
    let declared_len = command.request.cdb.u32(10) as usize;
    let mut list = data.gather().to_vec();
    list.truncate(declared_len);
    (declared_len > 0).then_some(list)
}

fn key<V>(command: &Context<'_, V>, info: &VolumeInfo) -> ListKey {
    ListKey { session: command.issuer().session, unit: info.id, id: command.request.cdb.u32(6) }
}

/// Returns the copy environment. Without one, token commands fail as unsupported.
fn copy_env<V: Volume>(command: &Context<'_, V>) -> Result<CopyEnv, Failure> {
    command.units.copy_env().cloned().ok_or_else(|| Sense::illegal(Asc::OPERATION_CODE).into())
}

/// Executes POPULATE TOKEN.
pub(super) fn populate<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let copy_env = copy_env(command)?;
    let Some(list) = list_of(command, data) else { return Ok(Step::Done(Completion::good(Data::None))) };
    let parameters = list::populate(&list, info)?;
    let shared = Arc::clone(command.nexus.shared());
    let issuer = command.issuer();
    let owner = Owner { unit: info.id, issuer, project: command.units.target().project };
    let running = shared.copies.begin(Some(key(command, info)), owner, POPULATE_TOKEN, false)?;
    let permit = reservation::permit(&command.request.cdb, &unit.volume, issuer);
    let info = *info;
    let descriptor = unit.state.descriptor_sense();
    Ok(Step::Long(Box::pin(async move {
        let permitted = match permit {
            Some(permit) => permit.await,
            None => Ok(()),
        };
        let blocks: u64 = parameters.ranges.iter().map(|range| range.blocks()).sum();
        let created = permitted.and_then(|()| {
            shared.tokens.make(
                &copy_env,
                issuer.session,
                owner.project,
                &info,
                parameters.ranges,
                parameters.timeout,
            )
        });
        match created {
            Ok(token) => {
                running.job().moved(blocks << info.block_size.shift());
                running.end(JobResult { failure: None, token: Some(token) }, true);
                Completion::good(Data::None)
            }
            Err(failure) => {
                running.end(JobResult { failure: Some(failure), token: None }, true);
                failure.completion(descriptor)
            }
        }
    })))
}

/// Executes WRITE USING TOKEN.
pub(super) fn write<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let copy_env = copy_env(command)?;
    let Some(list) = list_of(command, data) else { return Ok(Step::Done(Completion::good(Data::None))) };
    let parameters = list::write(&list, info)?;
    let shared = command.nexus.shared();
    let found = shared.tokens.find(&parameters.token, copy_env.now(), parameters.delete)?;
    let plan = Plan::new(command.units, unit, &parameters, &found)?;
    let issuer = command.issuer();
    let owner = Owner { unit: info.id, issuer, project: command.units.target().project };
    let running =
        shared.copies.begin(Some(key(command, info)), owner, WRITE_USING_TOKEN, parameters.immediate)?;
    let permit = reservation::permit(&command.request.cdb, &unit.volume, issuer);
    // The copy may be throttled by the I/O limits of a unit other than the addressed one.
    let volumes: Vec<V> = command.units.iter().map(|unit| unit.volume.clone()).collect();
    let descriptor = unit.state.descriptor_sense();
    Ok(Step::Long(Box::pin(async move {
        let permitted = match permit {
            Some(permit) => permit.await,
            None => Ok(()),
        };
        if parameters.immediate && permitted.is_ok() {
            let issuer = Issuer { queue: Issuer::BACKGROUND_QUEUE, ..issuer };
            let of_task = copy_env.clone();
            copy_env.spawn(async move {
                let job = Arc::clone(running.job());
                // The task that cancels the copy waits for it to stop, so abort any throttled operations.
                let cancelled = async {
                    job.cancelled().await;
                    volumes.iter().for_each(|volume| volume.abort_queued(issuer));
                };
                join_until(cancelled, [run_plan(plan, &of_task, issuer, running)]).await;
            });
            return Completion::good(Data::None);
        }
        let done = match permitted {
            Ok(()) => run_plan(plan, &copy_env, issuer, running).await,
            Err(failure) => {
                running.end(JobResult { failure: Some(failure), token: None }, true);
                Err(failure)
            }
        };
        match done {
            Ok(()) => Completion::good(Data::None),
            Err(failure) => failure.completion(descriptor),
        }
    })))
}

/// Runs a plan and records its result.
async fn run_plan<V: Volume>(
    plan: Plan<V>,
    copy_env: &CopyEnv,
    issuer: Issuer,
    running: Running,
) -> Result<(), Failure> {
    let done = plan.run(copy_env, issuer, running.job()).await;
    running.end(JobResult { failure: done.err(), token: None }, true);
    done
}

/// Executes RECEIVE ROD TOKEN INFORMATION.
pub(super) fn information<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    let key = ListKey { session: command.issuer().session, unit: info.id, id: cdb.u32(2) };
    let job = command.nexus.shared().copies.find(key);
    let job = job.filter(|job| matches!(job.action, POPULATE_TOKEN | WRITE_USING_TOKEN));
    let job = job.ok_or_else(|| Sense::cdb(2))?;
    let mut data = describe(&job, info, unit.state.descriptor_sense());
    data.truncate(cdb.u32(10) as usize);
    Ok(data)
}

/// Returns the COPY OPERATION STATUS field.
fn status_of(job: &Job, result: Option<&JobResult>) -> u8 {
    match result.map(|result| result.failure) {
        None if job.background => 0x12,
        None => 0x11,
        Some(None) => 0x01,
        Some(Some(Failure::Status(Status::TaskAborted))) => 0x60,
        Some(Some(_)) => 0x02,
    }
}

fn describe(job: &Job, info: &VolumeInfo, descriptor: bool) -> Vec<u8> {
    let result = job.result();
    let failed =
        result.as_ref().and_then(|result| result.failure).map(|failure| failure.completion(descriptor));
    let (status, sense) = failed.map_or((0, Box::default()), |completion| {
        (completion.status as u8, completion.sense.unwrap_or_default())
    });
    let mut out = vec![0; 32];
    out[4] = job.action;
    out[5] = status_of(job, result.as_ref());
    out[6..8].copy_from_slice(&job.segments().to_be_bytes());
    let delay_ms = if result.is_some() { 0 } else { STATUS_DELAY_MS };
    out[8..12].copy_from_slice(&delay_ms.to_be_bytes());
    out[12] = status;
    out[13] = sense.len() as u8;
    out[14] = sense.len() as u8;
    out[15] = IN_BLOCKS;
    out[16..24].copy_from_slice(&(job.bytes() >> info.block_size.shift()).to_be_bytes());
    out[24..26].copy_from_slice(&job.segments().to_be_bytes());
    out.extend(sense);
    match result.and_then(|result| result.token) {
        Some(token) => {
            out.extend((2 + token.len() as u32).to_be_bytes());
            out.extend([0, 0]);
            out.extend(*token);
        }
        None => out.extend([0; 4]),
    }
    let rest = (out.len() - 4) as u32;
    out[..4].copy_from_slice(&rest.to_be_bytes());
    out
}
