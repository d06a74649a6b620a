//! The logical units of a target, as one reactor serves them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_env::Volume;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, VolumeInfo};

use super::copy::env::CopyEnv;
use super::finish::Kind;
use super::sense::{Asc, Failure, Key, Sense};
use super::shared::{Shared, UnitState};
use super::table::{self, Access, Code, Entry, Found};
use super::{Attribute, Completion, Data, Finish, Nexus, Request, Step};
use super::{Status, copy, reservation, token};
use super::{alua, block, diagnostic, inquiry, lun, mode, mode_select, opcodes, report, space, unmap};
use crate::view::{AluaState, Portal, Target, Unit};

/// Maximum bytes that one command may transfer. The reported MAXIMUM TRANSFER LENGTH is smaller: one buffer.
pub const TRANSFER_BYTES_MAX: u64 = 8 << 20;

/// A logical unit with its volume.
pub struct MappedUnit<V> {
    /// Its LUN.
    pub lun: u16,
    /// The volume.
    pub volume: V,
    /// The unit's configuration. Query `volume` for the current geometry.
    pub unit: Unit,
    /// The state that all sessions share.
    pub state: Arc<UnitState>,
}

impl<V: Volume> MappedUnit<V> {
    /// Maps `unit` at `lun` to this reactor's handle for its volume.
    pub fn new(shared: &Shared, lun: u16, unit: &Unit, volume: V) -> Self {
        Self { lun, volume, unit: unit.clone(), state: shared.unit(unit.volume.id) }
    }

    /// Returns the volume's current geometry. It is also read-only if only this target exports it so.
    pub(super) fn info(&self) -> VolumeInfo {
        let info = self.volume.info();
        VolumeInfo { read_only: info.read_only || self.unit.volume.read_only, ..info }
    }
}

/// The logical units of a target.
pub struct Units<V> {
    shared: Arc<Shared>,
    target: Arc<Target>,
    portals: Arc<[Portal]>,
    units: BTreeMap<u16, MappedUnit<V>>,
    /// Number of multi-buffer reads in flight.
    pub(super) long_reads: Rc<Cell<usize>>,
    /// Volumes on which sessions of this reactor may hold a RESERVE reservation, with the holder.
    reserved: Rc<RefCell<Vec<(VolumeId, Issuer)>>>,
    change_group: Option<ChangeGroup>,
    /// The environment for token-based copies.
    copy_env: Option<CopyEnv>,
}

/// Asks the node to change the state of a port group. Takes the target name in lower case and the group
/// number.
pub type ChangeGroup = Rc<dyn Fn(&str, u16, AluaState) -> Pin<Box<dyn Future<Output = GroupChange>>>>;

/// The result of a [`ChangeGroup`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// The new state is in effect, in a new configuration.
    Applied,
    /// Another change to this target is in progress or has just completed.
    Busy,
    /// The change failed.
    Failed,
}

/// The context of a command in the device server.
pub(super) struct Context<'a, V> {
    pub units: &'a Units<V>,
    pub nexus: &'a Nexus,
    pub request: &'a Request,
    pub entry: &'static Entry,
    /// `None` if the LUN is not mapped.
    pub unit: Option<&'a MappedUnit<V>>,
}

impl<V> Context<'_, V> {
    /// Returns the issuer for the command's volume operations.
    pub fn issuer(&self) -> Issuer {
        Issuer { queue: self.request.task, ..self.nexus.issuer() }
    }
}

impl<V: Volume> Units<V> {
    /// Creates the logical units of `target`, whose ports are `portals`. `open` returns this reactor's handle
    /// for a volume; units for which it returns `None` are omitted.
    #[must_use]
    pub fn new(
        shared: Arc<Shared>,
        target: Arc<Target>,
        portals: Arc<[Portal]>,
        mut open: impl FnMut(VolumeId) -> Option<V>,
    ) -> Self {
        let mut units = BTreeMap::new();
        for (&lun, unit) in &target.units {
            let Some(volume) = open(unit.volume.id) else { continue };
            units.insert(lun, MappedUnit::new(&shared, lun, unit, volume));
        }
        let (long_reads, reserved) = Default::default();
        Self { shared, target, portals, units, long_reads, reserved, change_group: None, copy_env: None }
    }

    /// Applies a new configuration of the same target, with its `units` by LUN. Commands in flight are unaffected.
    ///
    /// RESERVE reservations on removed units are released, because the volumes may be exported to other
    /// hosts. A session that regains such a unit gets POWER ON, RESET.
    pub fn replace(
        &mut self,
        target: Arc<Target>,
        portals: Arc<[Portal]>,
        units: BTreeMap<u16, MappedUnit<V>>,
    ) {
        if let Some(copy_env) = &self.copy_env {
            let left = self.take_reserved(|id, _| !target.units.values().any(|unit| unit.volume.id == id));
            if !left.is_empty() {
                copy_env.spawn(reservation::release(left));
            }
        }
        (self.target, self.portals, self.units) = (target, portals, units);
    }

    /// Records that a session may hold a RESERVE reservation on `volume`.
    pub(super) fn note_reserved(&self, volume: VolumeId, issuer: Issuer) {
        let mut reserved = self.reserved.borrow_mut();
        if !reserved.contains(&(volume, issuer)) {
            reserved.push((volume, issuer));
        }
    }

    /// Removes and returns the recorded reservations that match `concerns`, for the caller to release.
    pub(super) fn take_reserved(&self, concerns: impl Fn(VolumeId, Issuer) -> bool) -> Vec<(V, Issuer)> {
        let mut reserved = self.reserved.borrow_mut();
        let taken = reserved.extract_if(.., |(id, issuer)| concerns(*id, *issuer));
        let volume = |id| self.units.values().find(|unit| unit.unit.volume.id == id).map(|unit| &unit.volume);
        taken.filter_map(|(id, issuer)| Some((volume(id)?.clone(), issuer))).collect()
    }

    /// Returns the target's configuration.
    #[must_use]
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Sets the environment for token-based copies. Without it, those commands are rejected.
    pub fn set_env(&mut self, copy_env: CopyEnv) {
        self.copy_env = Some(copy_env);
    }

    pub(super) fn copy_env(&self) -> Option<&CopyEnv> {
        self.copy_env.as_ref()
    }

    /// Sets the callback for SET TARGET PORT GROUPS. Without it, only the current state can be requested.
    pub fn on_change_group(&mut self, callback: ChangeGroup) {
        self.change_group = Some(callback);
    }

    /// Returns the callback for SET TARGET PORT GROUPS.
    pub(super) fn change_group(&self) -> Option<ChangeGroup> {
        self.change_group.clone()
    }

    /// Returns the ports of the target.
    #[must_use]
    pub fn portals(&self) -> &[Portal] {
        &self.portals
    }

    /// Returns the state that all targets of the node share.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns the units in ascending LUN order.
    pub fn iter(&self) -> impl Iterator<Item = &MappedUnit<V>> {
        self.units.values()
    }

    /// Returns the unit that an 8-byte LUN addresses.
    #[must_use]
    pub fn find(&self, lun: u64) -> Option<&MappedUnit<V>> {
        self.units.get(&lun::decode(lun)?)
    }

    /// Returns the ID of the volume that an 8-byte LUN addresses.
    #[must_use]
    pub fn volume_at(&self, lun: u64) -> Option<VolumeId> {
        self.find(lun).map(|unit| unit.unit.volume.id)
    }

    /// Returns the command's Data-Out length in bytes; 0 if the command will fail or the LUN is not mapped.
    /// The session fetches this much, or the initiator's expected length if that is less, and passes it to
    /// [`Self::start`] in buffers of [`MAX_BYTES`](ashlar_env::buf::MAX_BYTES), the last of which may be
    /// shorter.
    #[must_use]
    pub fn wanted_bytes(&self, request: &Request) -> u32 {
        // Fast path: READ (6), (10), (12) and (16) are the most frequent commands and have no Data-Out.
        if matches!(request.cdb.head[0], 0x08 | 0x28 | 0xA8 | 0x88) {
            return 0;
        }
        let Some(unit) = self.find(request.lun) else { return 0 };
        let info = unit.info();
        match table::find(&request.cdb, Some(&info)) {
            Found::Command(entry) => wanted(entry, request, &info),
            Found::NoAction | Found::NoCode => 0,
        }
    }

    /// Starts a command whose Data-Out has been received.
    pub fn start(&self, nexus: &Nexus, request: &Request, data: Data) -> Step<V> {
        let unit = self.find(request.lun);
        match self.begin(nexus, request, unit, data) {
            Ok(step) => step,
            Err(failure) => {
                let descriptor = unit.is_some_and(|unit| unit.state.descriptor_sense());
                Step::Done(failure.completion(descriptor))
            }
        }
    }

    /// Fails a command with LOGICAL UNIT NOT SUPPORTED because its unit has been removed.
    pub fn no_unit(&self, request: &Request) -> Step<V> {
        let descriptor = self.find(request.lun).is_some_and(|unit| unit.state.descriptor_sense());
        Step::Done(Failure::from(Sense::illegal(Asc::NO_UNIT)).completion(descriptor))
    }

    fn begin(
        &self,
        nexus: &Nexus,
        request: &Request,
        unit: Option<&MappedUnit<V>>,
        data: Data,
    ) -> Result<Step<V>, Failure> {
        let info = unit.map(MappedUnit::info);
        let entry = match table::find(&request.cdb, info.as_ref()) {
            Found::Command(entry) => entry,
            Found::NoAction if unit.is_some() => return Err(Sense::cdb_bit(1, 4).into()),
            Found::NoCode if unit.is_some() => return Err(Sense::illegal(Asc::OPERATION_CODE).into()),
            Found::NoAction | Found::NoCode => return Err(Sense::illegal(Asc::NO_UNIT).into()),
        };
        let command = Context { units: self, nexus, request, entry, unit };
        if request.attribute == Attribute::Aca {
            return Err(Sense::illegal(Asc::INVALID_MESSAGE).into());
        }
        let control = request.cdb.head[entry.usage.len() - 1];
        if control & 0x04 != 0 {
            // NACA is not supported, as the standard INQUIRY data reports.
            return Err(Sense::cdb_bit(entry.usage.len() as u16 - 1, 2).into());
        }
        match (unit, info) {
            (Some(unit), Some(info)) => {
                self.admit(&command, unit, &info)?;
                dispatch(&command, unit, &info, data)
            }
            _ => without_unit(&command),
        }
    }

    /// Checks unit attentions, the ALUA state and write protection, in that order of precedence.
    fn admit(
        &self,
        command: &Context<'_, V>,
        unit: &MappedUnit<V>,
        info: &VolumeInfo,
    ) -> Result<(), Failure> {
        let nexus = command.nexus;
        let entry = command.entry;
        if nexus.state.any()
            && entry.reports_unit_attentions()
            && let Some(what) = nexus.state.take(info.id)
        {
            return Err(Sense::new(Key::UnitAttention, what).into());
        }
        if !matches!(entry.access, Access::Always | Access::AnyState) {
            reachable(self.target.port_groups.get(&unit.unit.port_group))?;
        }
        if entry.access == Access::Write && entry.code != Code::SynchronizeCache {
            if info.read_only {
                return Err(Sense::new(Key::DataProtect, Asc::WRITE_PROTECTED).into());
            }
            if unit.state.write_protect.load(Ordering::Relaxed) {
                return Err(Sense::new(Key::DataProtect, Asc::SOFTWARE_PROTECTED).into());
            }
        }
        // Reservations and the SWP bit belong to the volume, so they would stop the writers of other targets.
        if info.read_only
            && matches!(
                entry.code,
                Code::PersistentReserveOut | Code::Reserve | Code::ModeSelect6 | Code::ModeSelect10
            )
            && !unit.volume.info().read_only
        {
            return Err(Sense::new(Key::DataProtect, Asc::WRITE_PROTECTED).into());
        }
        Ok(())
    }
}

/// Fails with NOT READY unless the asymmetric access state is active.
fn reachable(state: Option<&AluaState>) -> Result<(), Failure> {
    let asc = match state {
        None | Some(AluaState::Optimized | AluaState::NonOptimized) => return Ok(()),
        Some(AluaState::Unavailable) => Asc::PORT_UNAVAILABLE,
        Some(AluaState::Transitioning) => Asc::IN_TRANSITION,
    };
    Err(Sense::new(Key::NotReady, asc).into())
}

/// Executes a command addressed to an unmapped LUN.
fn without_unit<V: Volume>(command: &Context<'_, V>) -> Result<Step<V>, Failure> {
    let data = match command.entry.code {
        Code::Inquiry => inquiry::inquiry(command, None)?,
        Code::ReportLuns => report::luns(command)?,
        Code::RequestSense => report::request_sense(command, Some(Sense::illegal(Asc::NO_UNIT))),
        _ => return Err(Sense::illegal(Asc::NO_UNIT).into()),
    };
    Ok(Step::Done(Completion::good(Data::from_bytes(data))))
}

/// Dispatches a command to its handler.
fn dispatch<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
    data: Data,
) -> Result<Step<V>, Failure> {
    let data_in = match command.entry.code {
        // The medium is not removable.
        Code::TestUnitReady | Code::PreventAllow => Vec::new(),
        Code::Inquiry => inquiry::inquiry(command, Some((unit, info)))?,
        Code::ReportLuns => report::luns(command)?,
        Code::RequestSense => report::request_sense(command, None),
        Code::ReadCapacity10 => report::capacity_10(info),
        Code::ReadCapacity16 => report::capacity_16(command, info),
        Code::ModeSense6 | Code::ModeSense10 => mode::sense(command, unit, info)?,
        Code::LogSense => diagnostic::log(command, space::for_unit(command, unit, info))?,
        Code::StartStopUnit => diagnostic::start_stop(command)?,
        Code::SendDiagnostic => diagnostic::send(command, &data)?,
        Code::ReceiveDiagnostic => diagnostic::receive(command)?,
        Code::ReportTargetPortGroups => alua::report(command, unit)?,
        Code::ReportOperationCodes => opcodes::commands(command, info)?,
        Code::ReportTaskManagement => opcodes::task_management(command),
        Code::ModeSelect6 | Code::ModeSelect10 => return mode_select::start(command, unit, info, &data),
        Code::SetTargetPortGroups => return alua::set(command, unit, &data),
        Code::Unmap => return unmap::start(command, unit, info, &data),
        Code::PersistentReserveIn => return Ok(reservation::persistent_in(command, unit)),
        Code::PersistentReserveOut => return reservation::persistent_out(command, unit, &data),
        Code::Reserve | Code::Release => return reservation::reserve_or_release(command, unit),
        Code::ExtendedCopy => return copy::extended(command, unit, &data),
        Code::PopulateToken => return token::populate(command, unit, info, &data),
        Code::WriteUsingToken => return token::write(command, unit, info, &data),
        Code::ReceiveCopyResults => copy::receive(command, unit, info)?,
        Code::ReceiveTokenInformation => token::information(command, unit, info)?,
        _ => match block::start(command, unit, info, data)? {
            // A command that needs no I/O is still subject to reservations.
            Step::Done(Completion { status: Status::Good, data, .. }) => {
                return Ok(permitted(command, unit, data));
            }
            other => return Ok(other),
        },
    };
    Ok(permitted(command, unit, Data::from_bytes(data_in)))
}

/// Completes a command with `data` once the reservation check has passed.
fn permitted<V: Volume>(command: &Context<'_, V>, unit: &MappedUnit<V>, data: Data) -> Step<V> {
    let Some(access) = reservation::allowed::rule(&command.request.cdb).access() else {
        return Step::Done(Completion::good(data));
    };
    let finish = Finish { descriptor: unit.state.descriptor_sense(), kind: Kind::Deliver(data) };
    Step::Operate { volume: unit.volume.clone(), operation: Operation::CheckAccess(access), finish }
}

/// Returns the Data-Out length of a command in bytes.
fn wanted(entry: &Entry, request: &Request, info: &VolumeInfo) -> u32 {
    let cdb = &request.cdb;
    match entry.code {
        Code::ModeSelect6 => u32::from(cdb.head[4]),
        Code::ModeSelect10 | Code::Unmap => u32::from(cdb.u16(7)),
        Code::SendDiagnostic => u32::from(cdb.u16(3)),
        Code::SetTargetPortGroups => cdb.u32(6).min(1 << 16),
        Code::PersistentReserveOut => cdb.u32(5).min(reservation::output::LIST_BYTES_MAX),
        Code::ExtendedCopy => cdb.u32(10).min(copy::LIST_BYTES_MAX),
        Code::PopulateToken | Code::WriteUsingToken => cdb.u32(10).min(token::list::LIST_BYTES_MAX),
        _ => block::wanted(entry, cdb, info),
    }
}
