//! MODE SELECT (SPC-4, sections 6.9 and 6.10).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_env::Volume;
use ashlar_env::reservation::Access;
use ashlar_env::volume::VolumeInfo;

use super::mode::{D_SENSE, PageInputs, SWP, Values, block_descriptor, page};
use super::multi_step::{self, Io};
use super::sense::{Asc, Failure, Sense};
use super::shared::UnitState;
use super::table::Code;
use super::units::{Context, MappedUnit};
use super::{Data, Step};

/// A cursor over a parameter list.
struct List<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> List<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Failure> {
        let bytes_taken = self.bytes.get(self.at..).and_then(|rest| rest.get(..len));
        let bytes_taken = bytes_taken.ok_or(Sense::illegal(Asc::PARAMETER_LENGTH))?;
        self.at += len;
        Ok(bytes_taken)
    }

    /// Returns INVALID FIELD IN PARAMETER LIST for the byte `back` bytes before the cursor.
    fn wrong(&self, back: usize) -> Failure {
        Sense::parameter((self.at - back) as u16).into()
    }
}

/// Executes MODE SELECT (6) or (10). The parameter list is applied entirely or not at all.
pub(super) fn start<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let control = parse(command, unit, info, data)?;
    let io = Io::new(command, unit);
    let state = Arc::clone(&unit.state);
    let id = info.id;
    let shared = Arc::clone(command.units.shared());
    let session = command.issuer().session;
    Ok(multi_step::step(unit, async move {
        io.permit(Access::Write).await?;
        if let Some(control) = control
            && apply(&state, &control)
        {
            shared.raise(id, Asc::MODE_CHANGED, |nexus| nexus.issuer.session != session);
        }
        Ok(Data::None)
    }))
}

/// Validates the parameter list and returns its Control page, if any.
fn parse<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    info: &VolumeInfo,
    data: &Data,
) -> Result<Option<Vec<u8>>, Failure> {
    let cdb = &command.request.cdb;
    let long = command.entry.code == Code::ModeSelect10;
    let len = if long { usize::from(cdb.u16(7)) } else { usize::from(cdb.head[4]) };
    if cdb.head[1] & 0x10 == 0 {
        // PF: only the standard page format is supported.
        return Err(Sense::cdb_bit(1, 4).into());
    }
    if cdb.head[1] & 0x01 != 0 {
        // SP: saving pages is not supported.
        return Err(Sense::cdb_bit(1, 0).into());
    }
    if len == 0 {
        return Ok(None);
    }
    if data.bytes() < len {
        return Err(Sense::illegal(Asc::INFORMATION_UNIT).into());
    }
    let bytes = data.gather();
    let mut list = List { bytes: &bytes[..len], at: 0 };
    header(&mut list, long, info)?;
    let mut control = None;
    while list.at < len {
        control = next_page(&mut list, PageInputs::new(command, unit, info))?.or(control);
    }
    Ok(control)
}

/// Validates the header and the block descriptor, neither of which may change anything.
fn header(list: &mut List<'_>, long: bool, info: &VolumeInfo) -> Result<(), Failure> {
    let (descriptor_bytes, long_lba) = if long {
        let header = list.take(8)?;
        (usize::from(u16::from_be_bytes([header[6], header[7]])), header[4] & 0x01 != 0)
    } else {
        (usize::from(list.take(4)?[3]), false)
    };
    let now = block_descriptor(info, long_lba);
    if descriptor_bytes == 0 {
        return Ok(());
    }
    if descriptor_bytes != now.len() {
        return Err(list.wrong(if long { 2 } else { 1 }));
    }
    let descriptor = list.take(descriptor_bytes)?;
    let (blocks, size) = if long_lba { (0..8, 12..16) } else { (0..4, 5..8) };
    // 0 keeps the current capacity; all ones selects the maximum.
    let given = &descriptor[blocks.clone()];
    let same_blocks =
        given == &now[blocks] || [0x00, 0xFF].iter().any(|all| given.iter().all(|byte| byte == all));
    if !same_blocks {
        return Err(list.wrong(descriptor_bytes));
    }
    if descriptor[size.clone()] != now[size.clone()] && descriptor[size.clone()].iter().any(|byte| *byte != 0)
    {
        return Err(list.wrong(descriptor_bytes - size.start));
    }
    Ok(())
}

/// Validates the next page. Returns its bytes if it is the Control page.
fn next_page(list: &mut List<'_>, inputs: PageInputs<'_>) -> Result<Option<Vec<u8>>, Failure> {
    let head = list.take(2)?;
    let code = head[0] & 0x3F;
    let long = head[0] & 0x40 != 0;
    let (subpage, len, header) = if long {
        let rest = list.take(2)?;
        (head[1], usize::from(u16::from_be_bytes([rest[0], rest[1]])), 4)
    } else {
        (0, usize::from(head[1]), 2)
    };
    let Some(known) = inputs.pages().find(|page| (page.0, page.1) == (code, subpage)) else {
        return Err(list.wrong(header));
    };
    if len != known.2 || long != (subpage != 0) {
        return Err(list.wrong(1));
    }
    let given = list.take(len)?;
    let now = page(code, subpage, Values::Current, inputs);
    let changeable = page(code, subpage, Values::Changeable, inputs);
    for (at, byte) in given.iter().enumerate() {
        if (byte ^ now[header + at]) & !changeable[header + at] != 0 {
            return Err(list.wrong(len - at));
        }
    }
    let is_control = (code, subpage) == (0x0A, 0x00);
    Ok(is_control.then(|| [&now[..header], given].concat()))
}

/// Applies the changeable fields of the Control page. Returns true if any of them changed.
fn apply(state: &UnitState, control: &[u8]) -> bool {
    let d_sense = control[2] & D_SENSE != 0;
    let swp = control[4] & SWP != 0;
    let before = state.descriptor_sense.swap(d_sense, Ordering::Relaxed);
    let protected = state.write_protect.swap(swp, Ordering::Relaxed);
    (before, protected) != (d_sense, swp)
}
