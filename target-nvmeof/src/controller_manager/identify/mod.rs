//! Identify (Base, section 5.17).

mod controller;
mod namespace;

use std::collections::BTreeMap;

use ashlar_env::units::VolumeId;
use zerocopy::IntoBytes;

use crate::view::{Namespace, Subsystem};
use crate::wire::identify::{CSI_NVM, IDENTIFY_BYTES, NamespaceDescriptor, cns, nidt};
use crate::wire::sqe::admin;
use crate::wire::{Sqe, Status};

use super::reservation::NSID_ALL;
use super::response::{Outcome, Response};
pub(super) use controller::padded;

use super::controller::Controller;
use super::{ManagerConfig, NAMESPACES_MAX, ana};

/// Answers Identify commands.
#[derive(Debug, Default)]
pub(super) struct Identify {
    /// The latest measurement of each thin volume that a host has identified (NUSE).
    allocated_blocks: BTreeMap<VolumeId, u64>,
}

impl Identify {
    /// Executes Identify. A discovery controller has no `subsystem`.
    pub fn execute(
        &self,
        config: &ManagerConfig,
        controller: &mut Controller,
        subsystem: Option<&Subsystem>,
        sqe: &Sqe,
    ) -> Outcome {
        let which = sqe.cdw10.get() as u8;
        let csi = (sqe.cdw11.get() >> 24) as u8;
        let nsid = sqe.nsid.get();
        if which == cns::CONTROLLER {
            controller.record_identify(subsystem.is_some_and(|subsystem| subsystem.volatile_cache));
            return response(controller::identify(config, controller, subsystem).as_bytes());
        }
        let subsystem = subsystem.ok_or(Status::INVALID_FIELD)?;
        let identify_nvm_command_set = matches!(
            which,
            cns::NAMESPACE_OF_COMMAND_SET
                | cns::CONTROLLER_OF_COMMAND_SET
                | cns::ACTIVE_NAMESPACES_OF_COMMAND_SET
        );
        if identify_nvm_command_set && csi != CSI_NVM {
            return Err(Status::INVALID_FIELD);
        }
        match which {
            cns::NAMESPACE => match find(subsystem, nsid)? {
                Some(namespace) => {
                    let allocated_blocks = self.allocated_blocks.get(&namespace.volume.id).copied();
                    response(namespace::identify(namespace, allocated_blocks).as_bytes())
                }
                None => response(&[]),
            },
            cns::NAMESPACE_INDEPENDENT => match find(subsystem, nsid)? {
                Some(namespace) => response(namespace::independent(namespace).as_bytes()),
                None => response(&[]),
            },
            // All zeros: no field applies to a namespace without protection information.
            cns::NAMESPACE_OF_COMMAND_SET => find(subsystem, nsid).and_then(|_| response(&[])),
            cns::CONTROLLER_OF_COMMAND_SET => response(controller::identify_nvm_command_set().as_bytes()),
            cns::ACTIVE_NAMESPACES | cns::ACTIVE_NAMESPACES_OF_COMMAND_SET => active(subsystem, nsid),
            cns::NAMESPACE_DESCRIPTORS => {
                let namespace = find(subsystem, nsid)?.ok_or(Status::INVALID_NAMESPACE)?;
                response(&descriptors(namespace))
            }
            cns::COMMAND_SETS => command_sets(controller.cntlid, (sqe.cdw10.get() >> 16) as u16),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// Sets the NUSE of `volume` in its logical blocks, or forgets it.
    pub fn set_allocated_blocks(&mut self, volume: VolumeId, blocks: Option<u64>) {
        match blocks {
            Some(blocks) => self.allocated_blocks.insert(volume, blocks),
            None => self.allocated_blocks.remove(&volume),
        };
    }
}

/// Returns true if the response to `sqe` has a NUSE.
pub(super) fn reports_usage(sqe: &Sqe) -> bool {
    sqe.opcode == admin::IDENTIFY && sqe.cdw10.get() as u8 == cns::NAMESPACE
}

fn response(bytes: &[u8]) -> Outcome {
    Ok(Response::data(bytes, IDENTIFY_BYTES).into())
}

/// Returns the namespace, or `None` if `nsid` is inactive. Fails if `nsid` is invalid.
pub(super) fn find(subsystem: &Subsystem, nsid: u32) -> Result<Option<&Namespace>, Status> {
    if nsid == 0 || nsid > NAMESPACES_MAX {
        return Err(Status::INVALID_NAMESPACE);
    }
    Ok(subsystem.namespaces.get(&nsid).filter(|namespace| ana::is_reportable(nsid, namespace)))
}

/// Returns the Active Namespace ID list: NSIDs above `nsid`, in ascending order.
fn active(subsystem: &Subsystem, nsid: u32) -> Outcome {
    if nsid >= NSID_ALL - 1 {
        return Err(Status::INVALID_NAMESPACE);
    }
    let above = ana::active_namespaces(subsystem).map(|(id, _)| id).filter(|&id| id > nsid);
    let list: Vec<u8> = above.take(IDENTIFY_BYTES as usize / 4).flat_map(u32::to_le_bytes).collect();
    response(&list)
}

/// Builds the Namespace Identification Descriptor list: NGUID, UUID and CSI.
fn descriptors(namespace: &Namespace) -> Vec<u8> {
    let mut list = Vec::new();
    let mut add = |kind, id: &[u8]| {
        let head = NamespaceDescriptor { kind, len: id.len() as u8, reserved: [0; 2] };
        list.extend_from_slice(head.as_bytes());
        list.extend_from_slice(id);
    };
    add(nidt::NGUID, &namespace.nguid());
    add(nidt::UUID, &namespace.uuid());
    add(nidt::CSI, &[CSI_NVM]);
    list
}

/// Returns the I/O Command Set combinations. The only one is the NVM Command Set.
fn command_sets(cntlid: u16, requested: u16) -> Outcome {
    const THIS_CONTROLLER: u16 = 0xFFFF;
    if requested != THIS_CONTROLLER && requested != cntlid {
        return Err(Status::INVALID_FIELD);
    }
    response(&(1_u64 << CSI_NVM).to_le_bytes())
}
