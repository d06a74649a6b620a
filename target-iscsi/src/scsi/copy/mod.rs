//! Third-party copy: EXTENDED COPY (LID1) and RECEIVE COPY RESULTS (SPC-4, sections 6.4 and 6.18 to 6.20).
//!
//! Designators are resolved only among the logical units of the nexus's own target, so an initiator cannot
//! reach a volume that is not exported to it. All reads and writes are issued on behalf of the requesting
//! nexus, so the reservations of both units apply.

pub mod engine;
pub mod env;
pub mod list;
pub mod registry;
mod results;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::VolumeError;
use ashlar_env::units::{BlockRange, BlockSize, VolumeId};
use ashlar_env::volume::Issuer;

use super::inquiry::VENDOR;
use super::sense::{Asc, Failure, Key, Sense};
use super::units::{Context, MappedUnit};
use super::{Completion, Data, Status, Step, Units, finish, reservation, vpd};
use engine::{Copy, CopyError};
use list::{CSCD_SELF, Cscd, List, Segment, Usage};
use registry::{Job, JobResult, ListKey, Owner, Registry};

pub(super) use results::receive;

/// Service action of EXTENDED COPY (LID1).
pub const EXTENDED_COPY_LID1: u8 = 0x00;

/// Maximum parameter list length fetched, in bytes. Allows one descriptor of each type beyond its limit.
pub const LIST_BYTES_MAX: u32 =
    (list::HEADER_BYTES + list::DESCRIPTORS_BYTES_MAX + list::CSCD_BYTES + list::SEGMENT_BYTES) as u32;

/// COPY ABORTED without additional sense: a segment is out of range.
pub(super) const ABORTED: Failure = Failure::Check(Sense::new(Key::CopyAborted, Asc::NONE));
/// COPY ABORTED: the nexus cannot reach the source or the destination.
const NOT_REACHABLE: Failure = Failure::Check(Sense::new(Key::CopyAborted, Asc::COPY_TARGET_NOT_REACHABLE));
/// COPY ABORTED: I/O on the source or the destination failed.
const UNIT_FAILED: Failure = Failure::Check(Sense::new(Key::CopyAborted, Asc::THIRD_PARTY_FAILURE));

/// A segment whose CSCDs have been resolved to volumes.
struct Resolved<V> {
    copy: Copy<V>,
}

/// Executes EXTENDED COPY (LID1).
pub(super) fn extended<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let declared_len = command.request.cdb.u32(10) as usize;
    if declared_len == 0 {
        return Ok(Step::Done(Completion::good(Data::None)));
    }
    let bytes = data.gather();
    let list = list::parse(&bytes[..declared_len.min(bytes.len())])?;
    let issuer = command.issuer();
    let id = unit.volume.info().id;
    let key = (list.usage != Usage::None).then_some(ListKey {
        session: issuer.session,
        unit: id,
        id: u32::from(list.id),
    });
    let owner = Owner { unit: id, issuer, project: command.units.target().project };
    let running = command.nexus.shared().copies.begin(key, owner, EXTENDED_COPY_LID1, false)?;
    let segments: Vec<_> =
        list.segments.iter().map(|segment| resolve(command.units, unit, &list, segment)).collect();
    let permit = reservation::permit(&command.request.cdb, &unit.volume, issuer);
    let descriptor = unit.state.descriptor_sense();
    Ok(Step::Long(Box::pin(async move {
        let permitted = match permit {
            Some(permit) => permit.await,
            None => Ok(()),
        };
        let copied = match permitted {
            Ok(()) => copy_all(segments, issuer, running.job()).await,
            Err(failure) => Err(failure),
        };
        running.end(JobResult { failure: copied.err(), token: None }, list.usage == Usage::Hold);
        match copied {
            Ok(()) => Completion::good(Data::None),
            Err(failure) => failure.completion(descriptor),
        }
    })))
}

async fn copy_all<V: Volume>(
    segments: Vec<Result<Option<Resolved<V>>, Failure>>,
    issuer: Issuer,
    job: &Arc<Job>,
) -> Result<(), Failure> {
    for segment in segments {
        if let Some(segment) = segment? {
            let copied = segment.copy.run(issuer, |bytes| job.moved(bytes)).await;
            copied.map_err(|failed| failure_for(&failed))?;
        }
        job.segment_done();
    }
    Ok(())
}

/// Maps a copy error to the status and sense data for the initiator.
pub(super) fn failure_for(failed: &CopyError) -> Failure {
    match failed {
        // Report these unchanged, because hosts act on them: a thin volume that is out of space pauses a
        // guest.
        CopyError::Destination(error @ (VolumeError::NoSpace | VolumeError::ReadOnly)) => {
            finish::failure(error)
        }
        CopyError::Source(VolumeError::OutOfRange) | CopyError::Destination(VolumeError::OutOfRange) => {
            ABORTED
        }
        CopyError::Source(VolumeError::NotServed) | CopyError::Destination(VolumeError::NotServed) => {
            NOT_REACHABLE
        }
        CopyError::Source(_) | CopyError::Destination(_) => UNIT_FAILED,
        CopyError::Cancelled => Status::TaskAborted.into(),
    }
}

/// Resolves the units and block ranges of a segment. Returns `None` for a zero-length segment.
fn resolve<V: Volume>(
    units: &Units<V>,
    own: &MappedUnit<V>,
    list: &List,
    segment: &Segment,
) -> Result<Option<Resolved<V>>, Failure> {
    let from = find(units, own, list, segment.source)?;
    let to = find(units, own, list, segment.destination)?;
    if to.unit.volume.read_only {
        return Err(Sense::new(Key::DataProtect, Asc::WRITE_PROTECTED).into());
    }
    if to.state.write_protect.load(std::sync::atomic::Ordering::Relaxed) {
        return Err(Sense::new(Key::DataProtect, Asc::SOFTWARE_PROTECTED).into());
    }
    let source = from.volume.info();
    let target = to.volume.info();
    let counted = if segment.in_destination_blocks { target.block_size } else { source.block_size };
    let bytes = u64::from(segment.blocks) << counted.shift();
    if bytes == 0 {
        return Ok(None);
    }
    let in_blocks =
        |size: BlockSize| bytes.is_multiple_of(u64::from(size.bytes())).then_some(bytes >> size.shift());
    let (Some(blocks), Some(target_blocks)) = (in_blocks(source.block_size), in_blocks(target.block_size))
    else {
        // A partial block would need a read-modify-write of the destination.
        return Err(Sense::illegal(Asc::PARAMETER_FIELD).into());
    };
    let within =
        |first, blocks, all: u64| BlockRange::new(first, blocks).filter(|range| range.end().0 <= all);
    let range = within(segment.from, blocks, source.blocks).ok_or(ABORTED)?;
    within(segment.to, target_blocks, target.blocks).ok_or(ABORTED)?;
    let copy = Copy { from: from.volume.clone(), source: range, to: to.volume.clone(), at: segment.to };
    Ok(Some(Resolved { copy }))
}

/// Resolves CSCD `index` among the logical units that the nexus can reach.
fn find<'a, V: Volume>(
    units: &'a Units<V>,
    own: &'a MappedUnit<V>,
    list: &List,
    index: u16,
) -> Result<&'a MappedUnit<V>, Failure> {
    if index == CSCD_SELF {
        return Ok(own);
    }
    let cscd = list.cscds.get(usize::from(index)).ok_or(NOT_REACHABLE)?;
    let mut found = units.iter().filter(|unit| is_named(unit.volume.info().id, cscd));
    let (Some(unit), None) = (found.next(), found.next()) else { return Err(NOT_REACHABLE) };
    if ![0, unit.volume.info().block_size.bytes()].contains(&cscd.block_bytes) {
        return Err(Sense::illegal(Asc::PARAMETER_FIELD).into());
    }
    Ok(unit)
}

/// Returns true if the designator of `cscd` matches volume `id`. The T10 designator does not fit into a CSCD
/// descriptor, so a prefix is accepted; the caller checks that only one unit matches.
fn is_named(id: VolumeId, cscd: &Cscd) -> bool {
    match cscd.kind {
        1 => {
            let whole = [&VENDOR[..], vpd::vendor_specific(id).as_bytes()].concat();
            cscd.designator.len() > VENDOR.len() + 8 && whole.starts_with(&cscd.designator)
        }
        3 => cscd.designator == vpd::naa(id),
        _ => false,
    }
}

/// The copy registry that all sessions share.
pub type Copies = Arc<Registry>;
