//! Target port groups (SPC-4, sections 5.15, 6.37 and 6.45).

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::reservation::Access;

use super::block::good;
use super::multi_step::{self, Io};
use super::sense::{Asc, Failure, Key, Sense};
use super::units::{Context, GroupChange, MappedUnit};
use super::{Data, Status, Step};
use crate::view::{AluaState, Portal, Target};

/// IMPLICIT TRANSITION TIME, in seconds.
const TRANSITION_S: u8 = 60;

/// T_SUP, U_SUP, AN_SUP, AO_SUP.
const STATES: u8 = 0x8B;

/// Returns the portals through which `target` is reachable.
pub(super) fn ports<'a>(target: &'a Target, portals: &'a [Portal]) -> impl Iterator<Item = &'a Portal> {
    portals.iter().filter(|portal| {
        let at = |listen: &core::net::SocketAddr| {
            let any = listen.ip().is_unspecified() || portal.listen.ip().is_unspecified();
            listen.port() == portal.listen.port() && (any || listen.ip() == portal.listen.ip())
        };
        target.listen.is_empty() || target.listen.iter().any(at)
    })
}

/// A target port group through which a logical unit is reachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PortGroup {
    /// The target's name, in lower case.
    target: String,
    number: u16,
    state: AluaState,
    /// Relative target port identifiers.
    ports: Vec<u16>,
    /// True if the ports are on another node.
    is_remote: bool,
}

impl PortGroup {
    /// Returns true if the group has at least one port. A group without ports is not reported.
    pub(super) fn is_reached(&self) -> bool {
        !self.ports.is_empty()
    }

    /// Builds port group `number` of `target`, whose iSCSI name is `name`.
    pub(super) fn new(name: &str, target: &Target, portals: &[Portal], number: u16) -> Self {
        let state = target.port_groups.get(&number).copied().unwrap_or_default();
        let ports = ports(target, portals).map(|portal| target.port_at(portal.tag));
        // TARGET PORT COUNT is a 1-byte field.
        Self { target: name.to_owned(), number, state, ports: ports.take(255).collect(), is_remote: false }
    }

    /// Returns the port groups through which other nodes export the units of port group `number` of `target`.
    pub(super) fn remote(name: &str, target: &Target, number: u16) -> impl Iterator<Item = Self> {
        target.remote_nodes.iter().filter_map(move |node| {
            let &(number, state) = node.port_groups.get(&number)?;
            let ports = node.portals.iter().map(|(tag, _)| target.port_at(*tag)).take(255).collect();
            Some(Self { target: name.to_owned(), number, state, ports, is_remote: true })
        })
    }
}

/// Returns all target port groups through which the initiator may reach the unit, sorted by number. Each
/// target that exports the volume contributes one group per node.
fn groups<V: Volume>(command: &Context<'_, V>, unit: &MappedUnit<V>) -> Vec<PortGroup> {
    let name = command.nexus.name();
    let target = command.units.target();
    let portals = command.units.portals();
    let mut groups = vec![PortGroup::new(&name.target, target, portals, unit.unit.port_group)];
    groups
        .extend(PortGroup::remote(&name.target, target, unit.unit.port_group).filter(PortGroup::is_reached));
    groups.extend(command.nexus.shared().other_port_groups(unit.unit.volume.id, name));
    groups.sort_by_key(|group| group.number);
    groups
}

/// Executes REPORT TARGET PORT GROUPS. The response covers all targets that export the volume, so that a
/// multipath host can compare the states of all its paths.
pub(super) fn report<V: Volume>(command: &Context<'_, V>, unit: &MappedUnit<V>) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    let mut data = match cdb.head[1] >> 5 {
        0 => vec![0; 4],
        1 => vec![0, 0, 0, 0, 0x10, TRANSITION_S, 0, 0],
        _ => return Err(Sense::cdb_bit(1, 7).into()),
    };
    for group in groups(command, unit) {
        let [high, low] = group.number.to_be_bytes();
        // STATUS CODE is 0: the cause of the last state change is not recorded.
        data.extend([group.state as u8, STATES, high, low, 0, 0x00, 0, group.ports.len() as u8]);
        for port in group.ports {
            let [high, low] = port.to_be_bytes();
            data.extend([0, 0, high, low]);
        }
    }
    let len = (data.len() - 4) as u32;
    data[..4].copy_from_slice(&len.to_be_bytes());
    data.truncate(cdb.u32(6) as usize);
    Ok(data)
}

/// Executes SET TARGET PORT GROUPS for any groups through which the unit is reachable. The command completes
/// once the node has applied the new states. Every nexus except the requesting one gets a unit attention.
pub(super) fn set<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let len = command.request.cdb.u32(6) as usize;
    if len == 0 {
        return Ok(good());
    }
    if data.bytes() < len.min(1 << 16) {
        return Err(Sense::illegal(Asc::INFORMATION_UNIT).into());
    }
    let list = data.gather();
    let (descriptors, rest) = list.get(4..).unwrap_or_default().as_chunks::<4>();
    if !(4..=1 << 16).contains(&len) || !rest.is_empty() {
        return Err(Sense::illegal(Asc::PARAMETER_LENGTH).into());
    }
    let groups = groups(command, unit);
    let mut wanted = BTreeMap::new();
    for (at, descriptor) in descriptors.iter().enumerate() {
        let field = |byte: usize| Sense::parameter((4 + at * 4 + byte) as u16);
        let state = match descriptor[0] & 0x0F {
            0x0 => AluaState::Optimized,
            0x1 => AluaState::NonOptimized,
            0x3 => AluaState::Unavailable,
            _ => return Err(field(0).into()),
        };
        let number = u16::from_be_bytes([descriptor[2], descriptor[3]]);
        let group = groups.iter().position(|group| group.number == number).ok_or_else(|| field(2))?;
        wanted.insert(group, state);
    }
    wanted.retain(|group, state| groups[*group].state != *state);
    let callback = command.units.change_group();
    let io = Io::new(command, unit);
    let nexus = Arc::clone(command.nexus.state());
    let shared = Arc::clone(command.nexus.shared());
    Ok(multi_step::step(unit, async move {
        io.permit(Access::Write).await?;
        for (group, state) in wanted {
            let PortGroup { target, number, is_remote, .. } = &groups[group];
            let changed = match &callback {
                Some(callback) if !is_remote => callback(target, *number, state).await,
                _ => GroupChange::Failed,
            };
            match changed {
                GroupChange::Applied => {}
                GroupChange::Busy => return Err(Status::Busy.into()),
                GroupChange::Failed => {
                    return Err(Sense::new(Key::HardwareError, Asc::SET_GROUPS_FAILED).into());
                }
            }
            let members = shared.members(target, *number);
            members.into_iter().for_each(|unit| nexus.forget(unit, Asc::ALUA_CHANGED));
        }
        Ok(Data::None)
    }))
}
